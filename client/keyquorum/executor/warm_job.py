"""One job of an executor: waits for its worker, verifies it, and gives it calls until one of them ends."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from contextlib import aclosing, closing, suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

from keyquorum.aio import AsyncClient
from keyquorum.cluster.session import Session
from keyquorum.executor.frames import FrameExchange, JobProcessState
from keyquorum.executor.pool import AssignedCalls, CallPool, PendingCall
from keyquorum.executor.results.failures import cause_of, explain, remedy_for
from keyquorum.executor.serving import LAST_CALL, NUMBER
from keyquorum.executor.snapshots import PickledCall
from keyquorum.jobs.channel import AttestedChannel, ChannelDialer, Proven
from keyquorum.jobs.job import FINAL_STATES, own_manifest
from keyquorum.jobs.outcomes.diagnosis import last_text
from keyquorum.jobs.outcomes.outcome import outcome_from_bytes
from keyquorum.jobs.outcomes.results import JobFailedError, Result
from keyquorum.jobs.outcomes.verify import verify_worker
from keyquorum.jobs.wait_reasons import log_reasons
from keyquorum.jobs.watching import events_of
from keyquorum_core.crypto.hpke import suite_of
from keyquorum_core.errors import KeyquorumError, Reason, StateError, UnavailableError, printable
from keyquorum_core.job.manifest import Manifest, subject
from keyquorum_core.release.job_binding import JobBinding
from keyquorum_protos.v1.coordinator_pb2 import GetJobRequest
from keyquorum_runtime.rpc.unverified import hint

_LOG = logging.getLogger("keyquorum")
_FIRST_ATTEMPTS: Final = 120
_LATER_ATTEMPTS: Final = 40
_QUIET_ATTEMPTS: Final = 10
_ATTEMPT_SECONDS: Final = 0.5
_WATCH_SECONDS: Final = 10.0
_CANCEL_SECONDS: Final = 15.0
_RESULT_SECONDS: Final = 5.0
_DOUBT_SECONDS: Final = 30.0
"""How long calls wait to learn whether they had begun when their channel ended."""


@dataclass(frozen=True, slots=True)
class _BrokenLane:
    """The calls that were not answered when a channel ended."""

    pool: CallPool
    lane: AssignedCalls
    first_number: int
    cause: BaseException
    timer: asyncio.TimerHandle


class WarmJob:
    """A job that was submitted with the channel and the executor's program."""

    def __init__(
        self,
        client: AsyncClient,
        session: Session,
        job_id: str,
        manifest: Manifest,
        state: JobProcessState,
        dialer: ChannelDialer,
    ) -> None:
        self._dialer = dialer
        self._has_dialled = False
        self._last_event = 0
        self._state = state
        self._broken: _BrokenLane | None = None
        self._client = client
        self._session = session
        self._manifest = manifest
        self.id = job_id
        self.was_ready = False
        """Whether it has run its initializer."""
        self._has_ended = False
        self._recipient = ""
        self._told = ""

    @property
    def why_left(self) -> str:
        """Why :meth:`serve` has returned, unless the executor asked the job to quit."""
        return "a call had a fatal CUDA error" if self._state.had_fatal_cuda_error else "it was idle"

    async def serve(self, pool: CallPool, initializer: PickledCall) -> None:
        """Returns when the job has left by itself. Raises the reason why it is of no more use."""
        try:
            while not self._has_ended:
                with closing(await self._reach()) as channel:
                    self._note_machine(channel.proven.worker.leaf.recipient_sha256)
                    await self._converse(FrameExchange(channel, self._state), pool, initializer)
        finally:
            self._settle(0)

    def _note_machine(self, recipient: str) -> None:
        if self.was_ready and recipient != self._recipient:
            _LOG.warning("job %s was started again, so later calls run without its state", self.id)
        self._recipient = recipient

    async def _converse(self, conversation: FrameExchange, pool: CallPool, initializer: PickledCall) -> None:
        try:
            if self._broken is None:  # no call depends on the job's first frame, so nothing waits for it
                await conversation.send_start(initializer)
                await conversation.last_begun()
            else:
                self._settle(await conversation.last_begun())
                await conversation.send_start(initializer)
            failure = await conversation.started(initializer)
        except UnavailableError:  # no call is lost, and the job's state shows what has happened
            await asyncio.sleep(_ATTEMPT_SECONDS)
            return
        if failure is not None:
            if not isinstance(failure, StateError):
                failure.add_note(f"The initializer of job {self.id} has failed.")
            self.was_ready = False
            raise failure
        self.was_ready = True
        self._told = ""
        lane = pool.open_lane()
        try:
            await conversation.serve(pool, lane)
        except BaseException as error:
            lane.is_connected = False
            timer = asyncio.get_running_loop().call_later(_DOUBT_SECONDS, self._settle, 0)
            self._broken = _BrokenLane(pool, lane, conversation.first_number, error, timer)
            if not isinstance(error, UnavailableError):
                raise
            _LOG.info("the channel to job %s has ended: %s", self.id, error.message)
        else:
            self._has_ended = True
            pool.close_lane(lane, lambda call: None)

    def _settle(self, last_begun: int, failure: Callable[[bool], KeyquorumError] | None = None) -> None:
        """Fail the calls of a broken channel that may have begun, and give the others back to the pool.

        ``failure`` is given if the job has died. Its argument says whether the call was running then."""
        broken, self._broken = self._broken, None
        if broken is None:
            return
        broken.timer.cancel()
        # A lower number comes from another attempt of the job, which knows nothing about these calls.
        is_known = last_begun >= broken.first_number
        oldest = broken.lane.calls[0] if broken.lane.calls else None

        def error_of(call: PendingCall) -> KeyquorumError | None:
            if not is_known or call.number <= last_begun:
                return failure(call.number == last_begun) if failure else self._lost(broken.cause)
            # A call that is too large for the job's memory never begins, and would end one job after the other.
            if failure and call is oldest:
                if call.is_suspected:
                    return failure(True)
                call.is_suspected = True
            return None

        broken.pool.close_lane(broken.lane, error_of)

    def _settle_by(self, result: Result) -> None:
        recorded = result.files.get(LAST_CALL, b"")
        last_begun = NUMBER.unpack(recorded)[0] if len(recorded) == NUMBER.size else 0
        statement = result.statement

        def failure(was_running: bool) -> KeyquorumError:
            when = "during this call" if was_running else "before this call was answered, so it may have run"
            return UnavailableError(
                Reason.JOB_FAILED,
                f"job {self.id} ended {when}: {cause_of(result)}",
                next_step=remedy_for(result),
                details={"job": self.id, "outcome": statement.outcome, "exit_code": str(statement.exit_code)},
            )

        self._settle(last_begun, failure)

    def _lost(self, cause: BaseException) -> KeyquorumError:
        is_known = isinstance(cause, KeyquorumError)
        return UnavailableError(
            cause.reason if isinstance(cause, KeyquorumError) else Reason.UNAVAILABLE,
            f"the channel to job {self.id} ended before this call was answered, so it may or may not have run: "
            + (cause.message if isinstance(cause, KeyquorumError) else "the executor was stopped"),
            next_step=f"Submit it again if it may run twice. `keyquorum job logs {self.id}` shows a crash." * is_known,
            details={"job": self.id},
        )

    async def _reach(self) -> AttestedChannel:
        """Only attempts count that are made while the coordinator says that the job runs."""
        owner = await self._session.unlocked("owner")
        key = owner.recipient_for(suite_of(self._manifest.owner_hpke))
        attempts = _LATER_ATTEMPTS if self.was_ready else _FIRST_ATTEMPTS
        if not self._has_dialled:  # the coordinator waits a moment for the worker, and a free one starts that soon
            self._has_dialled = True
            with suppress(UnavailableError):
                return await self._dialer.open(self.id, self._verify, key)
        while True:
            self._dialer.prepare()
            await self._wait_until_running()
            began = time.monotonic()
            try:
                return await self._dialer.open(self.id, self._verify, key)
            except UnavailableError as error:
                attempts -= 1
                if attempts % _LATER_ATTEMPTS == _LATER_ATTEMPTS - _QUIET_ATTEMPTS:
                    self._tell(error)
                if not attempts:
                    step = "If the coordinators have different addresses, the worker needs `other_coordinators`."
                    error.next_step = error.next_step or step
                    raise
            await asyncio.sleep(began + _ATTEMPT_SECONDS - time.monotonic())

    async def _wait_until_running(self) -> None:
        connection = self._session.connection("owner")
        telling = asyncio.create_task(log_reasons(connection, self.id))
        try:
            while True:
                with connection.waiting(self._manifest.not_after):
                    state = hint(
                        await connection.unary(connection.jobs.Get, GetJobRequest(job_id=self.id), waits=self._tell)
                    ).state
                if not _is_awaited(state):
                    state = await self._next_awaited_state()
                if state == "running":
                    return
                if state in FINAL_STATES:
                    self._has_ended = True
                    raise await self._why_ended()
        finally:
            telling.cancel()

    async def _next_awaited_state(self) -> str:
        """Watch the job's events. Returns an empty string after a while, because a restored coordinator can have fewer
        events than were read before."""
        with suppress(TimeoutError):
            async with asyncio.timeout(_WATCH_SECONDS):
                try:
                    async with aclosing(
                        events_of(self._session.connection("owner"), self.id, self._last_event)
                    ) as events:
                        async for event in events:
                            self._last_event = event.sequence
                            if _is_awaited(event.state):
                                return event.state
                except KeyquorumError:  # the caller's next question reports a lasting error
                    await asyncio.sleep(_ATTEMPT_SECONDS)
        return ""

    def _tell(self, error: KeyquorumError) -> None:
        if error.message != self._told:
            self._told = error.message
            _LOG.warning("calls wait for job %s: %s", self.id, error.message)

    async def _why_ended(self) -> KeyquorumError:
        try:
            async with self._client.result(self.id) as result:
                self._settle_by(result)
                return StateError(
                    Reason.STATE, f"job {self.id} has ended: {cause_of(result)}", details={"job": self.id}
                )
        except JobFailedError as error:
            self._settle_by(error.result)
            explain(error)
            error.add_note(printable(last_text(error.result.log, 4096)))
            return error
        except KeyquorumError as error:
            return error

    async def _verify(self, proof: bytes) -> Proven:
        session = self._session
        connection = session.connection("owner")
        outcome = outcome_from_bytes(proof)
        manifest, payload = own_manifest(outcome.manifest, self._manifest.owner_identity, self.id)
        binding = JobBinding(self.id, subject(payload), manifest.key_id, manifest.epoch)
        # The coordinator could hide all later rosters, and make proofs with the stolen keys of this one.
        await session.keep_up(manifest.key_id)
        worker = await session.verified(connection, manifest, partial(verify_worker, outcome, manifest, binding))
        record = await session.certified(connection, manifest.key_id, manifest.epoch)
        return Proven(manifest, worker, record.policy.lease_seconds)

    async def check_gpu_usage(self) -> None:
        """Fetch the result of a job with GPUs that has left by itself. That warns if it has never used them."""
        if self._manifest.resources.gpus and self._has_ended and not self._state.had_fatal_cuda_error:
            with suppress(KeyquorumError, TimeoutError, RuntimeError):  # an exiting Python starts no thread
                async with asyncio.timeout(_RESULT_SECONDS), self._client.result(self.id):
                    pass

    async def close(self) -> None:
        """Close the connection, and free the job's worker. A failure is only logged."""
        await self._dialer.close()
        if self._has_ended:
            return
        try:
            async with asyncio.timeout(_CANCEL_SECONDS):
                await self._client.cancel(self.id, why="its executor no longer needs it")
        except StateError:  # it has ended meanwhile
            pass
        except (KeyquorumError, TimeoutError, RuntimeError):  # an exiting Python starts no thread
            _LOG.warning("warning: job %s may not be cancelled. It ends by itself when it is idle", self.id)


def _is_awaited(state: str) -> bool:
    return state == "running" or state in FINAL_STATES
