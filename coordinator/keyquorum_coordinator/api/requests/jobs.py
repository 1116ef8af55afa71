"""Carries out what owners ask about their jobs and keys. :mod:`.access` says what they may ask."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Sequence
from contextlib import aclosing
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from sqlalchemy.orm import Session

from keyquorum_coordinator.admin.ceremonies.manager import CeremonyManager
from keyquorum_coordinator.admin.keys.epochs import is_retired
from keyquorum_coordinator.admin.keys.quorums import CertifiedEpochs, Handed
from keyquorum_coordinator.admin.revocations import RevocationsInForce
from keyquorum_coordinator.api.access import (
    OUTPUT,
    ArtifactAccess,
    require_may_name_outputs,
    require_no_posing,
    require_own_job,
    require_owned,
    require_within_limits,
)
from keyquorum_coordinator.custodians.advice import decisive_refusal, require_possible
from keyquorum_coordinator.custodians.fanout import Arrival, Fanout
from keyquorum_coordinator.jobs.admission import (
    AdmittedRequest,
    EpochLookup,
    admit,
    admit_key_request,
    check_key_commitment,
    facts_of,
)
from keyquorum_coordinator.jobs.dispatching.dispatch import Dispatcher
from keyquorum_coordinator.jobs.dispatching.quarantine import WorkerQuarantine
from keyquorum_coordinator.jobs.dispatching.queue import check_priority
from keyquorum_coordinator.jobs.policy import CoordinatorPolicy
from keyquorum_coordinator.jobs.ranks import Ranks
from keyquorum_coordinator.jobs.releasing.denials import Denials
from keyquorum_coordinator.jobs.releasing.releases import ProvenLeaf, ReleaseRecord, ReleaseRunner, load_release
from keyquorum_coordinator.jobs.releasing.turns import ReleaseTurns
from keyquorum_coordinator.jobs.retention import Retention
from keyquorum_coordinator.jobs.stored import idempotency
from keyquorum_coordinator.jobs.stored.artifacts import ArtifactStore
from keyquorum_coordinator.jobs.stored.inline_artifacts import Places, places_of, read_small, states_of, store_with
from keyquorum_coordinator.jobs.stored.live_artifacts import LogPiece, checkpoints_of, pieces_after
from keyquorum_coordinator.jobs.stored.records import StoredJob, StoredJobEvent
from keyquorum_coordinator.jobs.stored.states import FINAL, JobState
from keyquorum_coordinator.jobs.stored.store import MAX_EVENTS_PER_READ, Also, JobStore, all_of, load_job
from keyquorum_coordinator.jobs.stored.uncommitted import upload_awaited
from keyquorum_coordinator.jobs.stored.uploads import ArtifactState
from keyquorum_coordinator.jobs.telemetry import StoredBatch, TelemetryStore
from keyquorum_coordinator.ledger.changes import ChangeRecorder
from keyquorum_coordinator.ledger.outbox import Outbox, request_id
from keyquorum_coordinator.sharing.held_results import decisions_for
from keyquorum_coordinator.software.store import SoftwareStore
from keyquorum_coordinator.storage.index import durable_objects
from keyquorum_coordinator.storage.index.records import RecordWriter
from keyquorum_coordinator.storage.plain_sql import SqlTransaction, within
from keyquorum_core.datasets import deletion
from keyquorum_core.entries.types import JobSubmitted
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError, StateError, UnavailableError
from keyquorum_core.job.job_name import SEALED_SIZE
from keyquorum_core.job.manifest import CACHED, Manifest, peek_manifest
from keyquorum_core.policy.engine import CedarDecision
from keyquorum_core.policy.facts import JobFacts
from keyquorum_core.release.key_request import peek_request
from keyquorum_runtime.rpc.errors import from_status
from keyquorum_runtime.rpc.guard import AuthenticatedPeer

POLL = 5.0  # seconds; another coordinator on the same database can't wake the callers that wait here
_END_SECONDS = 2.0
_MOST_ENDS = 32  # calls that wait so; they count for the limit of all owners' calls

_Outcome = tuple[StoredJob, ReleaseRecord | None, bytes, list[tuple[ReleaseRecord, bytes]]]
_Decide = Callable[[JobFacts], CedarDecision]
type _Admission[Admitted] = Callable[[bytes, str, int, EpochLookup, _Decide], Admitted]


@dataclass(frozen=True, slots=True)
class Submission:
    """What an owner hands in. With ``only_if_active``, a retired epoch takes no new job."""

    manifest: bytes
    priority: int = 0
    sealed_name: bytes = b""
    only_if_active: bool = False
    idempotency_tag: bytes = b""
    idempotency_mac: bytes = b""


class JobRequests:
    """The requests of owners about jobs and keys, and the parts that other services need for theirs.

    ``stopping`` is set when the coordinator shuts down. Callers that wait then get an error and can ask again."""

    def __init__(
        self,
        *,
        jobs: JobStore,
        artifacts: ArtifactStore,
        software: SoftwareStore,
        records: RecordWriter,
        releases: ReleaseRunner,
        retention: Retention,
        ceremonies: CeremonyManager,
        certified: CertifiedEpochs,
        epochs: EpochLookup,
        fanout: Fanout,
        outbox: Outbox,
        changes: ChangeRecorder,
        denials: Denials,
        quarantine: WorkerQuarantine,
        telemetry: TelemetryStore,
        revocations: RevocationsInForce,
        policy: CoordinatorPolicy,
        roster_envelope: bytes,
        max_artifact_mib: int,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self.jobs = jobs
        self.artifacts = artifacts
        self.software = software
        self.records = records
        self.releases = releases
        self.retention = retention
        self.ceremonies = ceremonies
        self.certified = certified
        self._epochs = epochs
        self.fanout = fanout
        self.outbox = outbox
        self.changes = changes
        self.denials = denials
        self.quarantine = quarantine
        self.telemetry = telemetry
        self.revocations = revocations
        self.policy = policy
        self.roster_envelope = roster_envelope
        self.stopping = asyncio.Event()
        self.dispatcher = Dispatcher(jobs, fanout.quorum, self.stopping, clock=clock)
        self.turns = ReleaseTurns()
        self.ranks = Ranks(jobs, releases, clock)
        self.access = ArtifactAccess(jobs, max_artifact_mib)
        self.clock = clock
        self._awaited_ends = 0

    async def submit(self, peer: AuthenticatedPeer, given: Submission) -> StoredJob:
        """Admit a job. Its ledger leaf is written before the owner gets the answer; a refusal is recorded there too."""
        job, add_entry = await self._store_new(peer, given)
        await add_entry()
        return job

    def submit_and_open(
        self, peer: AuthenticatedPeer, given: Submission, key_request: bytes = b""
    ) -> AsyncGenerator[tuple[ProvenLeaf, Arrival]]:
        """:meth:`submit`, then :meth:`open`. Their two leaves share one write of the ledger."""
        return self.turns.in_turn(peer.name, self._submit_and_open(peer, given, key_request))

    async def _submit_and_open(
        self, peer: AuthenticatedPeer, given: Submission, key_request: bytes
    ) -> AsyncGenerator[tuple[ProvenLeaf, Arrival]]:
        job, add_entry = await self._store_new(peer, given)
        async with aclosing(self._open(peer, require_owned(peer, job), key_request, add_entry)) as answers:
            async for each in answers:
                yield each

    async def _store_new(
        self, peer: AuthenticatedPeer, given: Submission
    ) -> tuple[StoredJob, Callable[[], Awaitable[None]]]:
        """The admitted job, and the function that moves its leaf from the outbox to the ledger."""
        manifest, priority, sealed_name = given.manifest, given.priority, given.sealed_name
        check_priority(priority)
        if len(sealed_name) not in (0, SEALED_SIZE):
            raise MalformedError(
                Reason.MALFORMED, "bad size of the job's name", expected=SEALED_SIZE, actual=len(sealed_name)
            )
        idempotency.check_sizes(given.idempotency_tag, given.idempotency_mac)
        is_new = False

        def stands(session: Session) -> None:
            nonlocal is_new
            self.revocations.require_asker(session, owner=new.owner_fingerprint, leaf=new.leaf)
            if given.only_if_active and is_retired(within(session), new.key_id, new.epoch):
                raise StateError(Reason.KEY_STATE, f"epoch {new.epoch} of key {new.key_id} is retired")
            is_new = True

        try:
            new = replace(await self._admit(peer, manifest, admit), priority=priority, sealed_name=sealed_name)
            new = replace(new, idempotency_tag=given.idempotency_tag, idempotency_mac=given.idempotency_mac)
            await self.retention.refuse_deleted(new.job_id)
            await self.require_releasable(manifest)
            job = await self.jobs.submit(new, stands)
        except RefusedError as error:
            await self.denials.of_submission(manifest, peer.name, error)
            raise
        name = request_id(JobSubmitted.TYPE, job.job_id)
        if is_new:
            self.outbox.tidy_soon()  # also if the caller does not get as far as the ledger
            return job, partial(self.outbox.append, name, new.leaf.to_bytes())
        await self.outbox.settle(name)
        return job, partial(asyncio.sleep, 0)

    async def require_releasable(self, envelope: bytes) -> None:
        """Raise the reason why no worker could get the key and the data of this verified manifest."""
        manifest = (
            peek_manifest(envelope) if len(envelope) <= CACHED else await asyncio.to_thread(peek_manifest, envelope)
        )
        await self._require_releasable(manifest, envelope)

    async def _require_releasable(self, manifest: Manifest, envelope: bytes) -> None:
        headers = [each.header for each in await self.releases.grants.inputs(manifest)]
        # The custodians' policies judge all other jobs a moment later, when the owner asks for the key.
        if headers or manifest.options.sealed_key or manifest.options.worker_images:
            quorum = await self.releases.rule(manifest.key_id, manifest.epoch)
            await require_possible(self.fanout, quorum, envelope, headers)

    def derive(
        self, peer: AuthenticatedPeer, request: bytes, header: bytes = b"", grant: bytes = b"", *, checked: bool = False
    ) -> AsyncGenerator[tuple[ProvenLeaf, Arrival]]:
        """The key that a key request asks for, as :meth:`ReleaseRunner.of_key`. The ledger first gets the policy
        decision. ``checked``: the caller can check the key, so it needs only a quorum's answers."""
        return self.turns.in_turn(peer.name, self._derive(peer, request, header, grant, checked=checked))

    async def _derive(
        self, peer: AuthenticatedPeer, request: bytes, header: bytes, grant: bytes, *, checked: bool
    ) -> AsyncGenerator[tuple[ProvenLeaf, Arrival]]:
        def admit_standing(*arguments: Any) -> AdmittedRequest:
            found = admit_key_request(*arguments)
            self.revocations.check_asker_now(found.request.owner_identity.fingerprint, found.leaf)
            return found

        try:
            admitted = await self._admit(peer, request, admit_standing)
        except RefusedError as error:
            await self.denials.of_submission(request, peer.name, error)
            raise
        decision = partial(self.outbox.append, request_id(JobSubmitted.TYPE, admitted.job_id), admitted.leaf.to_bytes())
        late = partial(self.denials.hear, admitted) if checked else None
        async with aclosing(self.releases.of_key(admitted, decision, header=header, grant=grant, late=late)) as answers:
            async for shown, arrival in answers:
                self.denials.hear(admitted, shown.leaf, arrival)
                yield shown, arrival

    async def _admit[Admitted](self, peer: AuthenticatedPeer, envelope: bytes, how: _Admission[Admitted]) -> Admitted:
        now = int(self.clock())
        decide = self.policy.check_submission
        if peer.delegation is not None:
            claimed = (await asyncio.to_thread(peek_request, envelope)).document
            require_no_posing(peer.delegation, peer, claimed, now)
            require_may_name_outputs(peer.delegation, claimed)
        try:
            return await self.jobs.database.call(how, envelope, peer.name, now, self._epochs, decide)
        except RefusedError as error:
            if error.reason not in (Reason.UNKNOWN_KEY, Reason.EPOCH, Reason.KEY_STATE):
                raise
            # This coordinator's list of keys can be older than the key, or still empty after a start: ask custodians.
            await self._ask_for_keys(error)
            return await self.jobs.database.call(how, envelope, peer.name, now, self._epochs, decide)

    async def _ask_for_keys(self, doubt: RefusedError) -> None:
        """Ask all custodians which keys they hold. Raises ``NO_QUORUM`` if too few answer to confirm ``doubt``."""
        reached = await self.fanout.probe_all()
        if not self.fanout.quorum.is_qualified(reached):
            raise UnavailableError(
                Reason.NO_QUORUM,
                f"can't confirm that {doubt.message}: too few custodians can be reached",
                expected=self.fanout.quorum.words(),
                actual=", ".join(sorted(reached)) or "none",
                next_step="Try again when more custodians can be reached",
            )

    async def owned(self, peer: AuthenticatedPeer, job_id: str) -> StoredJob:
        """The caller's job. Raises ``NOT_FOUND`` for a missing job and for another owner's."""
        return require_owned(peer, await self.jobs.get(job_id))

    async def last_checkpoints(self, job: StoredJob) -> list[ArtifactState]:
        """The checkpoints of a job that has ended without completing, the newest first."""
        if job.state not in FINAL or job.state is JobState.COMPLETED:
            return []
        return await self.jobs.database.read(lambda session: checkpoints_of(session, job.job_id))

    async def with_tag(self, peer: AuthenticatedPeer, tag: bytes) -> list[StoredJob]:
        """The caller's job with this idempotency tag, or none. A committed one outlasts the database."""
        job = await self.jobs.database.read(lambda session: idempotency.holder_of(session, peer.name, tag))
        if job is None:
            return []
        await self.records.save_if_changed(durable_objects.JOB, require_owned(peer, job).job_id)
        return [job]

    async def delete(self, peer: AuthenticatedPeer, job_id: str, order: bytes) -> bool:
        """As :meth:`Retention.delete`. Also raises the errors of :meth:`RevocationsInForce.check_deletion`."""
        try:
            manifest = facts_of(await self.owned(peer, job_id)).manifest
        except StateError:  # the job may be deleted already
            await self.records.save_if_changed(durable_objects.JOB, job_id)
            return False
        require_within_limits(peer, manifest)  # a member could delete results that it may no longer read
        await self.revocations.check_deletion(order, deletion.JOB, job_id, peer, manifest.owner_identity)
        is_deleted = await self.retention.delete(peer.name, job_id)
        await self.records.save(durable_objects.JOB, job_id)
        return is_deleted

    async def cancel(self, peer: AuthenticatedPeer, job_id: str, why: str) -> StoredJob:
        """As :meth:`JobStore.cancel`."""
        await self.owned(peer, job_id)
        return await self.saved(await self.jobs.cancel(job_id, why))

    async def saved(self, job: StoredJob) -> StoredJob:
        """The job, once its state would outlast the database."""
        await self.records.save(durable_objects.JOB, job.job_id)
        return job

    def waits_for(self, jobs: Sequence[StoredJob]) -> dict[str, str]:
        """The reason why each job is waiting. Jobs that run or have ended are left out."""
        out = self.dispatcher.waits_for(jobs)
        for job in jobs:
            if job.state not in FINAL and (trouble := self.artifacts.waits_for(job.job_id)):
                out[job.job_id] = trouble
            elif job.cancelling:
                out[job.job_id] = "its worker, which delivers the log and the output so far"
            elif awaited := upload_awaited(job.state):
                out[job.job_id] = awaited
        return out

    def open(
        self, peer: AuthenticatedPeer, job_id: str, key_request: bytes = b""
    ) -> AsyncGenerator[tuple[ProvenLeaf, Arrival]]:
        """The job's key for its owner, as :meth:`ReleaseRunner.to_owner`."""
        return self.turns.in_turn(peer.name, self._open_owned(peer, job_id, key_request))

    async def _open_owned(
        self, peer: AuthenticatedPeer, job_id: str, key_request: bytes
    ) -> AsyncGenerator[tuple[ProvenLeaf, Arrival]]:
        async with aclosing(self._open(peer, await self.owned(peer, job_id), key_request)) as answers:
            async for each in answers:
                yield each

    async def _open(
        self, peer: AuthenticatedPeer, job: StoredJob, key_request: bytes, *before: Callable[[], Awaitable[None]]
    ) -> AsyncGenerator[tuple[ProvenLeaf, Arrival]]:
        # A delegate could cause releases that the ledger shows under the name of its team or of a colleague.
        require_own_job(peer, job)
        denied: dict[str, KeyquorumError] = {}
        async with aclosing(self.releases.to_owner(job, *before, key_request=key_request)) as answers:
            async for shown, arrival in answers:
                self.denials.hear(job, shown.leaf, arrival)
                if job.state is JobState.SUBMITTED and arrival.answer.HasField("refusal"):
                    await self._end_if_denied(job, denied, arrival)
                yield shown, arrival

    async def _end_if_denied(self, job: StoredJob, denied: dict[str, KeyquorumError], arrival: Arrival) -> None:
        """Add a refusal to ``denied``. The job ends when the policies that deny it leave no quorum."""
        error = from_status(arrival.answer.refusal)
        if error.reason is not Reason.POLICY:
            return
        denied[arrival.custodian] = error
        decisive = decisive_refusal(denied, await self.releases.rule(job.key_id, job.epoch))
        if decisive is not None:
            await self.jobs.refuse(job.job_id, decisive)

    async def commit(self, peer: AuthenticatedPeer, job_id: str, opening: bytes, bundle: bytes = b"") -> StoredJob:
        """Make the job ready. ``bundle`` is a small one that was not uploaded."""
        job = await self.owned(peer, job_id)
        # A job without an opening has an empty one. A delegate could make a colleague's job ready with no signature.
        if opening and job.opening == opening:
            return await self.saved(await self.jobs.commit(job_id, opening))
        small = {"bundle": bundle} if bundle else {}
        check = self.access.write_right(peer, job, "bundle").check if bundle else None
        state = states_of(job_id, small).get("bundle") or await self.artifacts.state(job_id, "bundle")
        await asyncio.to_thread(check_key_commitment, job, opening, state)
        if source := facts_of(job).manifest.options.folder_of:
            await self.artifacts.share(job_id, peer.name, source)
        for kind, source in facts_of(job).manifest.options.apart.items():
            await self.artifacts.reuse(job_id, peer.name, kind, source)
        options = facts_of(job).manifest.options
        blocks = "" if options.folder_of else options.blocks  # an array's first job stays as long as the others run
        if blocks:
            await self.software.keep_for_job(peer.name, blocks, job_id)

        replaced: list[StoredJob] = []

        def take_key(session: Session) -> None:
            if job.idempotency_tag:
                replaced[:] = idempotency.replace_rivals(session, job, int(self.clock()))

        async def change(record: Also) -> StoredJob:
            committed = await self.dispatcher.commit(job, opening, all_of(check, take_key, record), bundle)
            if replaced:
                self.jobs.heard(replaced)
            return committed

        job = await self.saved(await store_with(self.artifacts, job_id, small, change))
        if blocks:
            await self.software.end_claims(peer.name, blocks)
        return job

    async def watch(self, peer: AuthenticatedPeer, job_id: str, after: int) -> AsyncGenerator[StoredJobEvent]:
        """Events after number ``after`` until the job has ended. Raises ``UNAVAILABLE`` when the coordinator stops."""
        while True:
            changed = self.jobs.changes(job_id)
            job, events = await self.jobs.with_events(job_id, after)
            over = require_owned(peer, job).state in FINAL
            for event in events:
                yield event
                after = event.sequence
            if len(events) == MAX_EVENTS_PER_READ:
                continue
            if over:
                return
            await self.wait(changed, POLL)

    async def wait_for_end(self, peer: AuthenticatedPeer, job_id: str) -> None:
        """Wait a moment for the end of the caller's job. For a short job, this costs less than to watch it."""
        if self._awaited_ends >= _MOST_ENDS:
            return
        ended = self.jobs.end_of(job_id)
        self._awaited_ends += 1
        try:
            if (await self.owned(peer, job_id)).state not in FINAL:
                await self.wait(ended, _END_SECONDS)
        finally:
            self._awaited_ends -= 1

    async def outcome(
        self, peer: AuthenticatedPeer, job_id: str, small: Collection[str] = ()
    ) -> tuple[_Outcome, list[bytes], dict[str, bytes]]:
        """The ended job, the release to its worker, the ledger's proof of it, and the same for its other ranks. Also
        the reviewers' decisions, and those artifacts of the kinds in ``small`` that are small.

        The proof is empty until a quorum of witnesses has cosigned a checkpoint that contains the release."""

        def read(database: SqlTransaction) -> tuple[StoredJob, ReleaseRecord | None, list[bytes], Places]:
            job = require_owned(peer, load_job(database, job_id))
            places = places_of(database, job_id, set(small) & set(OUTPUT))
            return job, load_release(database, job_id), decisions_for(database, job_id, peer.name), places

        await self.releases.written(job_id)
        job, record, decisions, places = await self.jobs.database.read_plain(read)
        if job.state not in FINAL:
            raise StateError(
                Reason.STATE,
                f"job {job_id} has not finished",
                expected=" or ".join(FINAL),
                actual=job.state,
                next_step="Watch the job until it has finished",
            )
        # The owner can be faster than the worker's call that saves the result.
        saved = self.records.save_if_changed(durable_objects.JOB, job_id) if job.statement else asyncio.sleep(0)
        proven, artifacts, _ = await asyncio.gather(
            self._proven(job, record), read_small(self.artifacts, places), saved
        )
        return proven, decisions, artifacts

    async def release_of(self, peer: AuthenticatedPeer, job_id: str) -> _Outcome:
        """The first part of :meth:`outcome`, also while the job runs."""
        return await self._proven(await self.owned(peer, job_id), await self.releases.recorded(job_id))

    async def _proven(self, job: StoredJob, record: ReleaseRecord | None) -> _Outcome:
        others = await self.ranks.others(job.job_id) if facts_of(job).manifest.options.nodes > 1 else []
        proven = record is not None and all(proof for _, proof in others)  # callers ask again while this one is empty
        return job, record, await self.releases.proof(record) if record is not None and proven else b"", others

    async def telemetry_of(self, peer: AuthenticatedPeer, job_id: str) -> AsyncGenerator[StoredBatch]:
        """The telemetry of the owner's job that has arrived so far."""
        await self.owned(peer, job_id)
        async with aclosing(self.telemetry.batches(job_id)) as batches:
            async for batch in batches:
                yield batch

    async def read_log(self, peer: AuthenticatedPeer, job_id: str, after: int) -> tuple[list[LogPiece], bool]:
        """The next pieces of the live log, and whether it has ended. If there are none yet, this waits a moment."""
        changed = self.jobs.changes(job_id)
        over = (await self.owned(peer, job_id)).state in FINAL
        pieces = await self.jobs.database.read(lambda session: pieces_after(session, job_id, after))
        if not pieces and not over:
            await self.wait(changed, POLL)
        return pieces, over and not pieces

    async def handed(self, job: StoredJob, *, always: bool) -> Handed | None:
        """The certificate of the job's epoch for a worker. None if the epoch's quorum rule is the roster's, unless
        ``always`` is set."""
        return await self.certified.handed(job.key_id, job.epoch, self.fanout.roster, always=always)

    async def wait(self, changed: asyncio.Event, timeout: float) -> None:
        tasks = [asyncio.create_task(changed.wait()), asyncio.create_task(self.stopping.wait())]
        try:
            await asyncio.wait(tasks, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
        if self.stopping.is_set():
            raise UnavailableError(
                Reason.UNAVAILABLE,
                "the coordinator is stopping",
                next_step="Ask again when it has restarted. Stored data is kept",
            )
