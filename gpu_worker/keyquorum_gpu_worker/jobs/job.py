"""Runs one job: verify, attest, combine the key, decrypt, run, encrypt the results and sign a statement.

Security depends on the order of these steps. The worker asks for the key only after it has verified the owner's
documents, and after it has shown that it can confine a job. The job starts only after every file matches the manifest.
Only ciphertext and a signed statement leave the worker. The evidence binds the key that signs the statement. When
:func:`run_one` ends for any reason, it removes the plaintext and the keys.

The worker holds the job's key under a lease (``lease.py``), which a background task renews. When the lease ends, the
worker kills the job's processes and removes the plaintext and the keys. Only then does it tell the coordinator.

Before the worker has the job's key, it can only report an error (``CompleteRequest.error``). Afterwards, every job ends
with a signed statement and a log, which may be empty, unless this machine cannot even start the job.

When the job has ended, its result, its log and its last checkpoint are encrypted, and then plaintext, key and lease are
no longer needed. Only ciphertext waits if the coordinator can't take it. It is delivered later, until the job's time
window ends.
"""

from __future__ import annotations

import asyncio
import hmac
import time
from collections.abc import Callable
from contextlib import ExitStack

from keyquorum_core.crypto.hpke import suite_of
from keyquorum_core.derivation import Combination, DerivedKey
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, StateError
from keyquorum_core.job.manifest import ArtifactDigest
from keyquorum_core.job.ranks import kind_of
from keyquorum_core.operators.roster import Roster, require_in_date
from keyquorum_gpu_worker.cluster.documents import JobDocuments, open_documents
from keyquorum_gpu_worker.cluster.heartbeat import Heartbeat
from keyquorum_gpu_worker.cluster.key_release import may_get_quorum, obtain_key
from keyquorum_gpu_worker.cluster.telemetry import TelemetrySender
from keyquorum_gpu_worker.cluster.transfer import CHUNK_BYTES, patient, upload
from keyquorum_gpu_worker.data.data_sets import JobData
from keyquorum_gpu_worker.data.outputs import SealedOutput, upload_output
from keyquorum_gpu_worker.jobs.attempt.channel import JobChannel
from keyquorum_gpu_worker.jobs.attempt.checkpoints import LastCheckpoint, not_saved
from keyquorum_gpu_worker.jobs.attempt.context import JobLostError, Surroundings
from keyquorum_gpu_worker.jobs.attempt.execution import Execution, head_start_for
from keyquorum_gpu_worker.jobs.attempt.live_artifacts import Interim
from keyquorum_gpu_worker.jobs.attempt.ranks.execution import RankExecution
from keyquorum_gpu_worker.jobs.attempt.ranks.live_artifacts import RankInterim
from keyquorum_gpu_worker.jobs.attempt.ranks.meeting import Meeting
from keyquorum_gpu_worker.jobs.outcome import LAPSED, NOT_RUN, JobEnd, JobOutcome
from keyquorum_gpu_worker.jobs.plaintext import EncryptedArtifact
from keyquorum_gpu_worker.jobs.time_spent import TimeSpent
from keyquorum_gpu_worker.keys import JobKeys
from keyquorum_gpu_worker.lease import JobLease, QuorumLease, Stop, keep, with_lasting_cause
from keyquorum_gpu_worker.machine.gpus import take_gpus
from keyquorum_gpu_worker.sandbox.early_start import HeadStart
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.errors import to_status
from keyquorum_runtime.rpc.retry import Backoff, insist
from keyquorum_runtime.rpc.unverified import UnverifiedValue, hint, ignored, shown, to_verify

__all__ = ["JobLostError", "Surroundings", "run_one"]

_RELEASE_REPEATS = 2
_RUN_SECONDS = 300.0
"""For so long, a job that spends a run of a grant waits for absent custodians."""
_LONGEST_PAUSE = 15.0
_STORING_SECONDS = 120.0
_FRESH_SECONDS = 1.0
"""For so long, the window statements that came with the job are as good as new ones."""
_TOLD = frozenset({"seconds", "renewals", "reason"})
"""The values of a lease renewal that telemetry contains."""
_NOT_ON_RECORD = frozenset({Reason.STATE, Reason.SIGNATURE, Reason.SIGNATURE_MISSING, Reason.SIGNATURE_EXTRA})
"""Reasons with which the coordinator refuses a statement if it has not recorded this worker's release."""


