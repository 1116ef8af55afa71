"""Workers that get no more jobs, because custodians found that their attestation fails now.

Each custodian decides for itself which workers it quarantines (docs/spec/release.md, Leases), and says so when it
refuses a release. The coordinator quarantines the worker too when the other custodians are no longer a quorum. A
smaller number of custodians could otherwise take any worker out of service. One transaction then adds the entry, takes
the worker's jobs away and puts an alarm into the ledger's outbox. An operator can add an entry by hand, with the same
effect. Only an operator can lift an entry.
"""

from __future__ import annotations

import asyncio
import hashlib
import time
from collections.abc import Callable, Set
from dataclasses import dataclass
from typing import Final

from sqlalchemy import select, update
from sqlalchemy.orm import Session

from keyquorum_coordinator.custodians.fanout import Arrival
from keyquorum_coordinator.jobs.stored.records import StoredJob
from keyquorum_coordinator.jobs.stored.row_updates import quarantine_of, take_all
from keyquorum_coordinator.jobs.stored.store import JobStore
from keyquorum_coordinator.ledger.outbox import enter
from keyquorum_coordinator.storage.database import Database, QuarantineRow
from keyquorum_core.entries.types import NOTHING, AlarmEntry
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError, StateError
from keyquorum_core.quorum import Quorum
from keyquorum_core.revocations import Revocation
from keyquorum_runtime.rpc.errors import from_status
from keyquorum_runtime.system.logs import logger

ALARM: Final = "worker-quarantined"
_MAX_TEXT: Final = 400
_log = logger()


@dataclass(frozen=True, slots=True)
class QuarantinedWorker:
    """A quarantine entry. Times are unix seconds; ``lifted_at`` is 0 while the entry is in force.

    ``custodians`` is empty if an operator made the entry, or if it follows from a revocation. ``revoked`` then names
    the revocation's target and subject."""

    number: int
    worker: str
    reason: str
    message: str
    job_id: str
    evidence_sha256: str
    custodians: tuple[str, ...]
    raised_at: int
    lifted_at: int
    why: str
    revoked: str


class EvidenceRefusals:
    """The custodians' refusals because of one worker's evidence."""

    def __init__(self, job: StoredJob, evidence: bytes) -> None:
        self.job = job
        self.evidence = evidence
        self.against: dict[str, KeyquorumError] = {}

    def hear(self, arrival: Arrival) -> None:
        if arrival.answer.HasField("refusal"):
            error = from_status(arrival.answer.refusal)
            if error.reason is Reason.QUARANTINED or "quarantine" in error.details:
                self.against[arrival.custodian] = error


class WorkerQuarantine:
    """Adds quarantine entries. ``on_entry`` is called after each new one, ``on_leaf`` when its alarm is in the
    outbox."""

    def __init__(
        self,
        database: Database,
        jobs: JobStore,
        quorum: Quorum,
        *,
        clock: Callable[[], float] = time.time,
        on_entry: Callable[[], None] = lambda: None,
        on_leaf: Callable[[], None] = lambda: None,
    ) -> None:
        self._database = database
        self._jobs = jobs
        self._quorum = quorum
        self._clock = clock
        self._on_entry = on_entry
        self._on_leaf = on_leaf
        self._tasks: set[asyncio.Task[None]] = set()

    def judge(self, verdicts: EvidenceRefusals) -> None:
        """Quarantine the worker in the background if enough custodians say so. Call this after the last answer."""
        rest = [each for each in self._quorum.ids if each not in verdicts.against]
        if verdicts.against and not self._quorum.is_qualified(rest):
            task = asyncio.create_task(self._believe(verdicts))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def settled(self) -> None:
        """Wait until all entries so far are stored."""
        if self._tasks:
            await asyncio.wait(self._tasks)

    async def put(
        self,
        worker: str,
        reason: Reason,
        message: str,
        *,
        job_id: str = "",
        evidence_sha256: str = NOTHING,
        custodians: tuple[str, ...] = (),
    ) -> None:
        """Put a worker in quarantine. Its jobs go to other workers, or fail if their attempts are used up.

        Does nothing if the worker is in quarantine already. Raises ``STORAGE``."""
        now = int(self._clock())

        def work(session: Session) -> list[StoredJob] | None:
            return _put(session, worker, reason, message, job_id, evidence_sha256, custodians, now)

        taken = await self._database.write(work)
        if taken is None:
            return
        _log.error("worker.quarantined", worker=worker, reason=str(reason), message=message, custodians=custodians)
        self._on_entry()
        self._on_leaf()
        self._jobs.heard(taken)

    async def _believe(self, verdicts: EvidenceRefusals) -> None:
        first = verdicts.against[min(verdicts.against)]
        try:
            await self.put(
                verdicts.job.worker,
                first.reason,
                first.message,
                job_id=verdicts.job.job_id,
                evidence_sha256=hashlib.sha256(verdicts.evidence).hexdigest(),
                custodians=tuple(sorted(verdicts.against)),
            )
        except KeyquorumError as error:  # not serious: custodians refuse the worker in any case
            _log.error("worker.not_quarantined", worker=verdicts.job.worker, reason=str(error.reason))


