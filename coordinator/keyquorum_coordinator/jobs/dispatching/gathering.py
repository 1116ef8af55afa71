"""Starts all ranks of a job on several machines in one transaction.

A waiting worker *offers* itself to every such job that it can run, and stays free. A job starts when it has enough
offers, from any coordinator. So no job ever holds some workers while it waits for others.
"""

from __future__ import annotations

import secrets
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Final

from sqlalchemy import bindparam, delete, select
from sqlalchemy.orm import Session

from keyquorum_coordinator.jobs.dispatching.queue import Queued
from keyquorum_coordinator.jobs.stored import ranks, row_updates
from keyquorum_coordinator.jobs.stored.rank_tables import OfferRow, RankRow
from keyquorum_coordinator.jobs.stored.records import StoredJob, job_of
from keyquorum_coordinator.jobs.stored.states import FINAL, JobState, illegal
from keyquorum_coordinator.jobs.stored.store import JobStore

LOOK_SECONDS: Final = 0.5
"""How often a coordinator whose workers have made offers looks whether another one has started a job with them."""
_OFFER_SECONDS: Final = 4
_MOST_JOBS: Final = 256
_LEFT: Final = ranks.at_work().where(
    RankRow.worker == bindparam("worker"), RankRow.instance == "", RankRow.job_id.not_in(bindparam("running"))
)
_ANY_LEFT: Final = _LEFT.limit(1)


class Gathering:
    """The offers of this coordinator's workers."""

    def __init__(self, jobs: JobStore, clock: Callable[[], float]) -> None:
        self._jobs = jobs
        self._database = jobs.database
        self._clock = clock
        self._offered: dict[str, str] = {}
        self._written_at = 0

    @property
    def active(self) -> bool:
        """Whether a worker of the queue has made an offer."""
        return bool(self._offered)

    async def offer(self, offers: Mapping[str, Sequence[Queued]], nodes: Mapping[str, int]) -> dict[str, StoredJob]:
        """Replace the offers of the queue's workers, and start the jobs in ``nodes`` that can start, in this order.

        Returns the ranks that these workers now have, by worker."""
        now = int(self._clock())
        new = {worker: " ".join(_within_limit(jobs)) for worker, jobs in offers.items()}
        before = self._offered
        if not new and not before:
            return {}

        def work(session: Session) -> list[StoredJob]:
            session.execute(delete(OfferRow).where(OfferRow.worker.in_(before), OfferRow.instance == ""))
            for worker, jobs in new.items():
                _offer(session, worker, "", jobs, now)
            return _start(session, nodes, now)

        if new != before or now != self._written_at:
            self._jobs.heard(await self._database.write(work))
            self._offered, self._written_at = new, now
        return await self._database.read(lambda session: _waiting_for(session, {*new, *before}))

    async def leave(self, worker: str, instance: str = "") -> None:
        """Withdraw the offer of a worker that no longer waits."""
        if instance or self._offered.pop(worker, ""):
            own = delete(OfferRow).where(OfferRow.worker == worker, OfferRow.instance == instance)
            await self._database.write(lambda session: session.execute(own))

    async def offer_named(self, worker: str, instance: str, job_id: str, nodes: int) -> StoredJob | None:
        """Offer a worker that was started for this job. Returns its rank, or None while the job waits or runs without
        it. Raises :class:`StateError` if the job has ended, and :class:`RefusedError` (``QUARANTINED``)."""
        now = int(self._clock())
        own = ranks.at_work().where(RankRow.job_id == job_id, RankRow.worker == worker, RankRow.instance == instance)

        def work(session: Session) -> tuple[StoredJob | None, list[StoredJob]]:
            row_updates.check_quarantine(session, worker)
            changed = _abandon(session, session.scalars(own).all(), now)
            row = row_updates.row_of(session, job_id)
            if row.state in FINAL and not changed:
                raise illegal(job_id, JobState(row.state), [JobState.READY], "be claimed")
            _offer(session, worker, instance, job_id, now)
            changed += _start(session, {job_id: nodes}, now)
            seat = session.scalars(own).first()
            return None if seat is None else ranks.as_seated(session, seat), changed

        job, changed = await self._database.write(work)
        self._jobs.heard(changed)
        return job

    async def resume(self, worker: str, running: Collection[str]) -> StoredJob | None:
        """The rank that waits for this worker of the queue. If it had begun one and is not ``running`` it, the worker
        was restarted, and the job starts again."""
        values = {"worker": worker, "running": list(running)}
        if await self._database.read(lambda session: session.scalars(_ANY_LEFT, values).first() is None):
            return None

        def work(session: Session) -> tuple[StoredJob | None, list[StoredJob]]:
            changed = _abandon(session, session.scalars(_LEFT, values).all(), int(self._clock()))
            seat = session.scalars(_LEFT, values).first()
            return None if seat is None else ranks.as_seated(session, seat), changed

        job, changed = await self._database.write(work)
        self._jobs.heard(changed)
        return job


