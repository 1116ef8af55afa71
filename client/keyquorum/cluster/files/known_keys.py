"""Remembers which of the owner's keys are confirmed, and which data files are encrypted under unconfirmed keys.

This is a small SQLite database in the profile's ``state_dir``. It contains no secrets. If it is lost, the keys must be
confirmed again. Each data file also says in its header whether its key is confirmed. The database also has the ids
under which this machine has registered files by their content, and the last known paths of what depends on an epoch.
"""

from __future__ import annotations

import asyncio
import logging
import os
import sqlite3
from collections.abc import Iterable
from contextlib import closing
from dataclasses import astuple, dataclass, replace
from functools import lru_cache
from pathlib import Path
from typing import Final

from keyquorum_core.errors import KeyquorumError
from keyquorum_core.job.data_file import DataHeader, read_preamble
from keyquorum_runtime.disk.file_stamps import Stamp, settled, stamp_of

_LOG = logging.getLogger("keyquorum")
_WAIT_SECONDS: Final = 10.0
_KEPT_CHECKS: Final = 1024
_SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS keys (certificate TEXT, owner TEXT, purpose TEXT, name TEXT, key_id TEXT, epoch INTEGER,
    key_check TEXT, PRIMARY KEY (certificate, owner, purpose, name)) STRICT;
CREATE TABLE IF NOT EXISTS files (path TEXT PRIMARY KEY) STRICT;
CREATE TABLE IF NOT EXISTS locations (kind TEXT, path BLOB, key_id TEXT, epoch INTEGER, id TEXT, digest TEXT,
    PRIMARY KEY (kind, path)) STRICT, WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS content_ids (key_id TEXT, epoch INTEGER, file_id TEXT, content_id TEXT,
    PRIMARY KEY (key_id, epoch, file_id, content_id)) STRICT, WITHOUT ROWID
"""


@dataclass(frozen=True, slots=True)
class OwnKey:
    """The name of a key for the owner's own data. ``certificate`` is the digest of its epoch's certificate."""

    certificate: str
    owner: str
    purpose: str
    name: str
    key_id: str
    epoch: int


@dataclass(frozen=True, slots=True)
class Unconfirmed:
    """An unconfirmed data key, and the files on this machine that are encrypted under it."""

    key_id: str
    epoch: int
    name: str
    files: tuple[str, ...]

    def as_dict(self) -> dict[str, object]:
        """The same data as a dictionary for JSON."""
        return {"key_id": self.key_id, "epoch": self.epoch, "name": self.name, "files": list(self.files)}


@dataclass(frozen=True, slots=True)
class Location:
    """Where this machine has last seen something that depends on an epoch."""

    kind: str
    """``file``, ``service``, ``sealing key``, or ``stored`` for a stored data set while it is being moved."""
    path: str
    """For a stored data set, its digest."""
    key_id: str
    epoch: int
    id: str = ""
    """The id in a file's header, or the id of a service."""
    digest: str = ""
    """The id of a file that is registered by its content, or the digest of a service's folder."""


