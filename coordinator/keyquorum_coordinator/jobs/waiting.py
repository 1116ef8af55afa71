"""Explains what ready jobs wait for, to their owners and in metrics."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping

from keyquorum_coordinator.jobs.matching import Lack, Needs, Wait
from keyquorum_coordinator.jobs.workers import Pause, WorkerRecord

__all__ = ["Outlook"]

_MAX_REASONS = 5


class Outlook:
    """The workers at one moment. ``held_up`` has the jobs for which the custodians released no key."""

    def __init__(self, workers: Iterable[WorkerRecord], held_up: Mapping[str, Pause], now: float) -> None:
        self._workers = sorted(workers, key=lambda record: record.name)
        self._held_up = held_up
        self._now = now
        self._refused = {job for record in self._workers for job in record.unsuited}
        self._known: dict[tuple[str, Needs], Lack] = {}

    def of(self, job_id: str, needs: Needs) -> Lack:
        """What this ready job waits for."""
        held_up = self._held_up.get(job_id)
        if held_up is not None and self._now < held_up.until:
            return Lack(Wait.CUSTODIANS, f"the custodians: {held_up}")
        case = job_id if job_id in self._refused else "", needs  # most jobs have the same answer as many others
        if case not in self._known:
            self._known[case] = self._explain(*case)
        return self._known[case]

    def _explain(self, job_id: str, needs: Needs) -> Lack:
        if not self._workers:
            return Lack(Wait.ANY_WORKER, "a worker: none is connected to this coordinator")
        lacks = [record.why_not(job_id, needs, self._now) for record in self._workers]
        if None in lacks:
            return Lack(Wait.FREE_WORKER, f"a free worker: {lacks.count(None)} of {len(lacks)} can run it")
        reasons = Counter(lack for lack in lacks if lack).most_common(_MAX_REASONS)
        named = [
            f"{self._workers[lacks.index(lack)].name}{f' and {count - 1} more' if count > 1 else ''}: {lack.text}"
            for lack, count in reasons
        ]
        return Lack(reasons[0][0].kind, f"a worker that can run it. None can: {'; '.join(named)}")
