"""The client's method that moves all of an owner's data to the newest epochs."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from keyquorum.admin.keys.dependents import Dependent, list_dependents
from keyquorum.cluster.backup_cover import backup_cover
from keyquorum.cluster.files.known_keys import KnownKeys, Location
from keyquorum.cluster.keys import KeyRecord
from keyquorum.cluster.session import Session
from keyquorum.data.concurrency import DATA_SETS_AT_ONCE
from keyquorum.data.encryption import describe_own
from keyquorum.data.file import DataFile
from keyquorum.data.sealed.sealing import read_sealing_key
from keyquorum.data.storage_methods import StorageMethods
from keyquorum.data.store import DataSet, labels_of
from keyquorum.data.uses import some_of
from keyquorum.data_migration.moves import Moves
from keyquorum.data_migration.outcome import Migration, MigrationItem
from keyquorum.services.methods import ServiceMethods
from keyquorum.services.record import ServiceRecord
from keyquorum_core.errors import KeyquorumError
from keyquorum_runtime.rpc.retry import Backoff
from keyquorum_runtime.waiting import end_tasks

_RETRIES: Final = 2
"""Seconds between looks at what is still registered. A custodian outside the quorum may be a moment behind."""


@dataclass(frozen=True, slots=True)
class _Holdings:
    """What the cluster and the profile know of an owner's things."""

    data_sets: Sequence[DataSet]
    services: Sequence[ServiceRecord]
    """The active versions, the newest first."""
    locations: Sequence[Location]
    files: dict[Location, DataFile]
    """The unverified headers of the files that are still at their locations."""
    dependents: Sequence[Dependent]

    def key_ids(self) -> set[str]:
        things = (self.data_sets, self.services, self.locations, self.files.values(), self.dependents)
        return {thing.key_id for kind in things for thing in kind}

    def located(self, kind: str, key_id: str) -> list[Location]:
        return [location for location in self.locations if (location.kind, location.key_id) == (kind, key_id)]


@dataclass(frozen=True, slots=True)
class _Move:
    kind: str
    name: str
    run: Callable[[], Awaitable[str]]


class MigrationMethods:
    """Moves an owner's data sets, files, services and exported sealing keys."""

    def __init__(self, session: Session) -> None:
        self._session = session

    async def data_migrate(self, key: str | None = None, *, require_backups: bool = True) -> Migration:
        """Move all of this owner's data to the newest epoch of ``key``, or by default of every key.

        This covers stored data sets and services. It also covers the encrypted files, token mappings and exported
        sealing keys that this profile has written or registered, at their last known paths. The result lists what
        remains.

        Data is not moved while its key awaits renewal for a new roster. With ``require_backups``, and if the custodians
        make backups, data also stays until a quorum has backed up the newest epoch. The method does not wait for
        either, and it is safe to call it again at any time.
        """
        holdings, outcome = await self._holdings(), Migration()
        for key_id in sorted(holdings.key_ids()) if key is None else [key]:
            try:
                await self._migrate(await self._session.key(key_id), holdings, outcome, require_backups=require_backups)
            except KeyquorumError as error:
                if key is not None and not outcome.moved:
                    raise
                outcome.left.append(MigrationItem("key", key_id, key_id, error.for_people()))
        return outcome

    async def _holdings(self) -> _Holdings:
        session = self._session
        data_sets = [listed for listed in await StorageMethods(session).data_sets() if not listed.earlier_identity]
        services = [service for service in await ServiceMethods(session).services() if service.state == "active"]
        locations = await asyncio.to_thread(KnownKeys(session.profile.state_dir).locations)
        files = {}
        for location in locations:
            if location.kind == "file" and (header := await describe_own(session, Path(location.path))) is not None:
                files[location] = header
        return _Holdings(data_sets, services, locations, files, await self._dependents(""))

    async def _dependents(self, key_id: str) -> tuple[Dependent, ...]:
        return await list_dependents(self._session.connection("owner"), key_id, int(self._session.clock()))

    async def _migrate(
        self, newest: KeyRecord, holdings: _Holdings, outcome: Migration, *, require_backups: bool
    ) -> None:
        key_id, moves = newest.key_id, Moves(self._session, newest.epoch)
        newest.require_sealable()
        if newest.quorum != self._session.profile.quorum:
            text = "it is not renewed for the new roster yet. An operator runs `keyquorum cluster apply --wait`"
            outcome.blocked.append(MigrationItem("key", key_id, key_id, text))
            return
        # A new sealing key takes no data out of the backups, and the old one seals to the previous custodians.
        await _run(await asyncio.to_thread(self._sealing_keys, newest, holdings, moves), key_id, outcome)
        due = list(_data_moves(newest, holdings, moves))
        if due and require_backups and (cover := await backup_cover(self._session, newest)).is_awaited:
            outcome.blocked.append(MigrationItem("key", key_id, key_id, str(cover)))
            return
        failed = await _run(due, key_id, outcome)
        backoff = Backoff(retries=_RETRIES if due and not failed else 0, first=0.5, factor=3)
        while True:
            dependents = [row for row in await self._dependents(key_id) if row.epoch < newest.epoch]
            if not any(row.files > row.secrets + row.keys for row in dependents) or not await backoff.wait():
                break
        for row in dependents:
            outcome.left.extend(_unreached(row, holdings, failed))
            if row.jobs:
                where = f"under epoch {row.epoch} of key {key_id}"
                text = f"results cannot be moved, and you have {row.jobs}. {row.job_steps()}"
                outcome.staying.append(MigrationItem("results", where, key_id, text))
            outcome.waiting.extend(
                MigrationItem("key", key_id, key_id, f"epoch {row.epoch}: {text}") for text in row.waits()
            )

    def _sealing_keys(self, newest: KeyRecord, holdings: _Holdings, moves: Moves) -> list[_Move]:
        due = []
        for location in holdings.located("sealing key", newest.key_id):
            try:
                exported = read_sealing_key(Path(location.path))
            except KeyquorumError:  # the owner has deleted it, or put another file there
                continue
            is_own = (exported.roster.cluster_id, exported.key_id) == (
                self._session.profile.roster.cluster_id,
                newest.key_id,
            )
            if is_own and exported.epoch < newest.epoch:
                due.append(_Move("sealing key", location.path, partial(moves.sealing_key, location)))
        return due