def _within_limit(jobs: Sequence[Queued]) -> list[str]:
    """The jobs that one offer names: the last one, for which the worker may be kept, and the first ones of each owner.

    Otherwise one owner could fill every offer with jobs that cannot start, and no later job would get a worker."""
    seen: Counter[str] = Counter()
    places = {}
    for job in jobs[:-1]:
        seen[job.owner] += 1
        places[job.job_id] = seen[job.owner]
    return [*sorted(places, key=places.__getitem__)[: _MOST_JOBS - 1], jobs[-1].job_id]


def _offer(session: Session, worker: str, instance: str, jobs: str, now: int) -> None:
    """Store an offer, unless another coordinator has just given this worker a rank."""
    seated = ranks.at_work().where(RankRow.worker == worker, RankRow.instance == instance, ~RankRow.begun)
    if session.scalars(seated.limit(1)).first() is None and row_updates.quarantine_of(session, worker) is None:
        session.merge(OfferRow(worker=worker, instance=instance, jobs=jobs, until=now + _OFFER_SECONDS))


def _start(session: Session, nodes: Mapping[str, int], now: int) -> list[StoredJob]:
    """Give each job that has enough offers its workers. Those that were started for it come first."""
    session.flush()
    session.execute(delete(OfferRow).where(OfferRow.until < now))
    offers = list(session.scalars(select(OfferRow).order_by(OfferRow.instance == "", OfferRow.worker)))
    started = []
    for job_id, count in nodes.items():
        chosen = [each for each in offers if job_id in each.jobs][:count]
        row = row_updates.row_of(session, job_id) if len(chosen) == count else None
        if row is None or row.state != JobState.READY or row.not_after <= now:
            continue
        ranks.clear(session, job_id)  # a coordinator of an earlier release leaves them
        for rank, each in enumerate(chosen):
            seat = RankRow(job_id=job_id, rank=rank, seat=secrets.token_hex(16), heartbeat_at=now)
            seat.worker, seat.instance = each.worker, each.instance
            session.add(seat)
            session.delete(each)
            offers.remove(each)
        started.append(row_updates.claim(session, row, chosen[0].worker, now, [each.worker for each in chosen[1:]]))
    session.flush()
    return started


def _waiting_for(session: Session, workers: Collection[str]) -> dict[str, StoredJob]:
    waiting = ranks.at_work().where(RankRow.worker.in_(workers), RankRow.instance == "", ~RankRow.begun)
    return {seat.worker: ranks.as_seated(session, seat) for seat in session.scalars(waiting)}


def _abandon(session: Session, own: Sequence[RankRow], now: int) -> list[StoredJob]:
    """End the attempts that a worker had begun before it asked for a job again."""
    changed = []
    for job_id, what in {each.job_id: f"rank {each.rank} on {each.worker}" for each in own if each.begun}.items():
        row = row_updates.row_of(session, job_id)
        row_updates.lose_rank(session, row, now, f"{what} was restarted")
        changed.append(job_of(row))
    return changed
