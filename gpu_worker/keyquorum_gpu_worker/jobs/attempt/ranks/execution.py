"""Runs one rank. Its program starts only when all ranks are ready, and is stopped when another one fails."""

from __future__ import annotations

import asyncio
import signal
import time
from contextlib import ExitStack
from typing import Any, Final

from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.times import duration
from keyquorum_gpu_worker.jobs.attempt.context import JobLostError
from keyquorum_gpu_worker.jobs.attempt.execution import Execution
from keyquorum_gpu_worker.jobs.attempt.output_files import written_outputs
from keyquorum_gpu_worker.jobs.attempt.outputs import JobOutputs, collect_outputs
from keyquorum_gpu_worker.jobs.attempt.ranks.live_artifacts import Lines, log_room
from keyquorum_gpu_worker.jobs.attempt.ranks.meeting import ENDED, READY, Meeting
from keyquorum_gpu_worker.jobs.attempt.ranks.parts import RankParts, end_of, front_of, sealing_of
from keyquorum_gpu_worker.jobs.environment.provider import Environment
from keyquorum_gpu_worker.jobs.plaintext import EncryptedArtifact
from keyquorum_gpu_worker.jobs.time_spent import TimeSpent
from keyquorum_gpu_worker.keys import wipe
from keyquorum_gpu_worker.sandbox.runner import JobRun
from keyquorum_gpu_worker.sandbox.scratch import ScratchFolder
from keyquorum_gpu_worker.sandbox.specification import Setup
from keyquorum_gpu_worker.sharing.held_results import HeldResultWriter

_STOPPED: Final = "another rank has failed"
_NETWORK_SECONDS: Final = 30
_LOOK_SECONDS: Final = 1.0