def _data_moves(newest: KeyRecord, holdings: _Holdings, moves: Moves) -> Iterator[_Move]:
    key_id, epoch = newest.key_id, newest.epoch
    interrupted = {note.path: note for note in holdings.located("stored", key_id)}
    labels = labels_of(holdings.data_sets)
    for listed in holdings.data_sets:
        if listed.key_id == key_id and (listed.epoch < epoch or listed.digest in interrupted):
            label = labels[listed.digest]
            yield _Move("data set", label, partial(moves.data_set, listed, label, interrupted.get(listed.digest)))
    for location, header in holdings.files.items():
        is_interrupted = location.key_id == header.key_id and location.epoch < header.epoch
        if header.key_id == key_id and (header.epoch < epoch or is_interrupted):
            yield _Move("file", location.path, partial(moves.file, location))
    folders = {location.id: location for location in holdings.locations if location.kind == "service"}
    for name in sorted({old.name for old in holdings.services if old.key_id == key_id and old.epoch < epoch}):
        latest = next(version for version in holdings.services if version.name == name)
        yield _Move("service", name, partial(moves.service, latest, folders.get(latest.id)))


async def _run(due: Sequence[_Move], key_id: str, outcome: Migration) -> set[str]:
    """Returns the kinds of things that have failed. One failure does not stop the other moves."""
    results: dict[int, str | KeyquorumError] = {}

    async def take_turns(moves: Iterator[tuple[int, _Move]]) -> None:
        for position, move in moves:
            try:
                results[position] = await move.run()
            except KeyquorumError as error:
                results[position] = error

    is_independent = await asyncio.to_thread(_independent, due)
    rewraps = iter([(position, move) for position, move in enumerate(due) if is_independent[position]])
    lanes = [asyncio.create_task(take_turns(rewraps)) for _ in range(DATA_SETS_AT_ONCE)]
    try:
        await asyncio.gather(*lanes)
    finally:
        await end_tasks(lanes)
    await take_turns((position, move) for position, move in enumerate(due) if not is_independent[position])
    failed = set()
    for position, move in enumerate(due):
        if isinstance(result := results[position], str):
            outcome.moved.append(MigrationItem(move.kind, move.name, key_id, result))
        else:
            failed.add(move.kind)
            outcome.left.append(MigrationItem(move.kind, move.name, key_id, result.for_people()))
    return failed


def _independent(due: Sequence[_Move]) -> list[bool]:
    """For each move, whether it can run beside the others. Of several paths to one file, only the first can."""
    files = set[tuple[int, int]]()

    def is_first_path(path: str) -> bool:
        try:
            status = os.stat(path)
        except OSError:
            return False
        is_first = (status.st_dev, status.st_ino) not in files
        files.add((status.st_dev, status.st_ino))
        return is_first

    return [move.kind == "data set" or (move.kind == "file" and is_first_path(move.name)) for move in due]


def _unreached(row: Dependent, holdings: _Holdings, failed: set[str]) -> Iterator[MigrationItem]:
    """What is still registered under an earlier epoch, unless a failed move explains it."""
    where = f"under epoch {row.epoch} of key {row.key_id}"
    if row.data_files and not failed & {"file", "data set"}:
        locations = holdings.located("file", row.key_id)
        gone = [
            location.path for location in locations if location.epoch == row.epoch and location not in holdings.files
        ]
        text = (
            f"{row.data_files} registered, but not found on this machine"
            + (f" (last seen at {some_of(gone)})" if gone else "")
            + ". Run `keyquorum data rewrap FILE` on each. If none is needed, run"
            f" `keyquorum data deregister --all --key {row.key_id} --epoch {row.epoch}`"
            + (", which also gives up your derived keys" if row.keys else "")
        )
        yield MigrationItem("file", where, row.key_id, text)
    for name in () if "service" in failed else dict.fromkeys(row.services):
        yield MigrationItem("service", name, row.key_id, f"it is still {where}. Run `keyquorum service update DIR`")
    if row.keys:
        text = f"{row.keys} registered, and only you know what they encrypt. {row.key_steps()}"
        yield MigrationItem("derived keys", where, row.key_id, text)
    if row.secrets > row.releasing:
        yield MigrationItem("secrets", where, row.key_id, f"only you know where they are stored. {row.secret_steps()}")
