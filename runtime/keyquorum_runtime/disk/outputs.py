"""Writes an output that may replace its earlier version, but never keys or encrypted data after a typing mistake."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final

from keyquorum_core.errors import Reason, StateError
from keyquorum_runtime.disk.atomic import replace_file

_BEGINNINGS: Final = {
    "encrypted keys": (b'{"aead":',),
    "a backup": (b"keyquorum/v1/backup\n",),
    "a database": (b"SQLite format 3\0",),
    "encrypted data": (
        b"keyquorum-sealed-v1\n",
        b"keyquorum-data-v",
        b"keyquorum-mapping-v1\n",
        b"keyquorum-result-v1\n",
        b"age-encryption.org/",
        b"-----BEGIN AGE ENCRYPTED FILE-----",
        b"vault:v",
        b"\xc1",  # a small ciphertext
    ),
}


def replace_output(path: Path, data: bytes) -> None:
    """As :func:`replace_file`. Raises :class:`StateError` (``EXISTS``) if the file may be the last way to some data."""
    front = b""
    with suppress(OSError):  # writing reports the problem
        if path.is_file():
            with path.open("rb") as file:
                front = file.read(64)
    for content, beginnings in _BEGINNINGS.items():
        if front.startswith(beginnings):
            raise StateError(Reason.EXISTS, f"{path} has {content}; it was not changed", next_step="Name another file.")
    replace_file(path, data)
