"""Decides in which order ready jobs get workers.

The next turn goes to the owner who uses the least: each running job counts as its GPUs, and as one if it has none.
Among equals, it goes to the owner whose last turn is longest ago. An owner's own jobs go by priority, then by age. So
a priority never takes anything from another owner.
"""

from __future__ import annotations

import heapq
import itertools
from collections import Counter
from collections.abc import AsyncGenerator, Iterable
from dataclasses import dataclass, replace
from functools import cache, lru_cache, partial
from typing import Final

from sqlalchemy import Select, bindparam, func, select, tuple_
from sqlalchemy.orm import Session

from keyquorum_coordinator.jobs.dispatching.matching import JobRequirements
from keyquorum_coordinator.jobs.stored.live_artifacts import is_resumed
from keyquorum_coordinator.jobs.stored.states import HELD, JobState
from keyquorum_coordinator.storage.database import Database, JobRow
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.job.live_artifacts import RESUME_FEATURE
from keyquorum_core.job.manifest import peek_manifest

MAX_PRIORITY: Final = 100
_PAGE: Final = 32
_MAX_CACHED: Final = 100_000
_MAX_PARSED: Final = 1000
_ORDER: Final = (JobRow.niceness, JobRow.ready_at, JobRow.created_at, JobRow.created_micros, JobRow.job_id)
"""Jobs that became ready in the same second go in the order of their submits."""
_Position = tuple[int, int, int, int, str]
_START: Final[_Position] = (-MAX_PRIORITY, 0, 0, 0, "")
_READY: Final = JobRow.state == JobState.READY
_MANIFEST: Final = select(JobRow.manifest).where(JobRow.job_id == bindparam("job"))
_PLACE: Final = tuple(each.key for each in _ORDER)
_NEXT: Final = (
    select(*_ORDER, JobRow.owner)
    .where(_READY, JobRow.owner == bindparam("owner"), JobRow.not_after > bindparam("now"))
    .where(tuple_(*_ORDER) > tuple_(*(bindparam(each.key, type_=each.type) for each in _ORDER)))
    .order_by(*_ORDER)
    .limit(_PAGE)
)


def check_priority(priority: int) -> None:
    """Raises :class:`MalformedError` for a priority outside the range."""
    if abs(priority) > MAX_PRIORITY:
        raise MalformedError(
            Reason.MALFORMED, "invalid priority", expected=f"from -{MAX_PRIORITY} to {MAX_PRIORITY}", actual=priority
        )


@dataclass(frozen=True, slots=True)
class Queued:
    """A ready job. ``ready_at`` is unix seconds."""

    niceness: int
    ready_at: int
    job_id: str
    owner: str
    needs: JobRequirements


_Page = tuple[list[Queued], _Position | None]
"""An owner's next jobs, and where the next page begins, if there is one."""


class Queue:
    """Reads the ready jobs. Only one caller at a time may use :meth:`in_turn`."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._needs: dict[str, JobRequirements | None] = {}
        self._used: Counter[str] = Counter()
        self._last_turn: dict[str, int] = {}
        self._turns = itertools.count(1)

    async def in_turn(self, now: int) -> AsyncGenerator[Queued]:
        """The ready jobs in their order. Call :meth:`served` for each one that gets a worker."""

        def begin(session: Session) -> tuple[list[str], Counter[str], _Page | None]:
            owners, used = self._owners(session)
            return owners, used, self._page(owners[0], _START, now, session) if len(owners) == 1 else None

        owners, self._used, only = await self._database.read(begin)
        heap = sorted(self._place(owner) for owner in owners)
        pages: dict[str, list[Queued]] = {}
        after: dict[str, _Position | None] = dict.fromkeys(owners, _START)
        if only is not None:
            pages[owners[0]], after[owners[0]] = only
        while heap:
            owner = heap[0][-1]
            if pages.get(owner):
                yield pages[owner].pop(0)
                heapq.heapreplace(heap, self._place(owner))
            elif (last := after[owner]) is not None:
                pages[owner], after[owner] = await self._database.read(partial(self._page, owner, last, now))
            else:
                heapq.heappop(heap)

    def served(self, job: Queued) -> None:
        self._used[job.owner] += _weight(job.needs)
        self._last_turn[job.owner] = next(self._turns)

    async def everything(self) -> list[Queued]:
        """The ready jobs, in any order. After a start, each call adds at most 1,000, because it parses manifests."""

        def read(session: Session) -> list[Queued]:
            rows = session.execute(select(*_ORDER, JobRow.owner).where(_READY).limit(_MAX_CACHED // 2))
            parsed = itertools.count()
            wanted = [row for row in rows if row.job_id in self._needs or next(parsed) < _MAX_PARSED]
            return self._queued(session, wanted)

        return await self._database.read(read)

    def _place(self, owner: str) -> tuple[int, int, str]:
        return self._used[owner], self._last_turn.get(owner, 0), owner

    def _owners(self, session: Session) -> tuple[list[str], Counter[str]]:
        """The owners who have ready jobs, and what each owner uses."""
        owners = [owner for owner in session.scalars(_ready_owners()) if owner is not None]
        used: Counter[str] = Counter()
        if len(owners) > 1:
            held = select(*_ORDER, JobRow.owner).where(JobRow.state.in_(HELD))
            for job in self._queued(session, session.execute(held).all()):
                used[job.owner] += _weight(job.needs)
        return owners, used

    def _page(self, owner: str, after: _Position, now: int, session: Session) -> _Page:
        rows = session.execute(_NEXT, {"owner": owner, "now": now, **dict(zip(_PLACE, after, strict=True))}).all()
        if len(rows) < _PAGE:
            return self._queued(session, rows), None
        niceness, ready_at, created_at, micros, job_id, _ = rows[-1]
        return self._queued(session, rows), (niceness, ready_at or 0, created_at, micros, job_id)

    def _queued(self, session: Session, rows: Iterable[tuple[int, int | None, int, int, str, str]]) -> list[Queued]:
        if len(self._needs) > _MAX_CACHED:
            self._needs = {}
        known, out = self._needs, []
        for niceness, ready_at, _, _, job_id, owner in rows:
            if job_id not in known:
                known[job_id] = _read_needs(session, job_id)
            if (needs := known[job_id]) is not None:
                out.append(Queued(niceness, ready_at or 0, job_id, owner, needs))
        return out


@cache
def _ready_owners() -> Select[str | None]:
    """This jumps from owner to owner in the index. DISTINCT would read an entry for every job."""
    first = select(func.min(JobRow.owner).label("owner")).where(_READY)
    found = first.cte(recursive=True)
    following = first.where(JobRow.owner > found.c.owner).scalar_subquery()
    found = found.union_all(select(following).where(found.c.owner.is_not(None)))
    return select(found.c.owner)


def _read_needs(session: Session, job_id: str) -> JobRequirements | None:
    """None for a job that a coordinator of a later release admitted. It must not block the others."""
    envelope = session.scalar(_MANIFEST, {"job": job_id}) or b""
    try:
        needs = JobRequirements.of(peek_manifest(envelope))
    except MalformedError:
        return None
    # A worker of release 0.5 can fail to show a restored checkpoint to the job.
    return _shared(replace(needs, features=needs.features | {RESUME_FEATURE}) if is_resumed(session, job_id) else needs)


@lru_cache(maxsize=1024)
def _shared(needs: JobRequirements) -> JobRequirements:
    """One object for equal needs, to save memory."""
    return needs


def _weight(needs: JobRequirements) -> int:
    return max(1, needs.gpus) * needs.nodes