class RankExecution(Execution):
    """The first rank returns the job's artifacts. Every other one returns its parts for the first."""

    def __init__(self, meeting: Meeting, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._meeting = meeting
        meeting.restricted = self._data.restricted
        self._log_bytes = log_room(self._with, self._documents) // 2  # the rest is for the ranks in its lines
        waits = self._with.waits(self._beat, "uploading")
        self._parts = RankParts(self._with, self._documents, meeting, waits, self._result_bytes)
        self._concluded = False

    async def run(self, files: ExitStack, time_spent: TimeSpent) -> dict[str, EncryptedArtifact]:
        await self._meeting.agreed()
        try:
            sealed = await super().run(files, time_spent)
        finally:
            wipe(self._parts.log)
        if self._meeting.rank and self._data.restricted:  # only the first rank tells how the job ended
            self._end.outcome, self._end.exit_code, self._end.reason = "completed", 0, ""
        return sealed

    async def _prepared(self, environment: Environment) -> None:
        meeting = self._meeting
        # The others can now start, read granted data and fail, before the coordinator lets this rank hear of it.
        self._begun = True
        meeting.tell(step=READY)
        ready = await meeting.all(lambda note: note.step >= READY)
        # The statement would show that failure before the review. So this rank goes on, but starts no program.
        if not ready and not self._data.reviewers:
            raise RefusedError(Reason.JOB_FAILED, _STOPPED)

    async def _run(self, folder: ScratchFolder, user: int | None, environment: Environment) -> JobRun:
        meeting = self._meeting
        await self._connect()
        await meeting.until(lambda: meeting.leased or meeting.failed)
        if meeting.failed:
            meeting.tell(step=ENDED, failed=True)
            return JobRun("cancelled", -signal.SIGKILL, self._stopped_because(), bytearray(), {}, 0.0)
        meeting.running = True
        try:
            run = await super()._run(folder, user, environment)
        finally:
            meeting.running = False
        meeting.tell(step=ENDED, failed=run.outcome != "completed")
        await meeting.all(lambda note: note.step == ENDED)  # the others may still need its network and checkpoints
        return run

    async def _connect(self) -> None:
        """Wait for the tunnel. If it does not work, the attempt ends: other machines may reach each other."""
        until = time.monotonic() + _NETWORK_SECONDS
        while not self._meeting.failed:
            try:
                return await asyncio.to_thread(self._meeting.network.wait, _LOOK_SECONDS)
            except KeyquorumError as error:
                if time.monotonic() > until:
                    error.expected = f"an answer within {duration(_NETWORK_SECONDS)}"
                    raise self._give_up(error) from None
        return None

    def _give_up(self, error: KeyquorumError) -> JobLostError:
        """End the attempt without a statement."""
        assert self._stop.lease is not None  # noqa: S101 - the job runs
        self._stop.lease.end(error)
        return JobLostError(error.reason, error.message)

    def _setup(self, setup: Setup) -> Setup:
        return self._meeting.network.complete(setup)

    def _stopped_because(self) -> str:
        return super()._stopped_because() or _STOPPED * self._meeting.failed

    def _holder(self, folder: ScratchFolder, files: ExitStack) -> HeldResultWriter | None:
        return None if self._meeting.rank else super()._holder(folder, files)

    async def _ended(self, folder: ScratchFolder) -> None:
        await self._conclude(folder)

    async def _conclude(self, folder: ScratchFolder | None = None) -> None:
        """Mark the log with its rank. The first rank adds those of the others, and takes over the first failure."""
        end, meeting, self._concluded = self._end, self._meeting, True
        plain, end.log = end.log, Lines(meeting.rank, log_room(self._with, self._documents)).whole(end.log)
        wipe(plain)
        await meeting.told()
        if meeting.rank:
            return
        try:
            await self._parts.fetch_expiries()
            if folder is not None:
                await self._parts.fetch_outputs(folder.path)
        except KeyquorumError as error:
            # A coordinator could damage a part, and learn from the statement what a review would hide.
            why = "a grant withholds the details" if self._data.restricted else error.message
            raise self._give_up(type(error)(error.reason, f"the part of another rank is unusable: {why}")) from None
        # Under limits, a rank's log is a fixed text, or empty after an error. So the job could tell one bit for each.
        if self._data.limits is None or not self._begun:
            end.log += self._parts.log
        ends = {0: end_of(end), **self._parts.ends}
        failed = [rank for rank, each in ends.items() if each.outcome != "completed"]
        cancelled = [rank for rank in failed if ends[rank].outcome == "cancelled"]
        stopped = {rank for rank in cancelled if _STOPPED in ends[rank].reason}
        # A coordinator could cancel only one rank, and see from the statement whether a lower one has failed.
        if self._data.restricted:
            failed = [each for each in cancelled if each not in stopped] or failed
        rank = min(failed, key=lambda each: each in stopped, default=None)
        if rank is None:
            end.reason = "; ".join([f"rank {rank}: {each.reason}" for rank, each in ends.items() if each.reason][:3])
        elif ends[rank].outcome == "cancelled":  # no review follows, so it must not have words of the job
            end.outcome, end.exit_code, end.reason = "cancelled", -signal.SIGKILL, "the job was cancelled while it ran"
        elif self._data.limits is None:
            end.outcome, end.exit_code = ends[rank].outcome, ends[rank].exit_code
            end.reason = f"rank {rank}" + (f": {ends[rank].reason}" if ends[rank].reason else "")
        else:  # the job could choose which of its ranks fails
            end.outcome, end.exit_code = ends[rank].outcome, min(1, abs(ends[rank].exit_code))
            end.reason = "a grant withholds the details"

    def _outputs(self, folder: ScratchFolder) -> JobOutputs:
        if self._meeting.rank:
            return super()._outputs(folder)
        # The grantee can stop a job between two reviewed steps, by cancelling or starving one of its ranks.
        if self._data.limits is not None and self._end.outcome != "completed":
            return JobOutputs({}, "", too_large=False)
        own = collect_outputs(folder, self._parts.room, self._sealed_paths)
        return self._parts.joined(self._data.allowed(own), self._data.limits)

    async def _seal_data_sets(self, folder: ScratchFolder, files: ExitStack) -> None:
        if not self._meeting.rank:
            await super()._seal_data_sets(folder, files)
        elif self._end.outcome == "completed":
            # Otherwise the data set would silently lack this rank's files.
            for name in await asyncio.to_thread(written_outputs, folder, self._documents.manifest):
                step = "Let only rank 0 write to this path."
                self._refuse_outputs(RefusedError(Reason.BUNDLE, f"this rank wrote to output {name}", next_step=step))

    async def _last_words(self, sealed: dict[str, EncryptedArtifact]) -> None:
        meeting, end = self._meeting, self._end
        if not self._concluded:
            meeting.tell(step=ENDED, failed=True)
            # The others may have read granted data by now, and this rank has no way left to hold their logs.
            if meeting.rank or not (self._begun and self._data.restricted):
                await self._conclude()
        if meeting.rank:
            # Otherwise a late cancellation would count only for a rank that the failure of another one has stopped.
            if self._data.restricted and self._beat.cancelled:
                end.outcome = "cancelled"
            # A job could provoke an error that erases why this rank was stopped. It would then count as cancelled by
            # its owner, and the statement would show before the review that a rank has failed.
            if end.outcome == "cancelled" and self._data.restricted:
                end.reason = self._stopped_because()
            end.log[:0] = front_of(end, sealed["result"].size if "result" in sealed else 0)

    def _sealing(self, kind: str) -> tuple[bytes, bytes]:
        rank = self._meeting.rank
        return sealing_of(self._meeting, kind, rank) if rank else super()._sealing(kind)
