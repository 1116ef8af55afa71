"""Tracks the workers that call this coordinator: their machines, their work, and why they get no jobs.

The records are kept in memory only. After a restart, a worker with a fault is offered a job once more, which costs the
job nothing.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import Final

from keyquorum_coordinator.jobs.dispatching.matching import (
    JobRequirements,
    Lack,
    Wait,
    WorkerCapacity,
    WorkerMachine,
    why_not,
)
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.quorum import Quorum

LIVE_SECONDS: Final = 60
"""A worker that sent nothing for this long is not counted. Idle ones call every 20 seconds, busy ones every 5."""
_KEPT_SECONDS: Final = 86_400
_MAX_KEPT: Final = 20_000
_FIRST_PAUSE: Final = 5
_LONGEST_PAUSE: Final = 3600
_UNSUITED_SECONDS: Final = 1200
"""How long a worker is not offered a job that it could not run. Meanwhile, a policy or an inventory may change."""


@dataclass(frozen=True, slots=True)
class Pause:
    """A time without jobs after a fault. Each fault in a row makes it three times as long, up to an hour."""

    error: KeyquorumError
    until: float
    seconds: float

    @staticmethod
    def after(error: KeyquorumError, before: Pause | None, now: float, longest: float = _LONGEST_PAUSE) -> Pause:
        # Jobs that run together come back together. One false refusal of each could cause the longest pause at once.
        if before is not None and now < before.until:
            return replace(before, error=error)
        seconds = _FIRST_PAUSE if before is None else min(longest, 3 * before.seconds)
        return Pause(error, now + seconds, seconds)

    def __str__(self) -> str:
        return f"{self.error.reason}: {self.error.message}"


@dataclass(slots=True)
class WorkerRecord:
    """One worker. Times are unix seconds."""

    name: str
    machine: WorkerMachine = field(default_factory=WorkerMachine)
    seen_at: float = 0.0
    jobs: dict[str, dict[str, KeyquorumError | None]] = field(default_factory=dict)
    """The jobs that it works on, each with the custodians' last answers: an error, or None for a share."""
    asking: bool = False
    """Whether it has asked for a job and has not got one since."""
    room: WorkerCapacity | None = None
    named: bool = False
    """Whether it was started for one job, and takes none from the queue."""
    refused_region: Pause | None = None
    """The custodians' refusal that names its region. For a while, this counts instead of the region that the worker
    names."""
    draining: bool = False
    fault: Pause | None = None
    """Its latest fault. It stays until the worker has completed a job."""
    unsuited: dict[str, Pause] = field(default_factory=dict)
    """Jobs that only this worker cannot run."""
    returned: str = ""
    """The last job that it gave back."""

    def state(self, now: float) -> str:
        if self.draining:
            return "draining"
        if self.jobs:
            return "working"
        return "paused" if self.paused(now) else "waiting"

    def paused(self, now: float) -> bool:
        return self.fault is not None and now < self.fault.until

    def asks_for(self, job_id: str) -> bool:
        """Whether it would take this job from the queue. :attr:`jobs` also has those of others with its name."""
        return self.asking and (self.room is None or job_id not in self.room.running)

    def refusals(self, job_id: str, quorum: Quorum) -> dict[str, KeyquorumError]:
        """The refusals that left the worker without a key, by custodian. Empty if it got one."""
        answers = self.jobs.get(job_id, {})
        if quorum.is_qualified(name for name, error in answers.items() if error is None):
            return {}
        return {name: error for name, error in answers.items() if error is not None}

    def why_not(self, job_id: str, needs: JobRequirements, now: float) -> Lack | None:
        """Why it does not get this job, even when it is free. None if it can."""
        if self.draining or self.named:
            return Lack(Wait.ANY_WORKER, "it is stopping" if self.draining else "it takes no jobs from the queue")
        if self.fault is not None and now < self.fault.until:
            return Lack(Wait.ACCEPTED_WORKER, f"it gets no jobs at present: {self.fault}")
        lack, unsuited = why_not(needs, self.machine), self.unsuited.get(job_id)
        if unsuited is None or now >= unsuited.until:
            return lack
        return Lack(lack.kind, f"{lack.text} ({unsuited})") if lack else Lack(Wait.ACCEPTED_WORKER, str(unsuited))