def _put(
    session: Session,
    worker: str,
    reason: Reason,
    message: str,
    job_id: str,
    evidence_sha256: str,
    custodians: tuple[str, ...],
    now: int,
) -> list[StoredJob] | None:
    """Returns None if the worker is in quarantine already."""
    if quarantine_of(session, worker) is not None:
        return None
    row = QuarantineRow(
        worker=worker,
        reason=str(reason),
        message=message[:_MAX_TEXT],
        job_id=job_id,
        evidence_sha256=evidence_sha256,
        custodians=",".join(custodians),
        raised_at=now,
    )
    session.add(row)
    session.flush()
    why = RefusedError(
        Reason.QUARANTINED,
        f"worker {worker} was put in quarantine: {reason}: {message[:_MAX_TEXT]}",
        next_step="Another worker may take the job. Operators must check this worker",
        details={"worker": worker, "refused_with": str(reason)},
    )
    alarm = AlarmEntry(alarm=ALARM, seat="coordinator", evidence_sha256=evidence_sha256, time=now)
    enter(session, alarm, ALARM, str(row.number))
    return take_all(session, worker, why, now)


def withdraw(session: Session, worker: str, entry: Revocation, evidence_sha256: str, now: int) -> list[StoredJob]:
    """Quarantine a worker whose evidence shows something that the operators revoked. Call this inside a transaction.

    The worker gets no jobs until the operators lift the revocation. Its jobs go to other workers, or fail if their
    attempts are used up. The ledger gets no alarm, since it already shows the revocation."""
    if quarantine_of(session, worker) is not None:
        return []
    revoked = f"{entry.target} {entry.subject}"
    session.add(
        QuarantineRow(
            worker=worker,
            reason=str(Reason.REVOKED),
            message=f"the operators revoked this worker's {entry.target}: {entry.reason}"[:_MAX_TEXT],
            job_id="",
            evidence_sha256=evidence_sha256,
            custodians="",
            raised_at=now,
            revoked=revoked,
        )
    )
    why = RefusedError(
        Reason.REVOKED,
        f"the operators revoked the {entry.target} of worker {worker}: {entry.reason}",
        next_step="Another worker may take the job",
        details={"worker": worker, "target": entry.target},
    )
    return take_all(session, worker, why, now)


def let_out(session: Session, revoked: Set[str], version: int, now: int) -> None:
    """Lift entries whose revocation ``version`` no longer contains. Call this inside a transaction."""
    rows = select(QuarantineRow).where(QuarantineRow.lifted_at.is_(None), QuarantineRow.revoked != "")
    for row in session.scalars(rows):
        if row.revoked not in revoked:
            row.lifted_at, row.why = now, f"lifted in version {version} of the revocations"


def entries(session: Session) -> list[QuarantinedWorker]:
    """All entries, also lifted ones, oldest first."""
    return [
        QuarantinedWorker(
            row.number,
            row.worker,
            row.reason,
            row.message,
            row.job_id,
            row.evidence_sha256,
            tuple(filter(None, row.custodians.split(","))),
            row.raised_at,
            row.lifted_at or 0,
            row.why or "",
            row.revoked,
        )
        for row in session.scalars(select(QuarantineRow).order_by(QuarantineRow.number))
    ]


def put_by_hand(session: Session, worker: str, why: str, now: int) -> None:
    """Quarantine a worker for an operator. Call this inside a transaction. Raises ``MALFORMED``, ``EXISTS``."""
    _check_why(why)
    if _put(session, worker, Reason.QUARANTINED, why, "", NOTHING, (), now) is None:
        raise StateError(Reason.EXISTS, f"worker {worker[:256]} is already in quarantine")


def lift(session: Session, number: int, why: str, now: int) -> None:
    """Let the worker claim jobs again. Call this inside a transaction.

    Raises ``MALFORMED`` without a reason, ``NOT_FOUND`` if no such entry is in force."""
    _check_why(why)
    in_force = (QuarantineRow.number == number) & QuarantineRow.lifted_at.is_(None)
    if session.scalar(select(QuarantineRow.number).where(in_force)) is None:
        raise StateError(
            Reason.NOT_FOUND,
            "no quarantine entry with this number is in force",
            actual=number,
            next_step="List the entries with `keyquorum-coordinator worker list`",
        )
    session.execute(update(QuarantineRow).where(in_force).values(lifted_at=now, why=why))


def _check_why(why: str) -> None:
    if not 1 <= len(why.strip()) <= _MAX_TEXT or not why.isprintable():
        raise MalformedError(
            Reason.MALFORMED,
            "a quarantine needs a reason, and so does lifting it",
            expected=f"1…{_MAX_TEXT} printable characters",
            actual=f"{len(why)} characters",
        )
