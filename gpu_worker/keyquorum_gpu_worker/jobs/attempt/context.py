"""The connections, clocks and settings that a worker uses for all of its jobs."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path

from keyquorum_core.errors import KeyquorumError, UnavailableError
from keyquorum_core.operators.roster import Roster
from keyquorum_gpu_worker.cluster.connection import CoordinatorLink
from keyquorum_gpu_worker.cluster.heartbeat import HEARTBEAT_SECONDS, Heartbeat
from keyquorum_gpu_worker.cluster.telemetry import TELEMETRY_SECONDS
from keyquorum_gpu_worker.evidence import Collection
from keyquorum_gpu_worker.jobs.environment.provider import Provider
from keyquorum_gpu_worker.lease import boottime
from keyquorum_gpu_worker.machine.shares import MachinePart
from keyquorum_gpu_worker.sandbox.runner import LOG_BYTES
from keyquorum_runtime.caller.transfer import Waits


class JobLostError(UnavailableError):
    """The job was cancelled or given to another worker."""


class JobInterruptedError(JobLostError):
    """The signal that stops this worker has also ended the job's processes. Another worker can continue the job."""


@dataclass(frozen=True, slots=True)
class Surroundings:
    """The connections, clocks and settings that all jobs share. ``said(event, values)`` writes to the log and never
    gets a secret."""

    link: CoordinatorLink
    roster: Roster
    sources: Collection
    scratch: Path
    provider: Provider
    newest_roster: Callable[[], Awaitable[Roster]]
    """Returns the cluster's newest roster for a lease: the committee can change while a job waits or runs."""
    said: Callable[[str, dict[str, object]], None] = lambda event, values: None
    clock: Callable[[], float] = time.time
    lease_clock: Callable[[], float] = boottime
    heartbeat_seconds: float = HEARTBEAT_SECONDS
    gather_seconds: float = 0.0
    """As ``gather`` of :class:`Heartbeat`."""
    release_patience: float = 30.0
    telemetry_seconds: float = TELEMETRY_SECONDS
    telling_seconds: float = 30.0
    """How many seconds the worker tries to tell the coordinator that a lease has ended. The job was stopped before."""
    log_bytes: int = LOG_BYTES
    machine: MachinePart = field(default_factory=MachinePart)
    """What this process may give to its job."""
    beside_others: bool = False
    """Whether the worker may run other jobs at the same time."""
    draining: Callable[[], bool] = lambda: False
    """Whether the worker will be stopped soon."""

    def waits(self, beat: Heartbeat, step: str) -> Waits:
        """Tells the coordinator, and so the owner, why a transfer waits."""

        def tell(error: KeyquorumError) -> None:
            self.said("the transfer waits and will be tried again", {"step": step, **error.as_dict()})
            why = f"{error.message}: {error.actual}" if error.actual else error.message
            beat.enter(step, f"waiting to try again: {error.reason}: {why}")

        return tell
