"""Answers the calls of a job's ranks. The coordinator cannot read their notes (docs/spec/ranks.md)."""

from __future__ import annotations

import asyncio
import hashlib
import time
from collections.abc import Callable, Sequence
from dataclasses import replace

from sqlalchemy.orm import Session

from keyquorum_coordinator.jobs.admission import check_statement
from keyquorum_coordinator.jobs.releasing.releases import ReleaseRecord, ReleaseRunner
from keyquorum_coordinator.jobs.stored import ranks, row_updates
from keyquorum_coordinator.jobs.stored.rank_tables import RankRow
from keyquorum_coordinator.jobs.stored.records import StoredJob
from keyquorum_coordinator.jobs.stored.states import HELD, JobState
from keyquorum_coordinator.jobs.stored.store import JobStore
from keyquorum_coordinator.jobs.stored.uploads import WriteRight
from keyquorum_core.attestation.evidence import EvidenceDocument
from keyquorum_core.derivation import MOST_KEYS
from keyquorum_core.encoding.names import within
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.job.ranks import MAX_SEALED_NOTE, RANK_KINDS, Card


class Ranks:
    """Its methods raise :class:`RefusedError` (``ROLE``) for a caller without a rank in the job's present attempt."""

    def __init__(self, jobs: JobStore, releases: ReleaseRunner, clock: Callable[[], float] = time.time) -> None:
        self._database = jobs.database
        self._releases = releases
        self._clock = clock

    async def seated(self, job_id: str, worker: str, seat: str) -> StoredJob | None:
        """The job as this rank has it, or None. Counts as the rank's sign of life."""

        def work(session: Session) -> StoredJob | None:
            try:
                own = _held(session, job_id, worker, seat)
            except RefusedError:
                return None
            own.begun, own.heartbeat_at = True, int(self._clock())
            return ranks.as_seated(session, own)

        return await self._database.write(work)

    async def meet(
        self, job_id: str, worker: str, seat: str, card: bytes, notes: Sequence[bytes], number: int
    ) -> list[ranks.Said]:
        """Store what the rank says, and return what all ranks have said."""
        if card:
            Card.parse(card)
        within(number, "number of a note")
        if len(notes) > MOST_KEYS or any(len(each) > MAX_SEALED_NOTE for each in notes):
            expected = f"at most {MOST_KEYS} of {MAX_SEALED_NOTE} bytes"
            raise MalformedError(Reason.TOO_LARGE, "a rank's notes are too large", expected=expected)

        def store(session: Session) -> None:
            ranks.say(_held(session, job_id, worker, seat), card, notes, number)

        def load(session: Session) -> list[ranks.Said]:
            _held(session, job_id, worker, seat)
            return ranks.said(session, job_id)

        if card or notes:  # all writers take turns, so the notes of 64 ranks are read afterwards
            await self._database.write(store)
        return await self._database.read(load)

    async def own_only(self, right: WriteRight, job_id: str, worker: str, seat: str, kind: str) -> WriteRight:
        """Narrow a worker's right to write ``kind``: if the job has ranks, each writes only its own artifacts."""
        rank = RANK_KINDS.get(kind, 0)

        def check_seat(session: Session) -> None:
            # A rank of an earlier attempt can have the name of a present one. Its late upload would replace a part.
            if ranks.of_job(session, job_id) and ranks.taken(session, job_id, worker, seat).rank != rank:
                raise RefusedError(Reason.ROLE, "a rank may write only its own artifacts", actual=kind)

        def check(session: Session) -> None:
            right.check(session)
            check_seat(session)

        await self._database.read(check_seat)  # a new upload ends the running one before it is checked itself
        return replace(right, check=check)

    async def asking(self, job_id: str, worker: str, evidence: bytes) -> tuple[StoredJob, tuple[str, ...]]:
        """The job as the rank with this evidence has it, and the member ``ranks`` for its release."""
        recipient = hashlib.sha256(EvidenceDocument.parse(evidence).hpke_key).hexdigest()
        return await self._database.read(lambda session: ranks.listed(session, job_id, worker, recipient))

    async def finish(self, job: StoredJob, statement: bytes) -> None:
        """Note that a rank has stored its part. Raises as :func:`check_statement`, so that its release is on record."""
        record = (await self._releases.of_ranks(job.job_id)).get(job.rank)
        await asyncio.to_thread(check_statement, job, statement, None if record is None else record.evidence, None)

        def work(session: Session) -> None:
            _held(session, job.job_id, job.worker, job.seat).done = True

        await self._database.write(work)

    async def others(self, job_id: str) -> list[tuple[ReleaseRecord, bytes]]:
        """The recorded releases to the ranks from 1 on, each with its proof as in :meth:`ReleaseRunner.proof`."""
        records = [each for rank, each in (await self._releases.of_ranks(job_id)).items() if rank]
        return [(each, await self._releases.proof(each)) for each in records]


def _held(session: Session, job_id: str, worker: str, seat: str) -> RankRow:
    row = row_updates.row_of(session, job_id)
    if row.state not in HELD:
        raise row_updates.not_held(job_id, JobState(row.state), "", worker)
    return ranks.taken(session, job_id, worker, seat)
