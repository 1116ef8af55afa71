"""Reports the job's progress to the coordinator every few seconds. The answer says whether the worker may continue."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from types import TracebackType
from typing import Self

from keyquorum_core.errors import KeyquorumError, UnavailableError
from keyquorum_gpu_worker.cluster.connection import QUEUE_SECONDS, CoordinatorLink
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.retry import may_pass
from keyquorum_runtime.rpc.unverified import hint
from keyquorum_runtime.tracing import Span
from keyquorum_runtime.waiting import set_within

HEARTBEAT_SECONDS = 5.0
GATHER_SECONDS = 0.25
_LONGEST_PAUSE = 60
"""The most seconds between two reports, if the coordinator of a large fleet asks for fewer."""


class Heartbeat:
    """Sends reports during its ``async with`` block. It calls ``lost(why)`` once if the job is taken from this worker.
    It calls ``cancel`` if only the job's program must end.

    If the coordinator cannot be reached, the reports continue: it may be restarting, and still knows the job then.
    The block and each step are also spans in the job's trace.

    A step that ends within ``gather`` seconds gets no report of its own: the next call names it. The start of the
    program is always reported at once, because it decides whether the attempt counts.
    """

    def __init__(
        self,
        link: CoordinatorLink,
        job_id: str,
        lost: Callable[[str], None],
        cancel: Callable[[], None],
        *,
        every: float = HEARTBEAT_SECONDS,
        seat: str = "",
        gather: float = 0.0,
    ) -> None:
        self._link = link
        self._job_id = job_id
        self._seat = seat
        self._lost = lost
        self._cancel = cancel
        self.cancelled = False
        """Whether the owner has cancelled the job, and waits for its log and its output so far."""
        self._every = every
        self._state = "attesting"
        self._detail = ""
        self._gather = gather
        self._unreported = [self._state]
        self._changed = asyncio.Event()
        self._urgent = asyncio.Event()
        self._reporting = asyncio.Lock()
        self._ending = False
        self._task: asyncio.Task[None] | None = None
        self._label = secrets.token_hex(8)
        self._attempt = Span("worker", "attempt", job_id, label=self._label)
        self._step = Span("worker", self._state, job_id, parent=self._label)

    def enter(self, state: str, detail: str = "") -> None:
        """Report that the job enters another step: attesting, downloading, running or uploading."""
        if state != self._state:
            self._step.end()
            self._step = Span("worker", state, self._job_id, parent=self._label)
            self._unreported = [*(each for each in self._unreported if each != state), state]
        self._state, self._detail = state, detail
        self._changed.set()
        if detail or state == "running":
            self._urgent.set()

    async def announce(self, state: str, detail: str) -> None:
        """As :meth:`enter`, but wait for the report, because the job is about to end. It may get lost."""
        self.enter(state, detail)
        with suppress(KeyquorumError):
            await self._report()

    @asynccontextmanager
    async def ending(self) -> AsyncIterator[list[str]]:
        """For the call that ends the job. Yields the steps that were not reported. Within the block, a job that the
        worker no longer holds is not lost: the call may just have ended it."""
        async with self._reporting:
            self._ending = True
        try:
            yield self._unreported
        finally:
            self._ending = False

    async def __aenter__(self) -> Self:
        self._task = asyncio.create_task(self._beat())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._step.end(error)
        self._attempt.end(error)
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    async def _beat(self) -> None:
        while True:
            if self._gather and self._unreported:
                await set_within(self._urgent, self._gather)
            pause = self._every
            try:
                response = await self._report()
            except KeyquorumError as error:
                # It may be restarting, or its database may be away: the next report tries again.
                if not (isinstance(error, UnavailableError) or may_pass(error)):
                    self._lost(f"the coordinator no longer accepts reports about this job: {error.message}")
                    return
            else:
                if not (response.proceed or self._ending):
                    self._lost("the job has ended, or was cancelled or given to another worker")
                    return
                if response.cancelled:
                    self.cancelled = True
                    self._cancel()
                pause = max(pause, min(response.pause_seconds, _LONGEST_PAUSE))
            await set_within(self._changed, pause)

    async def _report(self) -> pb.ReportResponse:
        async with self._reporting:
            self._changed.clear()
            self._urgent.clear()
            passed, self._unreported = self._unreported[:-1], []
            request = pb.ReportRequest(
                job_id=self._job_id, state=self._state, detail=self._detail, keeps_output=True, seat=self._seat
            )
            request.passed.extend(passed)
            return hint(await self._link.once(self._link.workers.Report, request, timeout=QUEUE_SECONDS))