async def run_one(surroundings: Surroundings, job: UnverifiedValue[pb.Job]) -> JobEnd:
    """Run one claimed job and report its end to the coordinator. If this is cancelled, it first removes all of the job.

    Raises :class:`JobLostError` if the job was cancelled or given to another worker, and :class:`KeyquorumError` if the
    report fails. If the job fails or its lease ends, this returns normally, and the result says so.
    """
    started = time.monotonic()
    link, job_id = surroundings.link, hint(job).job_id
    telemetry = TelemetrySender(
        link, job_id, clock=surroundings.clock, every=surroundings.telemetry_seconds, said=surroundings.said
    )
    over = await _work(surroundings, job, telemetry)
    if isinstance(over, JobEnd):
        return over
    # Processes, plaintext and keys are gone by now.
    surroundings.said("the lease has expired: the job was stopped, its key and plaintext were removed", over.as_dict())
    await telemetry.drain(surroundings.telling_seconds)
    try:
        async with asyncio.timeout(surroundings.telling_seconds):
            ignored(
                await link.unary(
                    link.workers.Complete, pb.CompleteRequest(job_id=job_id, error=to_status(over), seat=hint(job).seat)
                )
            )
    except (KeyquorumError, TimeoutError) as error:
        surroundings.said("could not tell the coordinator that the lease has expired", {"why": str(error)})
    return JobEnd(job_id, LAPSED, str(over), NOT_RUN, seconds=time.monotonic() - started)


async def _work(
    surroundings: Surroundings, job: UnverifiedValue[pb.Job], telemetry: TelemetrySender
) -> JobEnd | KeyquorumError:
    """Run the job. Returns its end, or the reason why its lease ended. All of the job's data is removed afterwards."""
    losing: asyncio.Future[KeyquorumError] = asyncio.get_running_loop().create_future()
    stop = Stop()

    def lose(why: KeyquorumError) -> None:
        stop.set()
        if not losing.done():
            losing.set_result(why)

    def lost(why: str) -> None:
        lose(JobLostError(Reason.STATE, why, details={"job": shown(job).job_id}))

    work = asyncio.create_task(_Work(surroundings, job, stop, lost, lose, telemetry).run())
    telling = asyncio.create_task(telemetry.run())
    try:
        await asyncio.wait((work, losing), return_when=asyncio.FIRST_COMPLETED)
        if work.done() and work.exception() is None:
            return work.result()
        if stop.lease is not None and stop.lease.over:
            assert stop.lease.why is not None  # noqa: S101 - over, so there is a reason
            return stop.lease.why
        if work.done():
            return work.result()
        raise losing.result()
    finally:
        stop.set()
        work.cancel()
        telling.cancel()
        await asyncio.wait([work, telling])
        losing.cancel()
        lapsed = stop.lease is not None and stop.lease.over
        # This encrypts the last records and then discards the job's last key.
        telemetry.close(
            "wiped",
            {"why": str(stop.lease.why)[:200] if stop.lease is not None and lapsed else "the job was taken away"},
            reason=str(Reason.LEASE) if lapsed else "",
        )


