"""Reports the job's progress to the coordinator every few seconds. The answer says whether the worker may continue."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable
from types import TracebackType
from typing import Self

from keyquorum_core.errors import KeyquorumError, UnavailableError
from keyquorum_gpu_worker.coordinator.connection import Link
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.claimed import hint
from keyquorum_runtime.rpc.retry import may_pass
from keyquorum_runtime.tracing import Span

__all__ = ["HEARTBEAT_SECONDS", "Heartbeat"]

HEARTBEAT_SECONDS = 5.0


class Heartbeat:
    """Sends reports during its ``async with`` block. It calls ``lost(why)`` once if the job is taken from this worker.
    It calls ``cancel`` if only the job's program must end.

    If the coordinator cannot be reached, the reports continue: it may be restarting, and still knows the job then.
    The block and each step are also spans in the job's trace.
    """

    def __init__(
        self,
        link: Link,
        job_id: str,
        lost: Callable[[str], None],
        cancel: Callable[[], None],
        *,
        every: float = HEARTBEAT_SECONDS,
        seat: str = "",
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
        self._changed = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._label = secrets.token_hex(8)
        self._attempt = Span("worker", "attempt", job_id, label=self._label)
        self._step = Span("worker", self._state, job_id, parent=self._label)

    def enter(self, state: str, detail: str = "") -> None:
        """Report at once that the job enters another step: attesting, downloading, running or uploading."""
        if state != self._state:
            self._step.end()
            self._step = Span("worker", state, self._job_id, parent=self._label)
        self._state, self._detail = state, detail
        self._changed.set()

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
            self._changed.clear()
            request = pb.ReportRequest(
                job_id=self._job_id, state=self._state, detail=self._detail, keeps_output=True, seat=self._seat
            )
            try:
                response = hint(await self._link.once(self._link.workers.Report, request, timeout=self._every))
            except KeyquorumError as error:
                # It may be restarting, or its database may be away: the next report tries again.
                if not (isinstance(error, UnavailableError) or may_pass(error)):
                    self._lost(f"the coordinator no longer accepts reports about this job: {error.message}")
                    return
            else:
                if not response.proceed:
                    self._lost("the job was cancelled or given to another worker")
                    return
                if response.cancelled:
                    self.cancelled = True
                    self._cancel()
            try:
                await asyncio.wait_for(self._changed.wait(), self._every)
            except TimeoutError:
                continue
