"""Reads agent.toml (docs/guides/owner/services.md). The host may have written it, so it cannot allow more than the
service's owner
does."""

from __future__ import annotations

import grp
import ipaddress
import pwd
import re
import socket
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.encoding.text_files import parse_toml
from keyquorum_core.errors import MalformedError, Reason

FILE: Final = "agent.toml"
FOLDER: Final = Path("/run/keyquorum")
SOCKET: Final = "agent.sock"
_PATH: Final = re.compile(r"\w[\w.-]{0,127}(/\w[\w.-]{0,127}){0,7}", re.ASCII)


@dataclass(frozen=True, slots=True)
class FileAccess:
    """The users who may read a file. -1 is the agent's own user or group."""

    owner: int = -1
    group: int = -1
    mode: int = 0o400


@dataclass(frozen=True, slots=True)
class Placement:
    """A ``secret`` or ``data`` set with this name, at a relative ``path``."""

    kind: str
    name: str
    path: str
    access: FileAccess


@dataclass(frozen=True, slots=True)
class AgentSettings:
    """``access`` is for the socket, and the default for files. Without ``files``, everything is written."""

    service: str = ""
    instance: str = field(default_factory=socket.gethostname)
    folder: Path = FOLDER
    listen: tuple[str, int] | None = None
    access: FileAccess = field(default_factory=FileAccess)
    files: tuple[Placement, ...] | None = None


def parse_settings(data: bytes, base: Path) -> AgentSettings:
    """Raises :class:`MalformedError`."""
    fields = parse_toml(data, FILE)
    given: dict[str, Any] = {name: fields.text(name) for name in ("service", "instance") if name in fields}
    access = _access(fields, FileAccess())
    if "folder" in fields:
        given["folder"] = base / fields.text("folder")
    if "listen" in fields:
        given["listen"] = _loopback(fields.text("listen"))
    if "files" in fields:
        given["files"] = tuple(_placement(each, access) for each in fields.list("files", max_items=256))
        paths = [each.path + "/" for each in given["files"]]
        for path in paths:
            if sum(other.startswith(path) for other in paths) > 1:
                raise _bad("path", "paths that do not overlap", path[:-1])
    fields.done()
    return AgentSettings(**given, access=access)


def _bad(name: str, expected: str, actual: object) -> MalformedError:
    return MalformedError(Reason.MALFORMED, f"{FILE}: bad field {name!r}", expected=expected, actual=ascii(actual)[:80])


def _loopback(text: str) -> tuple[str, int]:
    host, _, port = text.rpartition(":")
    try:
        if ipaddress.ip_address(host.strip("[]")).is_loopback and 0 <= int(port) < 1 << 16:
            return host.strip("[]"), int(port)
    except ValueError:
        pass
    raise _bad("listen", "a loopback address with a port, such as 127.0.0.1:8006", text)


def _placement(table: object, default: FileAccess) -> Placement:
    fields = Fields(table, f"{FILE}: [[files]]")
    kind = "data" if "data" in fields else "secret"
    found = Placement(kind, fields.text(kind), fields.text("path"), _access(fields, default))
    fields.done()
    if not _PATH.fullmatch(found.path):
        raise _bad("path", "a relative path of letters, digits and ._-", found.path)
    return found


def _access(fields: Fields, default: FileAccess) -> FileAccess:
    def number(name: str, look_up: Callable[[str], tuple[Any, ...]], otherwise: int) -> int:
        if name not in fields:
            return otherwise
        value = fields.raw(name)
        if type(value) is int and 0 <= value < (1 << 32) - 1:
            return value
        try:
            return int(look_up(str(value))[2])
        except (KeyError, ValueError):
            raise _bad(name, "a number, or a name that this machine knows", value) from None

    mode = fields.raw("mode") if "mode" in fields else f"{default.mode:03o}"
    if not isinstance(mode, str) or not re.fullmatch("0?[0-7]{3}", mode):
        raise _bad("mode", 'octal digits in quotation marks, such as "0440"', mode)
    owner, group = number("owner", pwd.getpwnam, default.owner), number("group", grp.getgrnam, default.group)
    return FileAccess(owner, group, int(mode, 8))
