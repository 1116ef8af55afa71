"""Carries out what workers ask: a job, its key, and the storing of its state and result."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field

from sqlalchemy.orm import Session

from keyquorum_coordinator.api.access import (
    OUTPUT,
)
from keyquorum_coordinator.api.requests.jobs import POLL, JobRequests
from keyquorum_coordinator.custodians.fanout import Arrival
from keyquorum_coordinator.jobs.admission import (
    check_statement,
    facts_of,
)
from keyquorum_coordinator.jobs.dispatching.gathering import LOOK_SECONDS
from keyquorum_coordinator.jobs.dispatching.matching import JobRequirements, WorkerCapacity, WorkerMachine, why_not
from keyquorum_coordinator.jobs.dispatching.quarantine import EvidenceRefusals
from keyquorum_coordinator.jobs.releasing.releases import ProvenLeaf, load_release
from keyquorum_coordinator.jobs.stored.inline_artifacts import Places, places_of, read_small, states_of, store_with
from keyquorum_coordinator.jobs.stored.live_artifacts import LogPiece, append_piece, checkpoints_of
from keyquorum_coordinator.jobs.stored.records import StoredJob, bare
from keyquorum_coordinator.jobs.stored.row_updates import not_held
from keyquorum_coordinator.jobs.stored.states import FINAL, HELD, JobState
from keyquorum_coordinator.jobs.stored.store import Also, all_of, load_job
from keyquorum_coordinator.jobs.stored.uploads import ArtifactState
from keyquorum_coordinator.sharing.held_results import note_held
from keyquorum_coordinator.storage.plain_sql import within
from keyquorum_core.cache import Cache
from keyquorum_core.datasets.review import is_held
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError, StateError, UnavailableError
from keyquorum_core.job.statements import ResultStatement
from keyquorum_core.release.answers import next_step
from keyquorum_core.times import moment
from keyquorum_runtime.rpc.errors import from_status
from keyquorum_runtime.rpc.guard import AuthenticatedPeer

_MAX_CLAIM_WAIT = 300
_KNOWN_OWNERS = 32_768
_DELIVERIES_AT_ONCE = 16
"""Further results wait here. In the database's queue, they would keep out the reports with which workers keep jobs."""


@dataclass(frozen=True, slots=True)
class Enclosed:
    """What a worker sends with its statement: small artifacts by kind, the statement and the content of its last batch
    of telemetry, and the states that it has not reported."""

    artifacts: Mapping[str, bytes] = field(default_factory=dict)
    batch: tuple[bytes, bytes] | None = None
    passed: Sequence[str] = ()