class _Work:
    def __init__(
        self,
        surroundings: Surroundings,
        job: UnverifiedValue[pb.Job],
        stop: Stop,
        lost: Callable[[str], None],
        lose: Callable[[KeyquorumError], None],
        telemetry: TelemetrySender,
    ) -> None:
        self._telemetry = telemetry
        self._with = surroundings
        self._job = job
        self._job_id = hint(job).job_id  # open_documents compares it with the manifest
        self._seat = hint(job).seat
        self._small_bytes = 0 if self._seat else min(hint(job).small_bytes, CHUNK_BYTES)
        self._windows = () if self._seat or surroundings.beside_others else tuple(to_verify(job).window_statements)
        self._meeting: Meeting | None = None
        self._head_start: HeadStart | None = None
        self._last_checkpoint: LastCheckpoint | None = None
        self._data_sets: list[SealedOutput] = []
        self._renew_now = asyncio.Event()
        self._stop = stop
        self._lost = lost
        self._lose = lose
        self._data = JobData(surroundings)
        self._started = time.monotonic()
        self._time_spent = TimeSpent()

    async def run(self) -> JobEnd:
        """Run the whole job. However this ends, it removes the folder and ends the processes."""
        try:
            return await self._run()
        finally:
            if self._head_start is not None:
                self._head_start.close()
            if self._meeting is not None:
                await self._meeting.close()

    async def _run(self) -> JobEnd:
        around = self._with
        gather = around.gather_seconds if self._small_bytes else 0.0
        beat = Heartbeat(
            around.link,
            self._job_id,
            self._lost,
            self._stop.ask,
            every=around.heartbeat_seconds,
            seat=self._seat,
            gather=gather,
        )
        async with beat:
            try:
                documents, keys = await asyncio.to_thread(self._accept)
                roster = around.roster
                if documents.manifest.options.nodes > 1:
                    self._meeting = Meeting(around, self._job, documents, self._stop)
                    await self._meeting.open(keys)
                    # The coordinator can keep a rank waiting until its roster is replaced or has ended.
                    roster = await self._with.newest_roster()
                self._head_start = head_start_for(around, documents.manifest)
                with self._time_spent.on("attestation"):
                    combination, grant = await self._obtain_first_key(documents, keys, roster)
            except JobLostError:
                raise
            except KeyquorumError as error:
                return await self._give_up(error)
            end = JobOutcome(self._job_id, keys, int(around.clock()), self._meeting.ranks if self._meeting else ())
            self._telemetry.begin(keys.identity, combination.key.purpose_key("telemetry"))
            self._telemetry.note(
                "key-released", {"custodians": len(combination.used), "lease_seconds": grant.terms.seconds}
            )
            used, blamed = combination.used, combination.blamed
            for name in blamed:
                self._telemetry.note("wrong-answer", {"custodian": name})
            with ExitStack() as files:
                try:
                    sealed = await self._make(documents, keys, combination.key, grant, end, beat, files)
                    del combination  # only ciphertext is left
                    await self._deliver_checkpoint(documents, beat)
                    await self._deliver_data_sets(documents, end, beat)
                    await self._deliver(documents, keys, end, beat, sealed)
                except JobLostError:
                    raise
                except KeyquorumError as error:
                    if end.statement:
                        raise
                    # Owners refuse a statement without a log, so the worker can only report the error.
                    return await self._give_up(error)
            return JobEnd(
                self._job_id,
                end.outcome,
                end.reason,
                end.exit_code,
                used,
                blamed,
                end.layers,
                time.monotonic() - self._started,
            )

    def _accept(self) -> tuple[JobDocuments, JobKeys]:
        """Verify the job, check that it can run here, and make its keys. This blocks."""
        around = self._with
        documents = open_documents(self._job, around.roster, int(around.clock()))
        take_gpus(around.machine.gpus, documents.manifest.resources)
        around.provider.require(documents.manifest)
        return documents, JobKeys.generate(suite_of(documents.manifest.owner_hpke))

    async def _make(
        self,
        documents: JobDocuments,
        keys: JobKeys,
        key: DerivedKey,
        grant: QuorumLease,
        end: JobOutcome,
        beat: Heartbeat,
        files: ExitStack,
    ) -> dict[str, EncryptedArtifact]:
        """Run the job while the lease is renewed. Returns its encrypted artifacts; ``files`` closes them. Afterwards,
        there is no plaintext any more."""
        lease = self._stop.lease = JobLease(grant, self._with.lease_clock)
        channel = None
        if documents.manifest.options.has_channel and self._meeting is None:
            channel = JobChannel(self._with, documents, keys, lease, self._renew_now)
        tasks = [asyncio.create_task(self._keep(lease, documents, keys, key, channel))]
        if channel is not None:
            tasks.append(asyncio.create_task(channel.run()))
        try:
            signer = keys.identity.public.fingerprint
            live = self._with, self._job, documents, signer, beat, self._telemetry
            work = self._with, documents, key, end, beat, self._stop, self._telemetry
            if (meeting := self._meeting) is None:
                execution = Execution(*work, Interim(*live), self._data, self._head_start, channel)
            else:
                tasks.append(asyncio.create_task(self._attend(meeting, lease)))
                execution = RankExecution(meeting, *work, RankInterim(*live, meeting), self._data)
            sealed = await execution.run(files, self._time_spent)
            self._last_checkpoint = execution.last_checkpoint
            self._data_sets = execution.data_sets
            self._time_spent.note_stalls(self._data.stalled_seconds)
            # A program could choose its running time to the millisecond, and so tell its owner what a grant withholds.
            times = {} if self._data.restricted else self._time_spent.milliseconds()
            self._telemetry.close("ended", {"outcome": end.outcome, "exit_code": end.exit_code, **times})
        finally:
            end.forget()
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
            # The coordinator can keep a result or an error waiting, and nobody renews the lease from now on.
            self._data.forget()
            lasted = not lease.over
            if self._meeting is not None:
                await self._meeting.close()
        if lasted:
            self._stop.lease = None
        return sealed

    async def _attend(self, meeting: Meeting, lease: JobLease) -> None:
        self._lose(await meeting.attend(lease, self._data.inputs))

    async def _keep(
        self, lease: JobLease, documents: JobDocuments, keys: JobKeys, key: DerivedKey, channel: JobChannel | None
    ) -> None:
        """Renew the lease until it ends, then stop the job."""
        around = self._with

        async def renew() -> QuorumLease:
            roster = await self._with.newest_roster()
            try:
                again, grant = await self._obtain_key(documents, keys, roster)
            except KeyquorumError as error:
                raise with_lasting_cause(error, documents.rules.quorum) from None
            if not hmac.compare_digest(
                again.key.key_check, key.key_check
            ):  # the opening's key check already ensures this
                raise RefusedError(Reason.BLAME, "the custodians' shares for the renewal give a different key")
            if channel is not None:
                channel.roster = roster
                channel.end.leased()
            return grant

        def said(event: str, values: dict[str, object]) -> None:
            around.said(event, values)
            shown = {name: v for name, v in values.items() if name in _TOLD and isinstance(v, str | int)}
            self._telemetry.note("lease-renewed" if "renewals" in values else "lease-not-renewed", shown)

        self._lose(await keep(lease, renew, said, clock=around.lease_clock, soon=self._renew_now))

    async def _obtain_first_key(
        self, documents: JobDocuments, keys: JobKeys, roster: Roster
    ) -> tuple[Combination, QuorumLease]:
        """A run belongs to ``keys``. A liar could have it entered, and then give no share while another is away."""
        backoff = Backoff.within(_RUN_SECONDS, first=0.5, longest=_LONGEST_PAUSE)
        while True:
            try:
                return await self._obtain_key(documents, keys, roster)
            except KeyquorumError as error:
                if not self._data.spends_run or not may_get_quorum(error, documents.rules.quorum):
                    raise
                if self._stop.is_set():
                    raise
                self._with.said("waiting for custodians, to keep the grant's run", error.as_dict())
                if not await backoff.wait() or self._stop.is_set():
                    raise
                self._data = JobData(self._with)  # parts and limits must be those of the release that succeeds
            roster = await self._with.newest_roster()

    async def _obtain_key(
        self, documents: JobDocuments, keys: JobKeys, roster: Roster
    ) -> tuple[Combination, QuorumLease]:
        around, parts = self._with, await self._data.parts(documents)
        self._data.require_sandbox()
        windows, self._windows = self._windows if time.monotonic() - self._started < _FRESH_SECONDS else (), ()
        obtained = await obtain_key(
            around.link,
            documents,
            roster,
            keys,
            around.sources,
            clock=around.clock,
            lease_clock=around.lease_clock,
            patience=around.release_patience,
            parts=parts,
            windows=windows,
            ranks=self._meeting.ranks if self._meeting else (),
            must_agree=self._meeting is not None and self._meeting.needs_keys,
            attempt_keys=self._meeting.take_keys if self._meeting else lambda keys: None,
            said=around.said,
        )
        # The coordinator could delay the release until the roster has ended, and answer with its stolen keys.
        require_in_date(roster, max(int(around.clock()), roster.issued_at))
        if parts is not None:
            self._data.same_keys.require(parts)
        return obtained

    async def _deliver_checkpoint(self, documents: JobDocuments, beat: Heartbeat) -> None:
        """Upload the last checkpoint of a job that did not complete. A refusal must not cost the job its log."""
        if self._last_checkpoint is None:
            return
        kind, data = self._last_checkpoint.kind, self._last_checkpoint.artifact
        await asyncio.sleep(self._last_checkpoint.not_before - time.monotonic())
        try:
            await upload(
                self._with.link,
                documents.job_id,
                kind,
                data.file,
                data.size,
                data.sha256,
                until=documents.manifest.not_after,
                waits=self._with.waits(beat, "uploading"),
                seat=self._seat,
            )
        except KeyquorumError as error:
            await beat.announce("uploading", not_saved(error))
        else:
            await beat.announce("uploading", "last checkpoint saved")

    async def _deliver_data_sets(self, documents: JobDocuments, end: JobOutcome, beat: Heartbeat) -> None:
        """Upload the job's outputs. The statement names all of them, or none."""
        until, waits = documents.manifest.not_after, self._with.waits(beat, "uploading")
        try:
            for output in self._data_sets:
                await upload_output(self._with.link, documents.job_id, output, until=until, waits=waits)
        except KeyquorumError as error:
            end.refuse(error)
        else:
            end.outputs = {output.header.description.name: output.header.sha256 for output in self._data_sets}

    async def _deliver(
        self,
        documents: JobDocuments,
        keys: JobKeys,
        end: JobOutcome,
        beat: Heartbeat,
        sealed: dict[str, EncryptedArtifact],
    ) -> None:
        """Upload the artifacts and send the signed statement. This waits as long as the job's time window lasts."""
        around, until = self._with, documents.manifest.not_after
        waits = around.waits(beat, "uploading")
        if all(each.size <= self._small_bytes for each in sealed.values()):
            try:
                await self._deliver_at_once(end, beat, sealed, until)
            except (RefusedError, StateError) as error:  # each of the steps below knows what to do about its refusal
                around.said("the result is delivered step by step", error.as_dict())
                end.statement, end.artifacts = b"", {}
            else:
                return
        for kind, data in sealed.items():
            try:
                name = kind_of(kind, self._meeting.rank if self._meeting else 0)
                await upload(
                    around.link,
                    documents.job_id,
                    name,
                    data.file,
                    data.size,
                    data.sha256,
                    until=until,
                    waits=waits,
                    seat=self._seat,
                )
            except KeyquorumError as error:
                if kind == "log":
                    raise
                end.refuse(error)
            else:
                end.artifacts[kind] = ArtifactDigest(data.sha256.hex(), data.size)
        end.sign(int(around.clock()))
        await self._telemetry.drain(around.telling_seconds)
        await insist(lambda: self._complete(documents, keys, end), patient(until), waits)

    async def _deliver_at_once(
        self, end: JobOutcome, beat: Heartbeat, sealed: dict[str, EncryptedArtifact], until: int
    ) -> None:
        """Send small artifacts, the last telemetry and the statement in one call."""
        around, link = self._with, self._with.link
        request = pb.CompleteRequest(job_id=self._job_id)
        for kind, data in sealed.items():
            data.file.seek(0)
            request.artifacts[kind] = data.file.read(data.size)
            end.artifacts[kind] = ArtifactDigest(data.sha256.hex(), data.size)
        end.sign(int(around.clock()))
        request.statement = end.statement
        if len(self._telemetry.waiting) == 1:
            request.telemetry.CopyFrom(self._telemetry.waiting[0])
        else:
            await self._telemetry.drain(around.telling_seconds)

        async def send() -> None:
            async with beat.ending() as passed:
                request.passed[:] = passed
                ignored(await link.once(link.workers.Complete, request, timeout=_STORING_SECONDS))

        await insist(send, patient(until), around.waits(beat, "uploading"))

    async def _complete(self, documents: JobDocuments, keys: JobKeys, end: JobOutcome) -> None:
        """Send the statement to the coordinator.

        If the coordinator was killed after it forwarded the shares, but before it recorded the release, it has no
        record of this worker's release. It then refuses the statement, because the owner could not verify it. The
        worker repeats the release for the same keys with a new challenge, because the old one has expired. Only then
        does the coordinator take the telemetry.
        """
        link = self._with.link
        request = pb.CompleteRequest(job_id=self._job_id, statement=end.statement, seat=self._seat)
        for _ in range(_RELEASE_REPEATS):
            try:
                ignored(await link.unary(link.workers.Complete, request))
            except KeyquorumError as error:
                if error.details.get("sign_as") == "cancelled":
                    end.outcome, end.reason = "cancelled", "the job was cancelled when its program had already ended"
                    end.outputs = {}
                    if self._data.restricted:  # only completed jobs deliver
                        end.artifacts.pop("result", None)
                    end.sign(int(self._with.clock()))
                    request.statement = end.statement
                    continue
                if error.reason not in _NOT_ON_RECORD:
                    raise
                self._with.said(
                    "the coordinator has no record of the release; asking for the key again", error.as_dict()
                )
                await self._obtain_key(documents, keys, await self._with.newest_roster())
                await self._telemetry.drain(self._with.telling_seconds)
            else:
                return
        ignored(await link.unary(link.workers.Complete, request))

    async def _give_up(self, error: KeyquorumError) -> JobEnd:
        """Report an error instead of a statement: owners accept no statement without a key or an uploaded log."""
        link = self._with.link
        ignored(
            await link.unary(
                link.workers.Complete, pb.CompleteRequest(job_id=self._job_id, error=to_status(error), seat=self._seat)
            )
        )
        return JobEnd(self._job_id, "refused", str(error), NOT_RUN, seconds=time.monotonic() - self._started)
