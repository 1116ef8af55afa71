"""The file of a coordinator's backup.

::

    MAGIC ‖ u32be(length) ‖ the key, wrapped with the passphrase ‖ entries, encrypted as an artifact

Each entry is one line of JSON. The first one is :class:`About`.
"""

from __future__ import annotations

import io
import json
import secrets
from collections.abc import Iterable, Iterator
from dataclasses import asdict, dataclass, field
from pathlib import PurePosixPath
from typing import BinaryIO, Final, TypeAlias

from keyquorum_core.crypto import keywrap
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.job.artifact import KEY_BYTES, DecryptingReader, EncryptingWriter
from keyquorum_runtime.blocks.records import Row, decode_row, encode_row

MAGIC: Final = b"keyquorum/v1/coordinator-backup\n"
MAX_FILE: Final = 64 << 20
_PURPOSE: Final = "keyquorum/v1/coordinator-backup"
_MAX_WRAPPED: Final = 4096
_MAX_LINE: Final = 256 << 20


@dataclass(frozen=True, slots=True)
class About:
    cluster: str
    name: str
    made_at: int
    origin: str
    """The name of the ledger that the databases have."""


@dataclass(frozen=True, slots=True)
class FileEntry:
    """A file of the coordinator's folder, or one of the ledger's tiles."""

    path: str
    is_tile: bool
    content: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class DatabaseEntry:
    """The following rows belong to the database that this member of coordinator.toml names."""

    member: str
    revision: str
    is_complete: bool
    """False in a backup of release 0.5 or earlier, which can lack tables."""


@dataclass(frozen=True, slots=True)
class RowEntry:
    table: str
    row: Row = field(repr=False)


Entry: TypeAlias = About | FileEntry | DatabaseEntry | RowEntry


def write_key(sink: BinaryIO, passphrase: str) -> bytes:
    """Begin a backup. Returns the new key for its entries. Raises ``PASSPHRASE`` for an unusable passphrase."""
    key = secrets.token_bytes(KEY_BYTES)
    wrapped = keywrap.wrap(key, passphrase, purpose=_PURPOSE)
    sink.write(MAGIC + len(wrapped).to_bytes(4, "big") + wrapped)
    return key


def open_key(source: BinaryIO, passphrase: str) -> bytes:
    """Read what :func:`write_key` wrote. Raises :class:`MalformedError` and ``PASSPHRASE``."""
    if source.read(len(MAGIC)) != MAGIC:
        raise MalformedError(
            Reason.MALFORMED,
            "this is not a coordinator's backup",
            next_step="Give the file that `keyquorum-coordinator backup` wrote. A custodian restores its own backup.",
        )
    size = int.from_bytes(source.read(4), "big")
    wrapped = source.read(min(size, _MAX_WRAPPED))
    if len(wrapped) != size or not size:
        raise _damaged()
    return keywrap.unwrap(wrapped, passphrase, _PURPOSE)


def write_entries(key: bytes, sink: BinaryIO, entries: Iterable[Entry]) -> None:
    with EncryptingWriter(key, sink, MAGIC) as writer:
        for entry in entries:
            writer.write(json.dumps(_members(entry), separators=(",", ":")).encode() + b"\n")


def read_entries(key: bytes, source: BinaryIO) -> Iterator[Entry]:
    """Only the last entry shows that the file is whole. Raises :class:`MalformedError`."""
    try:
        with io.BufferedReader(DecryptingReader(key, source, MAGIC)) as lines:
            while line := lines.readline(_MAX_LINE):
                yield parse_entry(line)
    except RefusedError:
        raise _damaged() from None


def parse_entry(line: bytes) -> Entry:
    """Raises :class:`MalformedError`."""
    try:
        members = json.loads(line)
    except (ValueError, RecursionError):
        raise _damaged() from None
    match members:
        case {"table": str(table), "row": row}:
            return RowEntry(table, decode_row(row))
        case {"member": str(member), "revision": str(revision)}:
            return DatabaseEntry(member, revision, members.get("is_complete") is True)
        case {"cluster": str(cluster), "name": str(name), "made_at": int(made_at), "origin": str(origin)}:
            return About(cluster, name, made_at, origin)
        case {"path": str(path), "is_tile": bool(is_tile)} if _is_inside(path):
            if isinstance(content := decode_row(members).get("content"), bytes):
                return FileEntry(path, is_tile, content)
    raise MalformedError(
        Reason.UNSUPPORTED,
        "this release does not know an entry of the backup",
        next_step="Use the release that wrote the backup, or a later one.",
    )


def _members(entry: Entry) -> dict[str, object]:
    if isinstance(entry, RowEntry):
        return {"table": entry.table, "row": encode_row(entry.row)}
    return encode_row(asdict(entry))


def _is_inside(path: str) -> bool:
    parsed = PurePosixPath(path)
    return bool(parsed.parts) and not parsed.is_absolute() and ".." not in parsed.parts and "\0" not in path


def _damaged() -> MalformedError:
    return MalformedError(
        Reason.MALFORMED, "the backup is cut or was changed", next_step="Copy it again, or use an earlier backup."
    )
