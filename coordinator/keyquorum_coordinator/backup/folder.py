"""The files of a coordinator's folder, and their encrypted copy in the store.

Rosters, certificates and the board change after a backup. So the coordinator keeps the newest files in the store, under
a key that every backup has. A backup of any age then restores the present folder.
"""

from __future__ import annotations

import asyncio
import hashlib
import io
import os
import secrets
import sqlite3
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from keyquorum_coordinator.backup.file import MAGIC, MAX_FILE, About, FileEntry, read_entries, write_entries
from keyquorum_coordinator.backup.withdrawals import REFUSED, merge_withdrawals
from keyquorum_coordinator.config import CoordinatorConfig
from keyquorum_coordinator.storage.objects import ObjectStorage, stored
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, StateError, UnavailableError
from keyquorum_core.job.artifact import KEY_BYTES
from keyquorum_runtime.disk.atomic import replace_file, write_new
from keyquorum_runtime.disk.file_stamps import Stamp, stamp_of
from keyquorum_runtime.disk.files import local_folder, read_bytes
from keyquorum_runtime.joining.memory import MEMORY
from keyquorum_runtime.system.logs import logger

COPY_KEY: Final = "backup-key"
_NUMBER: Final = "backup-number"
_MAX_COPY: Final = 256 << 20
_EVERY_SECONDS: Final = 5.0
_LEFT_OUT: Final = (".db", ".db-wal", ".db-shm", ".db-journal", ".lock", ".log", ".out", ".checkpoint")
"""Databases are read by their rows, and the others describe only one run."""


def copy_key(config: CoordinatorConfig) -> bytes:
    """The key of the folder's copy. The first call makes it. Raises ``STORAGE``."""
    with suppress(StateError):
        write_new(config.path(COPY_KEY), secrets.token_bytes(KEY_BYTES))
    return read_bytes(config.path(COPY_KEY), "the key of the folder's copy", KEY_BYTES)


def count_backup(config: CoordinatorConfig) -> None:
    """Call this before a backup reads the folder. Raises ``STORAGE``."""
    file = config.path(_NUMBER)
    before = number_of({_NUMBER: file.read_bytes()} if file.exists() else {})
    replace_file(file, b"%d\n" % (before + 1))


def number_of(files: Mapping[str, bytes]) -> int:
    """How many backups were begun before these files were read. It orders them, because a clock can be wrong."""
    text = files.get(_NUMBER, b"").strip()
    return int(text) if text.isdigit() else 0


def files_of(config: CoordinatorConfig) -> Iterator[FileEntry]:
    """Raises :class:`OSError` and ``STORAGE``."""
    for path in _paths(config):
        with suppress(FileNotFoundError):
            content = _board(path) if path == config.path(MEMORY) else path.read_bytes()
            if not content.startswith(MAGIC):  # an earlier backup
                yield FileEntry(path.relative_to(config.directory).as_posix(), False, content)


def write_copy(config: CoordinatorConfig, objects: ObjectStorage, now: int) -> None:
    """Blocking. Raises the errors of the store and of :func:`files_of`."""
    key = copy_key(config)
    sink = io.BytesIO()
    write_entries(key, sink, [About(config.cluster, config.name, now, ""), *files_of(config)])
    objects.put(_object(key), sink.getvalue())


def read_copy(key: bytes, objects: ObjectStorage) -> tuple[About, list[FileEntry]] | None:
    """None if the store has no copy. Blocking. Raises the errors of the store, and :class:`MalformedError`."""
    try:
        content = objects.get(_object(key), 0, _MAX_COPY)
    except FileNotFoundError:
        return None
    match list(read_entries(key, io.BytesIO(content))):
        case [About() as about, *rest]:
            return about, [each for each in rest if isinstance(each, FileEntry)]
    raise MalformedError(Reason.MALFORMED, "the store's copy of the folder is damaged")


async def keep_copy(
    config: CoordinatorConfig,
    objects: ObjectStorage,
    clock: Callable[[], float],
    is_live: Callable[[], bool] = lambda: True,
) -> None:
    """From the first backup on, write the copy whenever a file changes. Runs until it is cancelled.

    It writes only while ``is_live``. A restore prefers the copy to the backup, so a replaced coordinator that starts
    again must not put its own files there."""
    copied: Sequence[tuple[Path, Stamp]] = ()
    with suppress(KeyquorumError):  # the loop repeats it, and reports the error
        await stored(_take_withdrawals, config, objects)
    while True:
        await asyncio.sleep(_EVERY_SECONDS)
        if not config.path(COPY_KEY).exists():
            continue
        try:
            if not copied:
                await stored(_take_withdrawals, config, objects)
            stamps = await asyncio.to_thread(_stamps, config)
            if stamps != copied and is_live():
                await stored(write_copy, config, objects, int(clock()))
                copied = stamps
        except KeyquorumError as error:
            logger().error("backup.folder_not_copied", reason=str(error.reason), message=error.message)


def _take_withdrawals(config: CoordinatorConfig, objects: ObjectStorage) -> None:
    """A copy of the store that was put back can have certificates withdrawn that the restored folder still accepts."""
    if not config.path(COPY_KEY).exists():
        return
    with suppress(MalformedError):  # a damaged copy is replaced
        _, files = read_copy(copy_key(config), objects) or (None, ())
        for file in files:
            if file.path == REFUSED:
                merge_withdrawals(config, file.content)


def _object(key: bytes) -> str:
    return f"folders/{hashlib.sha256(b'keyquorum/v1/folder-copy' + key).hexdigest()[:32]}"


def _stamps(config: CoordinatorConfig) -> list[tuple[Path, Stamp]]:
    stamps = []
    for path in _paths(config):
        with suppress(FileNotFoundError):
            stamps.append((path, stamp_of(path)))
    return stamps


def _paths(config: CoordinatorConfig) -> Iterator[Path]:
    databases = {config.path(each) for each in (config.database, config.ledger_database, config.ledger_checkpoint)}
    databases |= {Path(f"{each}{ending}") for each in databases for ending in ("-wal", "-shm")}
    stores = {local_folder(place) for place in (config.store_place, config.ledger_tiles_place)}
    for parent, folders, names in os.walk(config.directory):
        # Earlier ledgers keep their tiles in folders of their own.
        inner = {name: Path(parent, name) for name in folders if not name.startswith(".")}
        folders[:] = sorted(name for name, path in inner.items() if path not in stores and not (path / "tile").is_dir())
        for path in (Path(parent, name) for name in sorted(names) if not name.startswith(".")):
            is_wanted = path == config.path(MEMORY) or not (path.name.endswith(_LEFT_OUT) or path in databases)
            with suppress(FileNotFoundError):
                if is_wanted and path.is_file() and (path == config.path(MEMORY) or path.stat().st_size <= MAX_FILE):
                    yield path


def _board(path: Path) -> bytes:
    try:
        with closing(sqlite3.connect(path, timeout=30)) as board, closing(sqlite3.connect(":memory:")) as copy:
            board.backup(copy)
            return copy.serialize()
    except sqlite3.Error as error:
        raise UnavailableError(Reason.STORAGE, f"can't read {path}", actual=str(error)) from None