class WorkerRequests:
    """A worker acts only on the job that it holds."""

    def __init__(self, requests: JobRequests) -> None:
        self._requests = requests
        self._jobs = requests.jobs
        self._artifacts = requests.artifacts
        self._releases = requests.releases
        self._retention = requests.retention
        self._certified = requests.certified
        self._fanout = requests.fanout
        self._denials = requests.denials
        self._quarantine = requests.quarantine
        self._telemetry = requests.telemetry
        self._revocations = requests.revocations
        self._dispatcher = requests.dispatcher
        self._ranks = requests.ranks
        self._owners: Cache[str, str] = Cache(_KNOWN_OWNERS)
        """By job id, so that a mass start waits for its turns without asking the database."""
        self._deliveries = asyncio.Semaphore(_DELIVERIES_AT_ONCE)

    async def claim(
        self,
        peer: AuthenticatedPeer,
        job_id: str,
        wait_seconds: int,
        machine: WorkerMachine | None = None,
        room: WorkerCapacity | None = None,
    ) -> StoredJob:
        """Wait for a job for this worker. Raises ``NOT_FOUND`` if none is ready in time."""
        wait = min(wait_seconds, _MAX_CLAIM_WAIT)
        if job_id:
            job = await self._claim_named(peer.name, job_id, machine, wait)
        else:
            job = await self._dispatcher.claim(peer.name, machine, wait, room)
        if job is None:
            raise StateError(
                Reason.NOT_FOUND,
                f"job {job_id} is not ready" if job_id else "no job is ready",
                next_step="Claim again later",
            )
        self._owners[job.job_id] = job.owner
        return job

    async def _claim_named(
        self, worker: str, job_id: str, machine: WorkerMachine | None, seconds: int
    ) -> StoredJob | None:
        needs = JobRequirements.of(facts_of(await self._jobs.get(job_id)).manifest)
        lack = why_not(needs, machine or WorkerMachine())
        if lack is not None:
            raise RefusedError(Reason.UNSUPPORTED, f"worker {worker} cannot run job {job_id}: {lack.text}")
        if self._requests.clock() < needs.start:
            raise RefusedError(Reason.NOT_YET_VALID, f"job {job_id} waits for its start at {moment(needs.start)}")
        until = time.monotonic() + seconds
        if needs.nodes > 1:
            return await self._claim_rank(worker, job_id, machine or WorkerMachine(), needs.nodes, until)
        while True:
            changed = self._jobs.changes(job_id)
            job = await self._jobs.claim(worker, job_id)
            if job is not None:
                self._dispatcher.workers.begin_named(worker, job_id, machine)
            left = until - time.monotonic()
            if job is not None or left <= 0:
                return job
            await self._requests.wait(changed, min(left, POLL))

    async def _claim_rank(
        self, worker: str, job_id: str, machine: WorkerMachine, nodes: int, until: float
    ) -> StoredJob:
        gathering, instance = self._dispatcher.gathering, machine.instance or "-"
        try:
            while (job := await gathering.offer_named(worker, instance, job_id, nodes)) is None:
                if time.monotonic() >= until:
                    message = f"job {job_id} has no rank for this worker yet"
                    raise StateError(Reason.NOT_FOUND, message, next_step="Claim again", details={"nodes": str(nodes)})
                await self._requests.wait(self._jobs.changes(job_id), max(1.0, LOOK_SECONDS * nodes / 16))
        except asyncio.CancelledError:
            await asyncio.shield(gathering.leave(worker, instance))
            raise
        self._dispatcher.workers.begin_named(worker, job_id, machine)
        return job

    async def inputs(self, job: StoredJob) -> tuple[list[ArtifactState], bytes]:
        """The checkpoints for the job's worker, and the job's bundle if it is small."""
        if job.bundle:
            self._artifacts.on_bytes("download", len(job.bundle))
            return [], job.bundle

        def read(session: Session) -> tuple[list[ArtifactState], Places]:
            return checkpoints_of(session, job.job_id, job.rank), places_of(within(session), job.job_id, ["bundle"])

        checkpoints, places = await self._jobs.database.read(read)
        return checkpoints, (await read_small(self._artifacts, places)).get("bundle", b"")

    def challenge_at_hand(self) -> list[bytes]:
        """The answer of :meth:`challenge`, if no custodian must be asked for it. Otherwise nothing."""
        statements = [link.window_statement() or b"" for _, link in sorted(self._fanout.links.items())]
        return statements if all(statements) else []

    def newer_roster(self, version: int) -> bytes:
        """This coordinator's roster for a worker that has an older one. Empty if the worker's roster is not older, or
        its version is unknown."""
        return self._requests.roster_envelope if 0 < version < self._fanout.roster.version else b""

    async def challenge(self, peer: AuthenticatedPeer, job_id: str) -> list[bytes]:
        """The custodians' current window statements. Raises ``NO_QUORUM`` if the custodians that gave one do not form a
        quorum.

        The quorum rule is that of the epoch of job ``job_id``, or the roster's if it is empty."""
        quorum = self._fanout.quorum
        if job_id:
            job = await self._jobs.held(job_id, peer.name)
            certified = await self._certified.of(job.key_id, job.epoch)
            quorum = certified.quorum if certified is not None else quorum
        statements = await self._fanout.windows()
        at_hand = {name for name, link in self._fanout.links.items() if link.window_statement() is not None}
        if not quorum.is_qualified(at_hand):
            missing = {
                name: f"{link.last_error.reason}: {link.last_error.message}" if link.last_error else "not reached yet"
                for name, link in self._fanout.links.items()
                if name not in at_hand
            }
            raise UnavailableError(
                Reason.NO_QUORUM,
                f"too few custodians can be reached for a challenge; missing: {', '.join(sorted(missing))}",
                expected=quorum.words(),
                actual=", ".join(sorted(at_hand)) or "none",
                next_step=next_step(quorum, {name: self._fanout.links[name].last_error for name in missing}, at_hand),
                details=missing,
            )
        return statements

    async def release(
        self, peer: AuthenticatedPeer, job_id: str, evidence: bytes, presentation: bytes, *, checked: bool = False
    ) -> AsyncGenerator[tuple[ProvenLeaf, Arrival]]:
        """The job's key for the worker that holds it, as :meth:`Releases.to_worker`. ``checked`` is as for
        :meth:`JobRequests.derive`."""
        owner = self._owners.use(job_id) or (await self._jobs.held(job_id, peer.name)).owner
        self._owners[job_id] = owner
        release = self._release(peer, job_id, evidence, presentation, checked=checked)
        async with aclosing(self._requests.turns.in_turn(owner, release, to_worker=True)) as answers:
            async for each in answers:
                yield each

    async def _release(
        self, peer: AuthenticatedPeer, job_id: str, evidence: bytes, presentation: bytes, *, checked: bool
    ) -> AsyncGenerator[tuple[ProvenLeaf, Arrival]]:
        job = await self._jobs.held(job_id, peer.name)
        if job.cancelling:  # the lease is not renewed, also if the worker ignores the cancellation
            raise StateError(Reason.STATE, f"job {job_id} was cancelled")
        await self._retention.refuse_ended(job_id)
        ranks: tuple[str, ...] = ()
        if facts_of(job).manifest.options.nodes > 1:
            job, ranks = await self._ranks.asking(job_id, peer.name, evidence)
        await self._revocations.check_worker(job, evidence)
        verdicts = EvidenceRefusals(job, evidence)
        heard = self._dispatcher.workers.hear(peer.name).jobs.setdefault(job_id, {})
        heard.clear()

        def hear(leaf: bytes, arrival: Arrival) -> None:
            self._denials.hear(job, leaf, arrival)
            refused = arrival.answer.HasField("refusal")
            heard[arrival.custodian] = from_status(arrival.answer.refusal) if refused else None

        asked = self._releases.to_worker(job, evidence, presentation, ranks, late=hear if checked else None)
        try:
            async with aclosing(asked) as answers:
                async for shown, arrival in answers:
                    hear(shown.leaf, arrival)
                    verdicts.hear(arrival)
                    yield shown, arrival
        finally:
            self._quarantine.judge(verdicts)

    async def complete(
        self,
        peer: AuthenticatedPeer,
        job_id: str,
        statement: bytes,
        error: KeyquorumError | None,
        seat: str = "",
        enclosed: Enclosed | None = None,
    ) -> StoredJob:
        """End the job, or the worker's rank, with a statement. Without one, the job may go to another worker."""
        await self._releases.written(job_id)
        job, record = await self._jobs.database.read_plain(
            lambda database: (load_job(database, job_id), load_release(database, job_id))
        )
        if job.worker == peer.name and job.state in FINAL and job.statement == statement:
            return await self._requests.saved(job)
        if facts_of(job).manifest.options.nodes == 1:
            if (
                not statement
                and job.worker != peer.name
                and self._dispatcher.workers.hear(peer.name).returned == job_id
            ):
                return job
            if job.worker != peer.name or job.state not in HELD:
                raise not_held(job_id, job.state, job.worker, peer.name)
            self._jobs.touch(job_id, peer.name)
        elif (seated := await self._ranks.seated(job_id, peer.name, seat)) is not None:
            job = seated
        elif statement and job.state not in FINAL:
            raise RefusedError(Reason.ROLE, f"worker {peer.name} has no rank in the present attempt of job {job_id}")
        else:  # another rank has ended the attempt first
            self._dispatcher.workers.end(peer.name, job_id)
            return bare(job)  # any worker can come here, and could read the documents of a job that it never had
        if statement and job.rank:
            await self._ranks.finish(job, statement)
            self._dispatcher.workers.prove(peer.name, job_id)
            return job
        if not statement:
            if error is None:
                raise MalformedError(
                    Reason.MALFORMED, "the request has neither a statement nor an error", expected="one of them"
                )
            reachable = [link.id for link in self._fanout.links.values() if link.connected]
            return await self._dispatcher.turned_down(job, error, reachable, await self._releases.rules(job))
        evidence = record.evidence if record is not None and record.worker == peer.name else None
        async with self._deliveries:
            ended = await self._finish(job, statement, error, evidence, enclosed or Enclosed())
        await self._requests.saved(ended)
        self._dispatcher.workers.prove(peer.name, job_id)
        return ended

    async def _finish(
        self, job: StoredJob, statement: bytes, error: KeyquorumError | None, evidence: bytes | None, more: Enclosed
    ) -> StoredJob:
        job_id, worker = job.job_id, job.worker
        if not more.artifacts.keys() <= set(OUTPUT):
            raise RefusedError(Reason.ROLE, "the statement cannot bring this artifact", expected=" or ".join(OUTPUT))
        artifacts = states_of(job_id, more.artifacts)
        artifacts |= {kind: await self._artifacts.state(job_id, kind) for kind in OUTPUT if kind not in artifacts}

        def check() -> tuple[JobState, KeyquorumError | None, Also | None]:
            state, failure = check_statement(job, statement, evidence, artifacts)
            return state, failure, more.batch and self._telemetry.checked(worker, job_id, *more.batch, evidence or b"")

        state, failure, batch = await asyncio.to_thread(check)
        said = ResultStatement.peek(statement)
        if is_held(said) and more.artifacts:  # its reviewers are read from the store
            raise RefusedError(Reason.ARTIFACT, "a result that is held for review must be uploaded")
        if is_held(said):
            await note_held(self._artifacts, job_id)
        detail = "" if failure else said.reason  # what a completed job's result lacks

        async def change(record: Also) -> StoredJob:
            also = all_of(record, batch)
            return await self._jobs.finish(
                job_id, worker, state, statement, failure or error, said.worker, detail, more.passed, also, job.seat
            )

        return await store_with(self._artifacts, job_id, more.artifacts, change)

    async def report(
        self,
        peer: AuthenticatedPeer,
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
        workers = self._dispatcher.workers
        seated = await self._ranks.seated(job_id, peer.name, seat) if seat else None
        if seat and seated is None:
            workers.end(peer.name, job_id)
            return False, False
        if state == "returned":
            await self._dispatcher.stopped(peer.name, job_id, detail, seat)
            return False, False
        held, cancelling = True, seated is not None and seated.cancelling
        first = seated is None or seated.rank == 0  # the first rank's state is that of the job
        if first and not await self._jobs.repeats(job_id, peer.name, state, detail, keeps_output, seat):
            job = await self._jobs.report(job_id, peer.name, state, detail, keeps_output, passed, seat)
            held, cancelling = job is not None, job is not None and job.cancelling
        if not held:
            workers.end(peer.name, job_id)
        else:
            workers.hear(peer.name).jobs.setdefault(job_id, {})
        workers.hear(peer.name).draining |= draining
        return held, cancelling

    async def append_log(self, peer: AuthenticatedPeer, job_id: str, piece: LogPiece) -> None:
        def work(session: Session) -> None:
            self._jobs.check_output_write(session, job_id, peer.name)
            append_piece(session, job_id, piece)

        await self._jobs.database.write(work)
        self._jobs.notify(job_id)
