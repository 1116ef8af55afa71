"""Adds callers to gateway.toml, and removes them. The file keeps its comments."""

from __future__ import annotations

import os
import secrets
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import tomlkit

from keyquorum.addons.gateway.config import MAX_CONFIG, GatewayKeySettings, parse_config, token_digest
from keyquorum.cluster.files.locking import exclusive
from keyquorum_core.encoding.text_files import decode_text
from keyquorum_core.errors import MalformedError, Reason, StateError
from keyquorum_runtime.disk.atomic import replace_file
from keyquorum_runtime.disk.files import read_bytes


def add_caller(
    path: Path,
    name: str,
    keys: Sequence[str],
    actions: Sequence[str],
    until: int | None,
    settings: Mapping[str, str],
    check: Callable[[list[GatewayKeySettings]], None] = lambda keys: None,
) -> str:
    """Add a caller, and return its new token. Keys that the file lacks get a section with ``settings``.

    ``check`` gets the settings of the caller's keys before the file changes, and may raise.
    Raises :class:`StateError` (``EXISTS``) if the name is taken, or if a key has other settings.
    """
    token = f"kqg_{secrets.token_urlsafe(32)}"
    with _editing(path, create=True) as document:
        known = document.setdefault("keys", tomlkit.table(is_super_table=True))
        for key in keys:
            _add_key(known, key, settings, path)
        callers = document.setdefault("callers", tomlkit.table(is_super_table=True))
        if name in callers:
            raise StateError(
                Reason.EXISTS,
                f"{path} already has a caller {name}",
                next_step=f"Choose another name, or first run `keyquorum gateway revoke {name}`.",
            )
        section = {"token_sha256": token_digest(token.encode()).hex(), "keys": list(keys), "actions": list(actions)}
        if until is not None:
            section["until"] = f"{datetime.fromtimestamp(until, UTC):%Y-%m-%dT%H:%M:%SZ}"
        callers[name] = section
        config = parse_config(tomlkit.dumps(document).encode(), str(path))
        check([config.keys[key] for key in keys])
    return token


def remove_caller(path: Path, name: str) -> None:
    """Raises :class:`StateError` (``NOT_FOUND``) if there is no such caller. Its keys stay in the file."""
    with _editing(path, create=False) as document:
        callers = document.get("callers", {})
        if name not in callers:
            raise StateError(Reason.NOT_FOUND, f"{path} has no such caller", expected=", ".join(callers), actual=name)
        del callers[name]


def _add_key(known: Any, key: str, settings: Mapping[str, str], path: Path) -> None:
    if key not in known:
        if "classification" not in settings:
            raise MalformedError(
                Reason.MALFORMED,
                f"key {key} is new in {path}, and needs a classification",
                next_step="Add --classification, with one that the custodians' policies know.",
            )
        known[key] = dict(settings)
    for member, value in settings.items():
        if known[key].get(member) != value:
            raise StateError(
                Reason.EXISTS,
                f"key {key} has another {member} in {path}",
                expected=known[key].get(member, "none"),
                actual=value,
                next_step="Leave out the option. A key's settings apply to all of its callers.",
            )


@contextmanager
def _editing(path: Path, *, create: bool) -> Iterator[Any]:
    path = path.resolve()  # replacing a link would leave the gateway's real file unchanged
    with exclusive(path, "command"):
        before = path.stat() if path.exists() else None
        data = b"" if create and before is None else read_bytes(path, "the gateway's configuration", MAX_CONFIG)
        parse_config(data, str(path))
        document = tomlkit.parse(decode_text(data, str(path)))
        yield document
        changed = tomlkit.dumps(document).encode()
        parse_config(changed, str(path))
        replace_file(path, changed, mode=0o644 if before is None else before.st_mode & 0o777)
        if before is not None and hasattr(os, "chown"):
            with suppress(OSError):  # root edits the file of the gateway's user, who must still be able to read it
                os.chown(path, before.st_uid, before.st_gid, follow_symlinks=False)  # that user could plant a link