class WorkerRegistry:
    """The records of all workers, by name. ``clock`` returns unix seconds."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._records: dict[str, WorkerRecord] = {}

    def hear(self, name: str) -> WorkerRecord:
        """The worker's record, after a sign of life."""
        record = self._records.pop(name, None) or WorkerRecord(name)
        self._records[name] = record  # in the order of their last signs of life
        record.seen_at = self._clock()
        oldest = next(iter(self._records.values()))
        if len(self._records) > _MAX_KEPT or record.seen_at - oldest.seen_at > _KEPT_SECONDS:
            del self._records[oldest.name]
        return record

    def arrive(self, name: str, machine: WorkerMachine | None, room: WorkerCapacity | None = None) -> None:
        """Note that the worker waits for a job. ``machine`` is what it says about itself, if it does."""
        record = self.hear(name)
        record.jobs = {job: record.jobs.get(job, {}) for job in (room.running if room else ())}
        record.asking, record.draining, record.named, record.room = True, False, False, room
        if machine is not None and machine.instance != record.machine.instance:  # its admin may have repaired it
            record.fault = record.fault and replace(record.fault, until=0)
            record.refused_region = None
            record.unsuited.clear()
        record.machine = machine or WorkerMachine()
        if record.refused_region is not None and self._clock() < record.refused_region.until:
            record.machine = replace(record.machine, region=record.refused_region.error.actual)

    def begin(self, name: str, job_id: str) -> None:
        """Note that the worker got a job."""
        record = self.hear(name)
        record.jobs[job_id] = {}
        record.asking = record.draining = False

    def begin_named(self, name: str, job_id: str, machine: WorkerMachine | None) -> None:
        """Note that the worker got the job that it was started for."""
        record = self.hear(name)
        record.jobs[job_id] = {}
        if not record.asking:
            record.named, record.machine = True, machine or WorkerMachine()

    def end(self, name: str, job_id: str) -> None:
        """Note that the worker no longer has this job."""
        self.hear(name).jobs.pop(job_id, None)

    def leave(self, name: str) -> None:
        """Forget a worker that was stopped."""
        self._records.pop(name, None)

    def live(self) -> Iterator[WorkerRecord]:
        since = self._clock() - LIVE_SECONDS
        for record in reversed(self._records.values()):
            if record.seen_at < since:
                return
            yield record

    def now(self) -> float:
        return self._clock()

    def counts(self) -> dict[str, int]:
        """The number of live workers in each state."""
        return dict(Counter(record.state(self._clock()) for record in self.live()))

    # -- faults -------------------------------------------------------------------------------------------------------

    def obstacle(self, lacking_collateral: Collection[str]) -> str:
        """Why no worker can run jobs although some are running, or an empty string.

        One fault can be an accident, and a cluster without workers may start them on demand. So neither counts."""
        now = self._clock()
        reasons = dict.fromkeys(sorted(lacking_collateral), "it lacks the vendors' collateral")
        for record in self.live():
            fault = record.fault
            if fault is not None and record.state(now) == "paused" and fault.seconds > _FIRST_PAUSE:
                reasons.setdefault(record.name, f"it keeps failing with {fault}")
            elif record.name not in reasons:
                return ""
        return "; ".join(f"{name}: {why}" for name, why in islice(reasons.items(), 3))

    def blame(self, name: str, error: KeyquorumError) -> Pause:
        """Give the worker no jobs for a while."""
        record = self.hear(name)
        record.fault = Pause.after(error, record.fault, self._clock())
        return record.fault

    def part(self, name: str, job_id: str, error: KeyquorumError, *, is_certain: bool = True) -> None:
        """Do not offer the worker this job for a while. Unless the mismatch ``is_certain``, the pause begins short."""
        record, now = self.hear(name), self._clock()
        pause = Pause(error, now + _UNSUITED_SECONDS, _UNSUITED_SECONDS)
        # While an honest custodian restarts, a liar could keep each worker from this job, or from all of a region.
        if not is_certain:
            pause = Pause.after(error, record.unsuited.get(job_id), now, _UNSUITED_SECONDS)
        elif error.reason is Reason.REGION and error.actual:
            record.machine, record.refused_region = replace(record.machine, region=error.actual), pause
        # A pause that has ended stays for a while, so that the next one is longer.
        record.unsuited = {job: each for job, each in record.unsuited.items() if now < each.until + _UNSUITED_SECONDS}
        record.unsuited[job_id] = pause

    def prove(self, name: str, job_id: str) -> None:
        """Note that the worker has completed a job, so its fault is gone."""
        self.end(name, job_id)
        self.hear(name).fault = None