class KnownKeys:
    """The remembered keys and files of one profile. If the database fails, this is logged and counts as empty."""

    def __init__(self, state_dir: Path) -> None:
        self._path = state_dir / "known-keys.sqlite"

    def _run(
        self, statement: str, values: Iterable[object] = (), *, create: bool = False, warns: bool = True
    ) -> list[tuple[str, ...]]:
        try:
            if create:
                self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            elif not self._path.exists():
                return []
            with closing(sqlite3.connect(self._path, timeout=_WAIT_SECONDS)) as database, database:
                for each in _SCHEMA.split(";"):
                    database.execute(each)
                return database.execute(statement, tuple(values)).fetchall()
        except (sqlite3.Error, OSError) as error:
            _LOG.log(logging.WARNING if warns else logging.DEBUG, "%s can't be read or written: %s", self._path, error)
            return []

    async def confirmed(self, key: OwnKey) -> bytes | None:
        """The key check of a key that was confirmed before, else ``None``."""
        try:
            stamp = settled(stamp_of(self._path))
        except OSError:
            stamp = None
        kept = {} if stamp is None else _checks_in(self._path, stamp)
        found = kept.get(key) or await asyncio.to_thread(self._read, key)
        if found is not None and len(kept) < _KEPT_CHECKS:
            kept[key] = found
        return found

    def _read(self, key: OwnKey) -> bytes | None:
        where = "certificate = ? AND owner = ? AND purpose = ? AND name = ?"
        values = key.certificate, key.owner, key.purpose, key.name
        found = self._run(f"SELECT key_check FROM keys WHERE {where}", values)  # noqa: S608 - no values in it
        return bytes.fromhex(found[0][0]) if found else None

    def confirm(self, key: OwnKey, key_check: bytes) -> None:
        """Remember a confirmed key."""
        values = key.certificate, key.owner, key.purpose, key.name, key.key_id, key.epoch, key_check.hex()
        self._run("INSERT OR REPLACE INTO keys VALUES (?, ?, ?, ?, ?, ?, ?)", values, create=True)

    def note_file(self, path: str | os.PathLike[str], *, confirmed: bool) -> None:
        """Note that a data file was written, so that it is listed until it is confirmed."""
        statement = "DELETE FROM files WHERE path = ?" if confirmed else "INSERT OR IGNORE INTO files VALUES (?)"
        self._run(statement, (os.path.abspath(path),), create=not confirmed)

    def note_content_id(self, key_id: str, epoch: int, file_id: str, content_id: str) -> None:
        """Note that a file with this id in its header is registered by its content."""
        values = key_id, epoch, file_id, content_id
        self._run("INSERT OR IGNORE INTO content_ids VALUES (?, ?, ?, ?)", values, create=True)

    def content_ids(self, key_id: str, epoch: int, file_id: str) -> list[str]:
        """What :meth:`note_content_id` has noted. Copies of a file that were rewrapped apart have several."""
        query = "SELECT content_id FROM content_ids WHERE key_id = ? AND epoch = ? AND file_id = ?"
        return [each for (each,) in self._run(query, (key_id, epoch, file_id))]

    def note_location(self, location: Location) -> None:
        """Replaces the earlier note of the same kind and path. A read-only profile notes nothing."""
        if location.kind != "stored":
            location = replace(location, path=os.path.abspath(location.path))
        kind, path, *rest = astuple(location)
        self._run(
            "INSERT OR REPLACE INTO locations VALUES (?, ?, ?, ?, ?, ?)",
            (kind, os.fsencode(path), *rest),
            create=True,
            warns=False,
        )

    def forget_location(self, kind: str, path: str) -> None:
        self._run("DELETE FROM locations WHERE kind = ? AND path = ?", (kind, os.fsencode(path)))

    def location(self, kind: str, path: str) -> Location | None:
        """The note of this kind about a path, if there is one."""
        absolute = os.path.abspath(path)
        query = "SELECT key_id, epoch, id, digest FROM locations WHERE kind = ? AND path = ?"
        rows = self._run(query, (kind, os.fsencode(absolute)), warns=False)
        return next((Location(kind, absolute, key_id, int(epoch), *rest) for key_id, epoch, *rest in rows), None)

    def locations(self) -> list[Location]:
        rows = self._run("SELECT kind, path, key_id, epoch, id, digest FROM locations ORDER BY kind, path")
        return [
            Location(kind, os.fsdecode(path), key_id, int(epoch), *rest) for kind, path, key_id, epoch, *rest in rows
        ]

    def unconfirmed(self) -> tuple[Unconfirmed, ...]:
        """The unconfirmed files that still exist, by key. This reads their headers, which are NOT VERIFIED."""
        found: dict[tuple[str, int, str], list[str]] = {}
        for (path,) in self._run("SELECT path FROM files ORDER BY path"):
            header = _header(path)
            if header is not None and not header.confirmed:
                found.setdefault((header.key_id, header.epoch, header.name), []).append(path)
        return tuple(Unconfirmed(*key, tuple(paths)) for key, paths in sorted(found.items()))


@lru_cache(maxsize=16)
def _checks_in(path: Path, stamp: Stamp) -> dict[OwnKey, bytes]:
    """The key checks that were read from this version of a database."""
    return {}


def _header(path: str) -> DataHeader | None:
    if not os.path.isfile(path):
        return None
    try:
        with open(path, "rb") as file:
            return read_preamble(file).header
    except (OSError, KeyquorumError):
        return None
