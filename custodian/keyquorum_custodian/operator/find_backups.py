"""Finds backup files, and which epochs' seeds are in them.

The statement at the end of a backup says that in clear text, so that no recipient's key is needed. The statement is not
verified here: ``keyquorum-custodian backup verify`` does that.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import grpc.aio

from keyquorum_core.backup.file import MAGIC, BackupReader, BackupStatement
from keyquorum_core.errors import KeyquorumError
from keyquorum_custodian.backup.records import BackupRecord
from keyquorum_custodian.operator.backup_files import opened
from keyquorum_custodian.operator.client import admin_channel
from keyquorum_protos.v1 import restoration_pb2 as pb
from keyquorum_protos.v1.restoration_pb2_grpc import BackupsStub
from keyquorum_runtime.rpc.errors import from_rpc_error

Epoch = tuple[str, int]


@dataclass(frozen=True, slots=True)
class Found:
    """A backup file. ``epochs`` lists the epochs whose seeds it contains, as (key, epoch)."""

    path: Path
    statement: BackupStatement
    epochs: tuple[Epoch, ...]


@dataclass(frozen=True, slots=True)
class Recorded:
    """A custodian's own record of its backups. It does not contain the backups up to the number ``unlisted``."""

    backups: tuple[BackupRecord, ...] = ()
    unlisted: int = 0
    destroyed: frozenset[Epoch] = frozenset()


def find_backups(
    places: Iterable[Path], recorded: Collection[BackupRecord] = ()
) -> tuple[tuple[Found, ...], dict[Path, str]]:
    """Find all backups in these files and folders, including subfolders. Also returns the problem of each unreadable
    file.

    The epochs that ``recorded`` lists for a backup are added to those that its file names.
    """
    known = {each.backup_id: each.epochs for each in recorded}
    found: list[Found] = []
    problems: dict[Path, str] = {}
    for path in _files(places, problems):
        try:
            statement = _look(path)
        except OSError as error:
            problems[path] = str(error.strerror)
        except KeyquorumError as error:
            problems[path] = error.message
        else:
            if statement is not None:
                epochs = {(each.key_id, each.epoch) for each in statement.epochs if each.seeds}
                epochs.update(known.get(statement.backup_id, ()))
                found.append(Found(path, statement, tuple(sorted(epochs))))
    return tuple(found), problems


def _files(places: Iterable[Path], problems: dict[Path, str]) -> Iterator[Path]:
    def unreadable(error: OSError) -> None:
        problems[Path(str(error.filename))] = str(error.strerror)

    for place in places:
        if not place.is_dir():
            yield place
        for folder, folders, names in os.walk(place, onerror=unreadable):
            folders.sort()
            yield from (Path(folder, name) for name in sorted(names))


def _look(path: Path) -> BackupStatement | None:
    """The statement of a backup, or None for any other file."""
    if path.exists() and not path.is_file():
        return None  # opening a named pipe would block
    with opened(path) as file:
        if file.read(len(MAGIC)) != MAGIC:
            return None
        file.seek(0)
        reader = BackupReader(file)
        reader.skip()
    return reader.statement


async def fetch_record(directory: Path, timeout: float = 10.0) -> Recorded:
    """Ask the running custodian of ``directory`` for its record of backups. Raises its error, or ``UNAVAILABLE`` if it
    does not answer."""
    async with admin_channel(directory) as (channel, what):
        try:
            found = await BackupsStub(channel).List(pb.ListBackupsRequest(), timeout=timeout)
        except grpc.aio.AioRpcError as error:
            raise from_rpc_error(error, what) from None
    return Recorded(
        tuple(
            BackupRecord(each.backup_id, each.sequence, each.made_at, tuple((e.key_id, e.epoch) for e in each.epochs))
            for each in found.backups
        ),
        found.unlisted,
        frozenset((each.key_id, each.epoch) for each in found.destroyed),
    )


async def forget(directory: Path, backup_ids: Sequence[str], up_to: int, timeout: float = 10.0) -> int:
    """Tell the running custodian of ``directory`` that all copies of these backups are deleted. Returns how many of
    them were in its record."""
    async with admin_channel(directory) as (channel, what):
        try:
            request = pb.ForgetBackupsRequest(backup_ids=backup_ids, up_to=up_to)
            answer = await BackupsStub(channel).Forget(request, timeout=timeout)
        except grpc.aio.AioRpcError as error:
            raise from_rpc_error(error, what) from None
    return answer.forgotten
