"""Checks every few seconds whether the database and the artifact store work, even while they are idle."""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Callable, Coroutine
from typing import Any, Final

from keyquorum_coordinator.jobs.stored.artifacts import ArtifactStore
from keyquorum_coordinator.storage.database import ClockRow, Database
from keyquorum_core.errors import UnavailableError
from keyquorum_runtime.system.logs import logger
from keyquorum_runtime.system.loops import keep_running

__all__ = ["ARTIFACTS", "DATABASE", "StorageHealth"]

DATABASE: Final = "database"
ARTIFACTS: Final = "artifact store"
_EVERY_SECONDS: Final = 10.0

_log = logger()


class StorageHealth:
    """``problems`` has the reason for each store that does not work. ``on_change`` is called when a store stops working
    or works again."""

    def __init__(
        self, database: Database, artifacts: ArtifactStore, on_change: Callable[[], None] = lambda: None
    ) -> None:
        self.problems: dict[str, str] = {}
        self._database = database
        self._artifacts = artifacts
        self._on_change = on_change
        self._probe = f"health/{secrets.token_hex(8)}"

    async def run(self) -> None:
        """Check both regularly. Runs until it is cancelled."""

        async def forever(name: str, check: Callable[[], Coroutine[Any, Any, None]]) -> None:
            while True:
                await asyncio.sleep(_EVERY_SECONDS)
                await self.look(name, check)

        await asyncio.gather(
            keep_running(forever, DATABASE, self.check_database), keep_running(forever, ARTIFACTS, self.check_artifacts)
        )

    async def look(self, name: str, check: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run one check and note its result."""
        try:
            await check()
            problem = ""
        except UnavailableError as error:
            problem = f"{error.message}: {error.actual}" if error.actual else error.message
        before = name in self.problems
        if problem:
            self.problems[name] = problem
        else:
            self.problems.pop(name, None)
        if bool(problem) == before:
            return
        if problem:
            _log.error("storage.not_working", store=name, problem=problem)
        else:
            _log.info("storage.works_again", store=name)
        self._on_change()

    async def check_database(self) -> None:
        """Write a row, because a full disk can still be read. Raises :class:`UnavailableError`."""
        row = ClockRow(name="health", highest=int(time.time()))
        await self._database.write(lambda session: session.merge(row))

    async def check_artifacts(self) -> None:
        """Read from the store. If it failed last, also write to it. Raises :class:`UnavailableError`."""
        if self._artifacts.problem:
            await self._artifacts.in_time(self._artifacts.put(self._probe, b"1"))
            await self._artifacts.in_time(self._artifacts.delete(self._probe))
        else:
            await self._artifacts.get(self._probe, 0, 1)
