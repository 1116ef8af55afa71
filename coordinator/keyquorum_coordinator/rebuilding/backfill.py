"""Writes the first records of the jobs that finished under an earlier release (docs/spec/records.md).

A cluster can have years of them. They are given to the record writer a few at a time, so that they delay neither calls
nor the records of new changes. No progress is stored, because each start looks for the jobs that still lack a record.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Final

from keyquorum_coordinator.pacing import Pacer
from keyquorum_coordinator.rebuilding.unrecorded import finished_jobs, note_changed
from keyquorum_coordinator.storage.database import Database
from keyquorum_coordinator.storage.index import durable_objects
from keyquorum_coordinator.storage.index.records import RecordWriter
from keyquorum_core.errors import KeyquorumError
from keyquorum_runtime.system.logs import logger

JOBS_IN_A_STEP: Final = 16
_RETRY_SECONDS: Final = 5.0

_log = logger()


class JobBackfill:
    """Call :meth:`wake` whenever the database has caught up with the store."""

    def __init__(self, database: Database, records: RecordWriter, pacer: Pacer) -> None:
        self._database = database
        self._records = records
        self._pacer = pacer
        self._waking = asyncio.Event()

    def wake(self) -> None:
        self._waking.set()

    async def run(self) -> None:
        """Runs until it is cancelled."""
        while True:
            await self._waking.wait()
            self._waking.clear()
            try:
                await self.write_all()
            except KeyquorumError as error:
                _log.error("records.delayed", reason=str(error.reason), message=error.message)
                await asyncio.sleep(_RETRY_SECONDS)
                self.wake()

    async def write_all(self) -> None:
        """Write a record for each finished job that has none. Stops early if the database has to catch up again.

        Raises :class:`UnavailableError` (``STORAGE``)."""
        after = ""
        while job_ids := await self._database.read(partial(finished_jobs, after)):
            after = job_ids[-1]
            for first in range(0, len(job_ids), JOBS_IN_A_STEP):
                step = job_ids[first : first + JOBS_IN_A_STEP]
                async with self._pacer.step():
                    if not self._records.is_current:
                        return
                    await self._database.write(partial(note_changed, durable_objects.JOB, step))
                    while await self._records.settle():
                        pass
        if after:
            _log.info("records.written_for_old_jobs")
