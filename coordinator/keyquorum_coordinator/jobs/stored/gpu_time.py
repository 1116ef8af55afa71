"""Counts for how long each owner's jobs have held GPUs. Call each function inside a transaction.

An attempt counts from a worker's claim until the job leaves that worker, whatever its outcome. The sums outlast the
jobs, which their owners may delete.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Final

from sqlalchemy import func, select
from sqlalchemy.orm import Session

from keyquorum_coordinator.jobs.stored.gpu_tables import GpuDayRow, day_id
from keyquorum_coordinator.jobs.stored.rank_tables import RankRow
from keyquorum_coordinator.jobs.stored.states import HELD, JobState
from keyquorum_coordinator.storage.database import EventRow, JobRow
from keyquorum_coordinator.storage.index import durable_objects
from keyquorum_core.errors import MalformedError
from keyquorum_core.job.manifest import peek_manifest
from keyquorum_protos.v1 import coordinator_pb2 as pb

_DAY: Final = 86400
_PAGE_DAYS: Final = 32
_SILENT_SECONDS: Final = 300
"""How long a silent attempt still counts. After an outage or a restore, the coordinator notices its end much later."""


def count_attempt(session: Session, job: JobRow, now: int) -> None:
    """Add the attempt of a held job that ends now."""
    for day, gpu_seconds in _present_attempt(session, job, now):
        row = session.get(GpuDayRow, own_id := day_id(job.owner, day))
        if row is None:
            session.add(row := GpuDayRow(day_id=own_id, owner=job.owner, day=day, gpu_seconds=0))
        row.gpu_seconds += gpu_seconds
        session.flush()  # one transaction can end several jobs of an owner
        durable_objects.changed(session, durable_objects.GPU_DAY, own_id)


def report(owner: str | None, since: int, until: int, now: int, session: Session) -> pb.GpuTimeResponse:
    """The first days from ``since`` that begin before ``until``, for one owner or all. Running jobs count until now."""
    days = select(GpuDayRow).where(GpuDayRow.day >= since - since % _DAY, GpuDayRow.day < until)
    running = select(JobRow).where(JobRow.state.in_(HELD))
    if owner is not None:
        days, running = days.filter_by(owner=owner), running.filter_by(owner=owner)
    totals = Counter[tuple[int, str]]()
    for job in session.scalars(running):
        for day, gpu_seconds in _present_attempt(session, job, now):
            if since - _DAY < day < until:
                totals[day, job.owner] += gpu_seconds
    listed = days.with_only_columns(GpuDayRow.day).distinct().order_by(GpuDayRow.day)
    following = session.scalar(listed.offset(_PAGE_DAYS).limit(1)) or 0
    for row in session.scalars(days.where(GpuDayRow.day < (following or until))):
        totals[row.day, row.owner] += row.gpu_seconds
    page = sorted(entry for entry in totals.items() if entry[0][0] < (following or until))
    return pb.GpuTimeResponse(
        days=[pb.GpuDay(day=day, owner=name, gpu_seconds=gpu_seconds) for (day, name), gpu_seconds in page],
        next_since=following,
    )


def _present_attempt(session: Session, job: JobRow, now: int) -> Iterator[tuple[int, int]]:
    """Each day of a held job's attempt, with its GPU seconds."""
    try:
        manifest = peek_manifest(job.manifest)
    except MalformedError:  # a later release has admitted it; the job must be able to end all the same
        return
    if not (gpus := manifest.resources.gpus * manifest.options.nodes):
        return
    events = select(EventRow).filter_by(job_id=job.job_id)
    last = events.with_only_columns(func.max(EventRow.sequence))
    claim = session.scalar(last.filter_by(state=JobState.CLAIMED)) or 0
    before = session.scalar(last.where(EventRow.sequence < claim, EventRow.state != JobState.CLAIMED)) or 0
    began = events.with_only_columns(func.min(EventRow.time)).where(EventRow.sequence > before)
    of_ranks = session.scalar(select(func.max(RankRow.heartbeat_at)).where(RankRow.job_id == job.job_id))
    end = min(now, max(job.heartbeat_at or 0, of_ranks or 0) + _SILENT_SECONDS)
    start = min(end, (session.scalar(began) if claim else None) or end)
    for day in range(start - start % _DAY, end + 1, _DAY):
        yield day, gpus * (min(end, day + _DAY) - max(start, day))
