"""Reads agent.toml (docs/guides/owner/services.md). The host may have written it, so it cannot allow more than the
service's owner does."""

from __future__ import annotations

import grp
import ipaddress
import pwd
import re
import socket
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Annotated, Any, Final

from keyquorum_core.encoding.setting_fields import (
    INTEGER,
    TEXT,
    Setting,
    SettingsTable,
    either,
    inline,
    items,
    path,
    read_table,
    tables,
    take_given,
    take_values,
)
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.encoding.text_files import parse_toml
from keyquorum_core.errors import MalformedError, Reason

FILE: Final = "agent.toml"
FOLDER: Final = Path("/run/keyquorum")
SOCKET: Final = "agent.sock"
_PATH: Final = re.compile(r"\w[\w.-]{0,127}(/\w[\w.-]{0,127}){0,7}", re.ASCII)


def _bad(name: str, expected: str, actual: object) -> MalformedError:
    return MalformedError(Reason.MALFORMED, f"{FILE}: bad field {name!r}", expected=expected, actual=ascii(actual)[:80])


def _loopback(address: str) -> tuple[str, int]:
    host, _, port = address.rpartition(":")
    try:
        if ipaddress.ip_address(host.strip("[]")).is_loopback and 0 <= int(port) < 1 << 16:
            return host.strip("[]"), int(port)
    except ValueError:
        pass
    raise _bad("listen", "a loopback address with a port, such as 127.0.0.1:8006", address)


def _account(look_up: Callable[[str], tuple[Any, ...]]) -> Setting:
    """A user or a group, as a number or as a name for ``look_up``."""

    def read(fields: Fields, name: str) -> int:
        value = fields.raw(name)
        if type(value) is int and 0 <= value < (1 << 32) - 1:
            return value
        try:
            return int(look_up(str(value))[2])
        except (KeyError, ValueError):
            raise _bad(name, "a number, or a name that this machine knows", value) from None

    return either(TEXT, INTEGER).read_by(read)


def _mode(fields: Fields, name: str) -> int:
    mode = fields.raw(name)
    if not isinstance(mode, str) or not re.fullmatch("0?[0-7]{3}", mode):
        raise _bad(name, 'octal digits in quotation marks, such as "0440"', mode)
    return int(mode, 8)


@dataclass(frozen=True, slots=True)
class FileAccess:
    """The users who may read a file. -1 is the agent's own user or group."""

    owner: Annotated[int, _account(pwd.getpwnam)] = -1
    """The user that owns the socket and the files. An entry of ``files`` can name another. Default: the agent's."""
    group: Annotated[int, _account(grp.getgrnam)] = -1
    """Their group. An entry of ``files`` can name another. Default: the agent's."""
    mode: Annotated[int, TEXT.read_by(_mode)] = 0o400
    """Their permissions, in quotation marks, such as ``"0440"``. An entry of ``files`` can have others. Default: only
    the owner."""


class _FileEntry(SettingsTable):
    data: Annotated[str, TEXT] = ""
    """The name of a data set, or of a secret. Give one of them."""
    secret: Annotated[str, TEXT] = ""
    """The name of a data set, or of a secret. Give one of them."""
    path: Annotated[str, TEXT]
    """Its relative path."""
    own_access: Annotated[dict[str, int], inline(FileAccess).read_by(lambda fields, _: take_given(FileAccess, fields))]


@dataclass(frozen=True, slots=True)
class Placement:
    """A ``secret`` or ``data`` set with this name, at a relative ``path``."""

    kind: str
    name: str
    path: str
    access: FileAccess


@dataclass(frozen=True, slots=True)
class AgentSettings:
    """The settings in agent.toml. ``access`` is for the socket, and the default for files."""

    service: Annotated[str, TEXT] = ""
    """``OWNER/NAME``, or a service's id. Default: the option ``--service``."""
    instance: Annotated[str, TEXT] = field(default_factory=socket.gethostname)
    """This agent's name in ``service list``. Default: the host name."""
    folder: Annotated[Path, path(256)] = FOLDER
    """Where the files and the socket appear. It must be on a tmpfs, without swap."""
    listen: Annotated[tuple[str, int] | None, TEXT.then(_loopback)] = None
    """A loopback address with a port. Every local user can then read all secrets. Default: only the socket."""
    access: Annotated[FileAccess, inline(FileAccess)] = field(default_factory=FileAccess)
    files: Annotated[tuple[Placement, ...] | None, items(tables(lambda: _FileEntry), 256)] = None
    """The files to write. Default: ``secrets/NAME`` and ``data/NAME`` for all."""


def parse_settings(data: bytes, base: Path) -> AgentSettings:
    """Raises :class:`MalformedError`."""
    fields = parse_toml(data, FILE)
    values = take_values(AgentSettings, fields, base)
    fields.done()
    if values["files"] is not None:
        values["files"] = tuple(_placement(entry, values["access"]) for entry in values["files"])
        prefixes = [placement.path + "/" for placement in values["files"]]
        for prefix in prefixes:
            if sum(other.startswith(prefix) for other in prefixes) > 1:
                raise _bad("path", "paths that do not overlap", prefix[:-1])
    return AgentSettings(**values)


def _placement(written: object, default: FileAccess) -> Placement:
    entry = read_table(_FileEntry, Fields(written, f"{FILE}: [[files]]"))
    if bool(entry.data) == bool(entry.secret):
        raise _bad("files", "either `data` or `secret` in each entry", entry.path)
    if not _PATH.fullmatch(entry.path):
        raise _bad("path", "a relative path of letters, digits and ._-", entry.path)
    kind = "data" if entry.data else "secret"
    return Placement(kind, entry.data or entry.secret, entry.path, replace(default, **entry.own_access))
