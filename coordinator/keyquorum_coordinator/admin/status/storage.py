"""Reads and writes the databases and the object store, so that their failures are noticed before a caller's."""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Awaitable, Callable
from typing import Final

from sqlalchemy.orm import Session

from keyquorum_coordinator.admin.status.probe import StorageProbe
from keyquorum_coordinator.jobs.stored.artifacts import ArtifactStore
from keyquorum_coordinator.storage.database import ClockRow, Database
from keyquorum_coordinator.storage.engine import use_disk_space
from keyquorum_coordinator.storage.objects import stored
from keyquorum_runtime.readiness.storage import DATABASE, LEDGER_DATABASE, STORE
from keyquorum_runtime.system.logs import logger
from keyquorum_runtime.system.loops import Duty, keep_running

_EVERY_SECONDS: Final = 10.0
_STORE_WRITE_SECONDS: Final = 60.0
"""Buckets charge for writes, and one with Object Lock keeps each of them."""

_log = logger()


class StorageHealth:
    """``check_ledger`` writes to the ledger's databases. ``on_change`` is called when a part fails or works again."""

    PARTS: Final = (DATABASE, LEDGER_DATABASE, STORE)

    def __init__(
        self,
        database: Database,
        artifacts: ArtifactStore,
        check_ledger: Callable[[], Awaitable[None]],
        on_change: Callable[[], None] = lambda: None,
    ) -> None:
        self._database = database
        self._artifacts = artifacts
        self._on_change = on_change
        self._failing: set[str] = set()
        self._path = f"health/{secrets.token_hex(8)}"
        self.database_reads = StorageProbe("the coordinator's database", self.read_database, self._changed)
        self.store_reads = StorageProbe("the object store", self._read_store, self._changed)
        self._store_writes = StorageProbe("the object store", self._write_store, self._changed)
        self._probes = {
            DATABASE: (
                self.database_reads,
                StorageProbe("the coordinator's database", self._write_database, self._changed),
            ),
            LEDGER_DATABASE: (StorageProbe("the ledger's database", check_ledger, self._changed),),
            STORE: (self.store_reads, self._store_writes),
        }

    @property
    def problems(self) -> dict[str, str]:
        """The reason for each part that does not work."""
        return {
            part: probe.problem for part, probes in self._probes.items() for probe in reversed(probes) if probe.error
        }

    async def refresh(self) -> None:
        """Repeat the checks whose results are more than a few seconds old."""
        await asyncio.gather(*(probe.refresh() for probe in self._all()))

    async def run(self) -> None:
        """Check every part regularly. Runs until it is cancelled."""
        try:
            duty = Duty("checking the storage")
            await asyncio.gather(*(keep_running(duty, self._repeat, probe) for probe in self._all()))
        finally:
            await asyncio.gather(*(probe.close() for probe in self._all()))

    def _all(self) -> list[StorageProbe]:
        return [probe for probes in self._probes.values() for probe in probes]

    async def _repeat(self, probe: StorageProbe) -> None:
        while True:
            await asyncio.sleep(_EVERY_SECONDS)
            if probe is self._store_writes and not (probe.error or self._artifacts.failed_write):
                await probe.refresh(_STORE_WRITE_SECONDS)
            else:
                await probe.refresh()

    def _changed(self) -> None:
        problems = self.problems
        if problems.keys() == self._failing:
            return
        for part in problems.keys() - self._failing:
            _log.error("storage.not_working", store=part, problem=problems[part])
        for part in self._failing - problems.keys():
            _log.info("storage.works_again", store=part)
        self._failing = set(problems)
        self._on_change()

    async def read_database(self) -> None:
        await self._database.read(lambda session: session.get(ClockRow, "health"))

    async def _write_database(self) -> None:
        def write(session: Session) -> None:
            session.merge(ClockRow(name="health", highest=int(time.time())))
            use_disk_space(session.connection())

        await self._database.write(write)

    async def _read_store(self) -> None:
        await self._artifacts.get(self._path, 0, 1)

    async def _write_store(self) -> None:
        """A nearly full disk still takes a small object, so this repeats the size of a real write that has failed."""
        objects, failed_write = self._artifacts.objects, self._artifacts.failed_write
        await stored(objects.put, self._path, bytes(max(failed_write, 1)))
        await stored(objects.delete, [self._path])
        if self._artifacts.failed_write == failed_write:
            self._artifacts.failed_write = 0
