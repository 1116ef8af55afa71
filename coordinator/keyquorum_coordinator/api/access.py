"""Checks what each caller may do with a job, and carries it out.

Owners act on jobs whose manifest names them, workers on the job they hold. A job of another owner gives the same error
as a missing one, so that callers can't find out job ids by trying.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, TypeVar

from sqlalchemy.orm import Session

from keyquorum_coordinator.ceremonies.manager import Ceremonies
from keyquorum_coordinator.custodians.advice import decisive_refusal, require_possible
from keyquorum_coordinator.custodians.fanout import Arrival, Fanout
from keyquorum_coordinator.jobs.admission import (
    AdmittedRequest,
    Epochs,
    admit,
    admit_key_request,
    check_opening,
    check_statement,
    facts_of,
)
from keyquorum_coordinator.jobs.dispatching.dispatch import Dispatcher
from keyquorum_coordinator.jobs.dispatching.gathering import LOOK_SECONDS
from keyquorum_coordinator.jobs.dispatching.matching import Machine, Needs, Room, why_not
from keyquorum_coordinator.jobs.dispatching.quarantine import Verdicts, WorkerQuarantine
from keyquorum_coordinator.jobs.dispatching.queue import check_priority
from keyquorum_coordinator.jobs.policy import CoordinatorPolicy
from keyquorum_coordinator.jobs.ranks import Ranks
from keyquorum_coordinator.jobs.releasing.denials import Denials
from keyquorum_coordinator.jobs.releasing.releases import ProvenLeaf, ReleaseRecord, Releases, load_release
from keyquorum_coordinator.jobs.retention import Retention
from keyquorum_coordinator.jobs.revocations import Withdrawals
from keyquorum_coordinator.jobs.stored.artifacts import ArtifactState, ArtifactStore, WriteRight
from keyquorum_coordinator.jobs.stored.held import decisions_for, note_held
from keyquorum_coordinator.jobs.stored.interim import LogPiece, append_piece, checkpoints_of, pieces_after
from keyquorum_coordinator.jobs.stored.moves import not_held
from keyquorum_coordinator.jobs.stored.records import StoredJob, StoredJobEvent, bare
from keyquorum_coordinator.jobs.stored.small import Places, places_of, read_small, states_of, store_with
from keyquorum_coordinator.jobs.stored.states import FINAL, HELD, JobState
from keyquorum_coordinator.jobs.stored.store import MAX_EVENTS_PER_READ, Also, JobStore, load_job
from keyquorum_coordinator.jobs.telemetry import StoredBatch, TelemetryStore
from keyquorum_coordinator.keys.epochs import is_retired
from keyquorum_coordinator.keys.quorums import CertifiedEpochs, Handed
from keyquorum_coordinator.ledger.changes import Changes
from keyquorum_coordinator.ledger.outbox import Outbox, request_id
from keyquorum_coordinator.storage.index import things
from keyquorum_coordinator.storage.index.records import Records
from keyquorum_coordinator.storage.plain import Statements, within
from keyquorum_core.changes.delegations import Delegation, only_the_teams_key
from keyquorum_core.datasets import deletion
from keyquorum_core.datasets.review import is_held
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError, StateError, UnavailableError
from keyquorum_core.job.attachments import APART_KINDS, SHARED_KIND
from keyquorum_core.job.interim import CHECKPOINT_KINDS
from keyquorum_core.job.job_name import SEALED_SIZE
from keyquorum_core.job.manifest import CACHED, Manifest, peek_manifest
from keyquorum_core.job.ranks import RANK_KINDS
from keyquorum_core.job.statements import ResultStatement
from keyquorum_core.leaves.types import JobSubmitted
from keyquorum_core.policy.engine import Decision
from keyquorum_core.policy.facts import JobFacts
from keyquorum_core.release.answers import next_step
from keyquorum_core.release.key_request import KeyRequest, peek_request
from keyquorum_core.times import moment
from keyquorum_runtime.rpc.errors import from_status
from keyquorum_runtime.rpc.guard import Peer

__all__ = ["Enclosed", "JobRequests", "Submission"]

_MAX_CLAIM_WAIT = 300
_POLL = 5.0  # seconds; another coordinator on the same database can't wake the callers that wait here
_END_SECONDS = 2.0
_MOST_ENDS = 32  # calls that wait so; they count for the limit of all owners' calls
_MIB = 1 << 20
_OUTPUT = ("result", "log")


_Outcome = tuple[StoredJob, ReleaseRecord | None, bytes, list[tuple[ReleaseRecord, bytes]]]
Admitted = TypeVar("Admitted")
_Decide = Callable[[JobFacts], Decision]
_Admission = Callable[[bytes, str, int, Epochs, _Decide], Admitted]


@dataclass(frozen=True, slots=True)
class Submission:
    """What an owner hands in. With ``only_if_active``, a retired epoch takes no new job."""

    manifest: bytes
    priority: int = 0
    sealed_name: bytes = b""
    only_if_active: bool = False


@dataclass(frozen=True, slots=True)
class Enclosed:
    """What a worker sends with its statement: small artifacts by kind, the statement and the content of its last batch
    of telemetry, and the states that it has not reported."""

    artifacts: Mapping[str, bytes] = field(default_factory=dict)
    batch: tuple[bytes, bytes] | None = None
    passed: Sequence[str] = ()


class JobRequests:
    """The requests of owners and workers about jobs and keys.

    ``stopping`` is set when the coordinator shuts down. Callers that wait then get an error and can ask again."""

    def __init__(
        self,
        *,
        jobs: JobStore,
        artifacts: ArtifactStore,
        records: Records,
        releases: Releases,
        retention: Retention,
        ceremonies: Ceremonies,
        certified: CertifiedEpochs,
        epochs: Epochs,
        fanout: Fanout,
        outbox: Outbox,
        changes: Changes,
        denials: Denials,
        quarantine: WorkerQuarantine,
        telemetry: TelemetryStore,
        withdrawals: Withdrawals,
        policy: CoordinatorPolicy,
        roster_envelope: bytes,
        max_artifact_mib: int,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self.jobs = jobs
        self.artifacts = artifacts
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
        self.withdrawals = withdrawals
        self.policy = policy
        self.roster_envelope = roster_envelope
        self.stopping = asyncio.Event()
        self.dispatcher = Dispatcher(jobs, fanout.quorum, self.stopping, clock=clock)
        self.ranks = Ranks(jobs, releases, clock)
        self._max_artifact = max_artifact_mib * _MIB
        self._clock = clock
        self._awaited_ends = 0

    # -- owners -------------------------------------------------------------------------------------------------------

    async def submit(self, peer: Peer, given: Submission) -> StoredJob:
        """Admit a job. Its ledger leaf is written before the owner gets the answer; a refusal is recorded there too."""
        job, enter_leaf = await self._store_new(peer, given)
        await enter_leaf()
        return job

    async def submit_and_open(self, peer: Peer, given: Submission) -> AsyncGenerator[tuple[ProvenLeaf, Arrival]]:
        """:meth:`submit`, then :meth:`open`. Their two leaves share one write of the ledger."""
        job, enter_leaf = await self._store_new(peer, given)
        async with aclosing(self._open(peer, _owned(peer, job), enter_leaf)) as answers:
            async for each in answers:
                yield each

    async def _store_new(self, peer: Peer, given: Submission) -> tuple[StoredJob, Callable[[], Awaitable[None]]]:
        """The admitted job, and the function that moves its leaf from the outbox to the ledger."""
        manifest, priority, sealed_name = given.manifest, given.priority, given.sealed_name
        check_priority(priority)
        if len(sealed_name) not in (0, SEALED_SIZE):
            raise MalformedError(
                Reason.MALFORMED, "bad size of the job's name", expected=SEALED_SIZE, actual=len(sealed_name)
            )
        is_new = False

        def stands(session: Session) -> None:
            nonlocal is_new
            self.withdrawals.require_asker(session, owner=new.owner_fingerprint, leaf=new.leaf)
            if given.only_if_active and is_retired(within(session), new.key_id, new.epoch):
                raise StateError(Reason.KEY_STATE, f"epoch {new.epoch} of key {new.key_id} is retired")
            is_new = True

        try:
            new = replace(await self._admit(peer, manifest, admit), priority=priority, sealed_name=sealed_name)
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
        if manifest.options.nodes > 1 and not self.fanout.roster.cluster_id:
            raise RefusedError(
                Reason.UNSUPPORTED,
                "a job on several machines needs a roster with a cluster id: release 0.2 cannot read its leaves",
                next_step="Ask the operators to upgrade all nodes, and to raise the roster's oldest release",
            )
        headers = [each.header for each in await self.releases.grants.inputs(manifest)]
        # The custodians' policies judge all other jobs a moment later, when the owner asks for the key.
        if headers or manifest.options.sealed_key or manifest.options.worker_images:
            quorum = await self.releases.rule(manifest.key_id, manifest.epoch)
            await require_possible(self.fanout, quorum, envelope, headers)

    async def derive(
        self, peer: Peer, request: bytes, header: bytes = b"", grant: bytes = b"", *, checked: bool = False
    ) -> AsyncGenerator[tuple[ProvenLeaf, Arrival]]:
        """The key that a key request asks for, as :meth:`Releases.of_key`. The ledger first gets the policy
        decision. ``checked``: the caller can check the key, so it needs only a quorum's answers."""

        def admit_standing(*arguments: Any) -> AdmittedRequest:
            found = admit_key_request(*arguments)
            self.withdrawals.check_asker_now(found.request.owner_identity.fingerprint, found.leaf)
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

    async def _admit(self, peer: Peer, envelope: bytes, how: _Admission[Admitted]) -> Admitted:
        now = int(self._clock())
        decide = self.policy.check_submission
        if peer.delegation is not None:
            _require_no_posing(peer.delegation, peer, (await asyncio.to_thread(peek_request, envelope)).document, now)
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

    async def owned(self, peer: Peer, job_id: str) -> StoredJob:
        """The caller's job. Raises ``NOT_FOUND`` for a missing job and for another owner's."""
        return _owned(peer, await self.jobs.get(job_id))

    async def delete(self, peer: Peer, job_id: str, order: bytes) -> bool:
        """As :meth:`Retention.delete`. Also raises the errors of :meth:`Withdrawals.check_deletion`."""
        try:
            manifest = facts_of(await self.owned(peer, job_id)).manifest
        except StateError:  # the job may be deleted already
            await self.records.save_if_changed(things.JOB, job_id)
            return False
        _require_within_limits(peer, manifest)  # a member could delete results that it may no longer read
        await self.withdrawals.check_deletion(order, deletion.JOB, job_id, peer, manifest.owner_identity)
        is_deleted = await self.retention.delete(peer.name, job_id)
        await self.records.save(things.JOB, job_id)
        return is_deleted

    async def cancel(self, peer: Peer, job_id: str, why: str) -> StoredJob:
        """As :meth:`JobStore.cancel`."""
        await self.owned(peer, job_id)
        return await self._saved(await self.jobs.cancel(job_id, why))

    async def _saved(self, job: StoredJob) -> StoredJob:
        """The job, once its state would outlast the database."""
        await self.records.save(things.JOB, job.job_id)
        return job

    def waits_for(self, jobs: Sequence[StoredJob]) -> dict[str, str]:
        """The reason why each job is waiting. Jobs that run or have ended are left out."""
        out = self.dispatcher.waits_for(jobs)
        for job in jobs:
            if job.state not in FINAL and (trouble := self.artifacts.waits_for(job.job_id)):
                out[job.job_id] = trouble
            elif job.cancelling:
                out[job.job_id] = "its worker, which delivers the log and the output so far"
        return out

    async def open(self, peer: Peer, job_id: str) -> AsyncGenerator[tuple[ProvenLeaf, Arrival]]:
        """The job's key for its owner, as :meth:`Releases.to_owner`."""
        async with aclosing(self._open(peer, await self.owned(peer, job_id))) as answers:
            async for each in answers:
                yield each

    async def _open(
        self, peer: Peer, job: StoredJob, *before: Callable[[], Awaitable[None]]
    ) -> AsyncGenerator[tuple[ProvenLeaf, Arrival]]:
        # A delegate could cause releases that the ledger shows under the name of its team or of a colleague.
        _require_own_job(peer, job)
        denied: dict[str, KeyquorumError] = {}
        async with aclosing(self.releases.to_owner(job, *before)) as answers:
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

    async def commit(self, peer: Peer, job_id: str, opening: bytes, bundle: bytes = b"") -> StoredJob:
        """Make the job ready. ``bundle`` is a small one that was not uploaded."""
        job = await self.owned(peer, job_id)
        # A job without an opening has an empty one. A delegate could make a colleague's job ready with no signature.
        if opening and job.opening == opening:
            return await self._saved(await self.jobs.commit(job_id, opening))
        small = {"bundle": bundle} if bundle else {}
        check = self._write_right(peer, job, "bundle").check if bundle else None
        state = states_of(job_id, small).get("bundle") or await self.artifacts.state(job_id, "bundle")
        await asyncio.to_thread(check_opening, job, opening, state)
        if source := facts_of(job).manifest.options.folder_of:
            await self.artifacts.share(job_id, peer.name, source)
        for kind, source in facts_of(job).manifest.options.apart.items():
            await self.artifacts.reuse(job_id, peer.name, kind, source)

        async def change(record: Also) -> StoredJob:
            return await self.dispatcher.commit(job, opening, _all_of(check, record), bundle)

        return await self._saved(await store_with(self.artifacts, job_id, small, change))

    async def watch(self, peer: Peer, job_id: str, after: int) -> AsyncGenerator[StoredJobEvent]:
        """Events after number ``after`` until the job has ended. Raises ``UNAVAILABLE`` when the coordinator stops."""
        while True:
            changed = self.jobs.changes(job_id)
            job, events = await self.jobs.with_events(job_id, after)
            over = _owned(peer, job).state in FINAL
            for event in events:
                yield event
                after = event.sequence
            if len(events) == MAX_EVENTS_PER_READ:
                continue
            if over:
                return
            await self._wait(changed, _POLL)

    async def wait_for_end(self, peer: Peer, job_id: str) -> None:
        """Wait a moment for the end of the caller's job. For a short job, this costs less than to watch it."""
        if self._awaited_ends >= _MOST_ENDS:
            return
        ended = self.jobs.end_of(job_id)
        self._awaited_ends += 1
        try:
            if (await self.owned(peer, job_id)).state not in FINAL:
                await self._wait(ended, _END_SECONDS)
        finally:
            self._awaited_ends -= 1

    async def outcome(
        self, peer: Peer, job_id: str, small: Collection[str] = ()
    ) -> tuple[_Outcome, list[bytes], dict[str, bytes]]:
        """The ended job, the release to its worker, the ledger's proof of it, and the same for its other ranks. Also
        the reviewers' decisions, and those artifacts of the kinds in ``small`` that are small.

        The proof is empty until a quorum of witnesses has cosigned a checkpoint that contains the release."""

        def read(database: Statements) -> tuple[StoredJob, ReleaseRecord | None, list[bytes], Places]:
            job = _owned(peer, load_job(database, job_id))
            places = places_of(database, job_id, set(small) & set(_OUTPUT))
            return job, load_release(database, job_id), decisions_for(database, job_id, peer.name), places

        await self.releases.written(job_id)
        job, record, decisions, places = await self.jobs.database.read_plain(read)
        if job.state not in FINAL:
            raise StateError(
                Reason.STATE,
                f"job {job_id} has not ended",
                expected=" or ".join(FINAL),
                actual=job.state,
                next_step="Watch the job until it has ended",
            )
        # The owner can be faster than the worker's call that saves the result.
        saved = self.records.save_if_changed(things.JOB, job_id) if job.statement else asyncio.sleep(0)
        proven, artifacts, _ = await asyncio.gather(
            self._proven(job, record), read_small(self.artifacts, places), saved
        )
        return proven, decisions, artifacts

    async def release_of(self, peer: Peer, job_id: str) -> _Outcome:
        """The first part of :meth:`outcome`, also while the job runs."""
        return await self._proven(await self.owned(peer, job_id), await self.releases.recorded(job_id))

    async def _proven(self, job: StoredJob, record: ReleaseRecord | None) -> _Outcome:
        others = await self.ranks.others(job.job_id) if facts_of(job).manifest.options.nodes > 1 else []
        proven = record is not None and all(proof for _, proof in others)  # callers ask again while this one is empty
        return job, record, await self.releases.proof(record) if record is not None and proven else b"", others

    async def telemetry_of(self, peer: Peer, job_id: str) -> AsyncGenerator[StoredBatch]:
        """The telemetry of the owner's job that has arrived so far."""
        await self.owned(peer, job_id)
        async with aclosing(self.telemetry.batches(job_id)) as batches:
            async for batch in batches:
                yield batch

    async def read_log(self, peer: Peer, job_id: str, after: int) -> tuple[list[LogPiece], bool]:
        """The next pieces of the live log, and whether it has ended. If there are none yet, this waits a moment."""
        changed = self.jobs.changes(job_id)
        over = (await self.owned(peer, job_id)).state in FINAL
        pieces = await self.jobs.database.read(lambda session: pieces_after(session, job_id, after))
        if not pieces and not over:
            await self._wait(changed, _POLL)
        return pieces, over and not pieces

    async def append_log(self, peer: Peer, job_id: str, piece: LogPiece) -> None:
        def work(session: Session) -> None:
            self.jobs.check_output_write(session, job_id, peer.name)
            append_piece(session, job_id, piece)

        await self.jobs.database.write(work)
        self.jobs.notify(job_id)

    # -- artifacts ----------------------------------------------------------------------------------------------------

    async def may_stat(self, peer: Peer, job_id: str, kind: str) -> StoredJob:
        job = await (self.jobs.held(job_id, peer.name) if peer.role == "worker" else self.owned(peer, job_id))
        # A job could tell granted data to its owner through the size of a rank's part, past limits and reviews.
        if peer.role != "worker" and kind in RANK_KINDS:
            raise RefusedError(Reason.ROLE, "only the job's workers may use the part of a rank", actual=kind)
        return job

    async def may_upload(self, peer: Peer, job_id: str, kind: str) -> WriteRight:
        """Owners write the bundle until the job is committed. The worker that holds the job writes the other kinds.

        The returned right is checked again in every transaction that changes the artifact, because an upload can take
        longer than the worker holds the job."""
        return self._write_right(peer, await self.may_stat(peer, job_id, kind), kind)

    def _write_right(self, peer: Peer, job: StoredJob, kind: str) -> WriteRight:
        job_id = job.job_id
        allowed = (*_OUTPUT, *CHECKPOINT_KINDS) if peer.role == "worker" else ("bundle", *APART_KINDS)
        self._check_kind(kind, allowed, peer, "write", job)
        # No digest is checked here: parts have none, and that of a bundle in blocks is only claimed. So a delegate
        # could spoil the files of its team or a colleague, and with them all later jobs that share these files.
        if peer.delegation is not None and not (kind == "bundle" and _is_packed(facts_of(job).manifest)):
            _require_own_job(peer, job)
        if peer.role == "worker":
            # The manifest's limit for output, plus room for encryption and packaging.
            output = facts_of(job).manifest.resources.output_mib * _MIB
            limit = min(self._max_artifact, output + output // 64 + 4 * _MIB)
            return WriteRight(limit, lambda session: self.jobs.check_output_write(session, job_id, peer.name))
        return WriteRight(self._max_artifact, lambda session: self.jobs.check_bundle_write(session, job_id))

    async def may_download(self, peer: Peer, job_id: str, kind: str) -> None:
        job = await self.may_stat(peer, job_id, kind)
        allowed = ("bundle", SHARED_KIND, *APART_KINDS, *CHECKPOINT_KINDS) if peer.role == "worker" else _OUTPUT
        self._check_kind(kind, allowed, peer, "read", job)

    @staticmethod
    def _check_kind(kind: str, allowed: tuple[str, ...], peer: Peer, what: str, job: StoredJob) -> None:
        if peer.role == "worker" and kind in RANK_KINDS and RANK_KINDS[kind] < facts_of(job).manifest.options.nodes:
            return
        if kind not in allowed:
            raise RefusedError(
                Reason.ROLE,
                f"a caller with role {peer.role} may not {what} this artifact",
                expected=" or ".join(allowed),
                actual=kind,
            )

    # -- workers ------------------------------------------------------------------------------------------------------

    async def claim(
        self, peer: Peer, job_id: str, wait_seconds: int, machine: Machine | None = None, room: Room | None = None
    ) -> StoredJob:
        """Wait for a job for this worker. Raises ``NOT_FOUND`` if none is ready in time."""
        wait = min(wait_seconds, _MAX_CLAIM_WAIT)
        if job_id:
            job = await self._claim_named(peer.name, job_id, machine, wait)
        else:
            job = await self.dispatcher.claim(peer.name, machine, wait, room)
        if job is None:
            raise StateError(
                Reason.NOT_FOUND,
                f"job {job_id} is not ready" if job_id else "no job is ready",
                next_step="Claim again later",
            )
        return job

    async def _claim_named(self, worker: str, job_id: str, machine: Machine | None, seconds: int) -> StoredJob | None:
        needs = Needs.of(facts_of(await self.jobs.get(job_id)).manifest)
        lack = why_not(needs, machine or Machine())
        if lack is not None:
            raise RefusedError(Reason.UNSUPPORTED, f"worker {worker} cannot run job {job_id}: {lack.text}")
        if self._clock() < needs.start:
            raise RefusedError(Reason.NOT_YET_VALID, f"job {job_id} waits for its start at {moment(needs.start)}")
        until = time.monotonic() + seconds
        if needs.nodes > 1:
            return await self._claim_rank(worker, job_id, machine or Machine(), needs.nodes, until)
        while True:
            changed = self.jobs.changes(job_id)
            job = await self.jobs.claim(worker, job_id)
            if job is not None:
                self.dispatcher.workers.begin_named(worker, job_id, machine)
            left = until - time.monotonic()
            if job is not None or left <= 0:
                return job
            await self._wait(changed, min(left, _POLL))

    async def _claim_rank(self, worker: str, job_id: str, machine: Machine, nodes: int, until: float) -> StoredJob:
        gathering, instance = self.dispatcher.gathering, machine.instance or "-"
        try:
            while (job := await gathering.offer_named(worker, instance, job_id, nodes)) is None:
                if time.monotonic() >= until:
                    message = f"job {job_id} has no rank for this worker yet"
                    raise StateError(Reason.NOT_FOUND, message, next_step="Claim again", details={"nodes": str(nodes)})
                await self._wait(self.jobs.changes(job_id), max(1.0, LOOK_SECONDS * nodes / 16))
        except asyncio.CancelledError:
            await asyncio.shield(gathering.leave(worker, instance))
            raise
        self.dispatcher.workers.begin_named(worker, job_id, machine)
        return job

    async def inputs(self, job: StoredJob) -> tuple[list[ArtifactState], bytes]:
        """The checkpoints for the job's worker, and the job's bundle if it is small."""
        if job.bundle:
            self.artifacts.on_bytes("download", len(job.bundle))
            return [], job.bundle

        def read(session: Session) -> tuple[list[ArtifactState], Places]:
            return checkpoints_of(session, job.job_id, job.rank), places_of(within(session), job.job_id, ["bundle"])

        checkpoints, places = await self.jobs.database.read(read)
        return checkpoints, (await read_small(self.artifacts, places)).get("bundle", b"")

    def challenge_at_hand(self) -> list[bytes]:
        """The answer of :meth:`challenge`, if no custodian must be asked for it. Otherwise nothing."""
        statements = [link.window_statement() or b"" for _, link in sorted(self.fanout.links.items())]
        return statements if all(statements) else []

    async def handed(self, job: StoredJob, *, always: bool) -> Handed | None:
        """The certificate of the job's epoch for a worker. None if the epoch's quorum rule is the roster's, unless
        ``always`` is set."""
        return await self.certified.handed(job.key_id, job.epoch, self.fanout.roster, always=always)

    def newer_roster(self, version: int) -> bytes:
        """This coordinator's roster for a worker that has an older one. Empty if the worker's roster is not older, or
        its version is unknown."""
        return self.roster_envelope if 0 < version < self.fanout.roster.version else b""

    async def challenge(self, peer: Peer, job_id: str) -> list[bytes]:
        """The custodians' current window statements. Raises ``NO_QUORUM`` if the custodians that gave one do not form a
        quorum.

        The quorum rule is that of the epoch of job ``job_id``, or the roster's if it is empty."""
        quorum = self.fanout.quorum
        if job_id:
            job = await self.jobs.held(job_id, peer.name)
            certified = await self.certified.of(job.key_id, job.epoch)
            quorum = certified.quorum if certified is not None else quorum
        statements = await self.fanout.windows()
        at_hand = {name for name, link in self.fanout.links.items() if link.window_statement() is not None}
        if not quorum.is_qualified(at_hand):
            missing = {
                name: f"{link.last_error.reason}: {link.last_error.message}" if link.last_error else "not reached yet"
                for name, link in self.fanout.links.items()
                if name not in at_hand
            }
            raise UnavailableError(
                Reason.NO_QUORUM,
                f"too few custodians can be reached for a challenge; missing: {', '.join(sorted(missing))}",
                expected=quorum.words(),
                actual=", ".join(sorted(at_hand)) or "none",
                next_step=next_step(quorum, {name: self.fanout.links[name].last_error for name in missing}, at_hand),
                details=missing,
            )
        return statements

    async def release(
        self, peer: Peer, job_id: str, evidence: bytes, presentation: bytes, *, checked: bool = False
    ) -> AsyncGenerator[tuple[ProvenLeaf, Arrival]]:
        """The job's key for the worker that holds it, as :meth:`Releases.to_worker`. ``checked`` is as for
        :meth:`derive`."""
        job = await self.jobs.held(job_id, peer.name)
        if job.cancelling:  # the lease is not renewed, also if the worker ignores the cancellation
            raise StateError(Reason.STATE, f"job {job_id} was cancelled")
        await self.retention.refuse_ended(job_id)
        ranks: tuple[str, ...] = ()
        if facts_of(job).manifest.options.nodes > 1:
            job, ranks = await self.ranks.asking(job_id, peer.name, evidence)
        await self.withdrawals.check_worker(job, evidence)
        verdicts = Verdicts(job, evidence)
        heard = self.dispatcher.workers.hear(peer.name).jobs.setdefault(job_id, {})
        heard.clear()

        def hear(leaf: bytes, arrival: Arrival) -> None:
            self.denials.hear(job, leaf, arrival)
            refused = arrival.answer.HasField("refusal")
            heard[arrival.custodian] = from_status(arrival.answer.refusal) if refused else None

        asked = self.releases.to_worker(job, evidence, presentation, ranks, late=hear if checked else None)
        try:
            async with aclosing(asked) as answers:
                async for shown, arrival in answers:
                    hear(shown.leaf, arrival)
                    verdicts.hear(arrival)
                    yield shown, arrival
        finally:
            self.quarantine.judge(verdicts)

    async def complete(
        self,
        peer: Peer,
        job_id: str,
        statement: bytes,
        error: KeyquorumError | None,
        seat: str = "",
        enclosed: Enclosed | None = None,
    ) -> StoredJob:
        """End the job, or the worker's rank, with a statement. Without one, the job may go to another worker."""
        await self.releases.written(job_id)
        job, record = await self.jobs.database.read_plain(
            lambda database: (load_job(database, job_id), load_release(database, job_id))
        )
        if job.worker == peer.name and job.state in FINAL and job.statement == statement:
            return await self._saved(job)
        if facts_of(job).manifest.options.nodes == 1:
            if not statement and job.worker != peer.name and self.dispatcher.workers.hear(peer.name).returned == job_id:
                return job
            if job.worker != peer.name or job.state not in HELD:
                raise not_held(job_id, job.state, job.worker, peer.name)
            self.jobs.touch(job_id, peer.name)
        elif (seated := await self.ranks.seated(job_id, peer.name, seat)) is not None:
            job = seated
        elif statement and job.state not in FINAL:
            raise RefusedError(Reason.ROLE, f"worker {peer.name} has no rank in the present attempt of job {job_id}")
        else:  # another rank has ended the attempt first
            self.dispatcher.workers.end(peer.name, job_id)
            return bare(job)  # any worker can come here, and could read the documents of a job that it never had
        if statement and job.rank:
            await self.ranks.finish(job, statement)
            self.dispatcher.workers.prove(peer.name, job_id)
            return job
        if not statement:
            if error is None:
                raise MalformedError(
                    Reason.MALFORMED, "the request has neither a statement nor an error", expected="one of them"
                )
            reachable = [link.id for link in self.fanout.links.values() if link.connected]
            return await self.dispatcher.turned_down(job, error, reachable, await self.releases.rules(job))
        evidence = record.evidence if record is not None and record.worker == peer.name else None
        ended = await self._finish(job, statement, error, evidence, enclosed or Enclosed())
        self.dispatcher.workers.prove(peer.name, job_id)
        return ended

    async def _finish(
        self, job: StoredJob, statement: bytes, error: KeyquorumError | None, evidence: bytes | None, more: Enclosed
    ) -> StoredJob:
        job_id, worker = job.job_id, job.worker
        if not more.artifacts.keys() <= set(_OUTPUT):
            raise RefusedError(Reason.ROLE, "the statement cannot bring this artifact", expected=" or ".join(_OUTPUT))
        artifacts = states_of(job_id, more.artifacts)
        artifacts |= {kind: await self.artifacts.state(job_id, kind) for kind in _OUTPUT if kind not in artifacts}

        def check() -> tuple[JobState, KeyquorumError | None, Also | None]:
            state, failure = check_statement(job, statement, evidence, artifacts)
            return state, failure, more.batch and self.telemetry.checked(worker, job_id, *more.batch, evidence or b"")

        state, failure, batch = await asyncio.to_thread(check)
        said = ResultStatement.peek(statement)
        if is_held(said) and more.artifacts:  # its reviewers are read from the store
            raise RefusedError(Reason.ARTIFACT, "a result that is held for review must be uploaded")
        if is_held(said):
            await note_held(self.artifacts, job_id)
        detail = "" if failure else said.reason  # what a completed job's result lacks

        async def change(record: Also) -> StoredJob:
            also = _all_of(record, batch)
            return await self.jobs.finish(
                job_id, worker, state, statement, failure or error, said.worker, detail, more.passed, also, job.seat
            )

        return await self._saved(await store_with(self.artifacts, job_id, more.artifacts, change))

    async def report(
        self,
        peer: Peer,
        job_id: str,
        state: str,
        detail: str,
        *,
        draining: bool,
        keeps_output: bool,
        seat: str = "",
        passed: Sequence[str] = (),
    ) -> tuple[bool, bool]:
        """Store a worker's report. Returns whether the worker still has the job, and whether it is being cancelled."""
        workers = self.dispatcher.workers
        seated = await self.ranks.seated(job_id, peer.name, seat) if seat else None
        if seat and seated is None:
            workers.end(peer.name, job_id)
            return False, False
        if state == "returned":
            await self.dispatcher.stopped(peer.name, job_id, detail, seat)
            return False, False
        held, cancelling = True, seated is not None and seated.cancelling
        first = seated is None or seated.rank == 0  # the first rank's state is that of the job
        if first and not await self.jobs.repeats(job_id, peer.name, state, detail, keeps_output, seat):
            job = await self.jobs.report(job_id, peer.name, state, detail, keeps_output, passed, seat)
            held, cancelling = job is not None, job is not None and job.cancelling
        if not held:
            workers.end(peer.name, job_id)
        else:
            workers.hear(peer.name).jobs.setdefault(job_id, {})
        workers.hear(peer.name).draining |= draining
        return held, cancelling

    # -- waiting ------------------------------------------------------------------------------------------------------

    async def _wait(self, changed: asyncio.Event, timeout: float) -> None:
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


def _all_of(*works: Also | None) -> Also:
    def work(session: Session) -> None:
        for each in filter(None, works):
            each(session)

    return work


def _owned(peer: Peer, job: StoredJob) -> StoredJob:
    if job.owner != peer.name:
        raise StateError(Reason.NOT_FOUND, "no such job", actual=job.job_id[:26])
    # A delegate could cancel or follow jobs beyond its limits. Each call that names a job comes through here.
    if peer.delegation is not None and not _is_own_job(peer, job):
        _require_within_limits(peer, facts_of(job).manifest)
    return job


def _is_packed(manifest: Manifest) -> bool:
    """Whether the team has packed this job, so that a delegate may be the one who submits it."""
    return manifest.delegate is None and bool(manifest.options.sealed_key)


def _require_within_limits(peer: Peer, manifest: Manifest) -> None:
    if peer.delegation is not None:
        peer.delegation.require_key(manifest.key_id)
        peer.delegation.require_classification(manifest.classification)


def _is_own_job(peer: Peer, job: StoredJob) -> bool:
    return getattr(facts_of(job).manifest.delegate, "name", "") == peer.actor


def _require_own_job(peer: Peer, job: StoredJob) -> None:
    """If the caller is a delegate, the job is one of its own delegation."""
    if peer.delegation is not None and not _is_own_job(peer, job):
        raise only_the_teams_key(peer.name)


def _require_no_posing(delegation: Delegation, peer: Peer, claimed: Manifest | KeyRequest, now: int) -> None:
    """A delegate sends only what it or its team has signed. Admission verifies the signature afterwards."""
    # With an identity of its own, it could put jobs and leaves under its team's name.
    if claimed.owner_identity != peer.team:
        raise only_the_teams_key(peer.name)
    if claimed.delegate is None:
        return
    # The team's list would show the job as that of a workload, whose token only custodians check.
    if claimed.delegate.name != delegation.name:
        raise only_the_teams_key(peer.name)
    delegation.require_delegate(claimed.delegate, now)
