"""Collects the events and logs of the jobs that the user viewed last, so that a page can show them at any moment."""

from __future__ import annotations

import asyncio
import re
from collections import deque
from typing import Final

from keyquorum.addons.console.caller import ConsoleClient
from keyquorum.jobs.job import Job, JobEvent
from keyquorum.jobs.outcomes.logs import UNFINISHED
from keyquorum.jobs.outcomes.results import Result
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, StateError

_AGAIN: Final = "Reload the page."
_JOBS: Final = 8
_EVENTS: Final = 200
_LOG_BYTES: Final = 256 << 10
_COLOURS: Final = re.compile(r"\x1b\[[0-9;]*[mK]")


class FollowedJob:
    """One job, as far as it is known. ``skipped`` counts the bytes of the log that are no longer kept."""

    def __init__(self, client: ConsoleClient, job: Job) -> None:
        self.events: deque[JobEvent] = deque(maxlen=_EVENTS)
        self.skipped = 0
        self.result: Result | None = None
        self.error: KeyquorumError | None = None
        self._tail = b""
        self.tasks = [asyncio.create_task(work(client, job)) for work in (self._watch, self._read)]

    @property
    def log(self) -> str:
        """The end of the log, without colours. Progress bars have only their last state."""
        lines = _COLOURS.sub("", self._tail.decode(errors="replace")).split("\n")
        return "\n".join(line.rstrip("\r").rpartition("\r")[2] for line in lines)

    @property
    def was_cancelled(self) -> bool:
        """Whether ``error`` says only that the job has no result because it was cancelled, which is no fault."""
        return isinstance(self.error, StateError) and self.error.actual == "cancelled"

    async def _watch(self, client: ConsoleClient, job: Job) -> None:
        try:
            async for event in client.watch(job):
                self.events.append(event)
        except KeyquorumError as error:
            self.error = error

    async def _read(self, client: ConsoleClient, job: Job) -> None:
        try:
            async for part in client.logs(job, follow=not job.final):
                self.skipped += max(0, len(self._tail) + len(part) - _LOG_BYTES)
                self._tail = (self._tail + part)[-_LOG_BYTES:]
            result = await client.ending(job.id)
            # The coordinator could deny the result at first, so that a cut log is marked as verified.
            if self._tail.endswith(UNFINISHED) and not result.log.endswith(UNFINISHED):
                raise RefusedError(Reason.STATE, "the coordinator withheld the end of this log", next_step=_AGAIN)
            # The coordinator could run the job twice, and answer with another run than for the log.
            self._tail, self.skipped = result.log[-_LOG_BYTES:], max(0, len(result.log) - _LOG_BYTES)
            self.result = result
        except KeyquorumError as error:
            self.error = error

    async def close(self) -> None:
        for task in self.tasks:
            task.cancel()
        await asyncio.wait(self.tasks)


class FollowedJobs:
    """The followed jobs."""

    def __init__(self) -> None:
        self._jobs: dict[str, FollowedJob] = {}

    async def look(self, client: ConsoleClient, job: Job) -> FollowedJob:
        """Follow the job from now on. An error is returned once; the next call tries again."""
        found = self._jobs[job.id] = self._jobs.pop(job.id) if job.id in self._jobs else FollowedJob(client, job)
        if len(self._jobs) > _JOBS:
            await self._jobs.pop(next(iter(self._jobs))).close()
        await asyncio.wait(found.tasks, timeout=3.0 if job.final else 0.2)
        if found.error is not None and self._jobs.get(job.id) is found:
            await self._jobs.pop(job.id).close()
        return found

    async def close(self) -> None:
        while self._jobs:
            await self._jobs.popitem()[1].close()
