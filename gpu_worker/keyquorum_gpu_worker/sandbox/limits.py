"""Measures a running job, and says when it exceeds one of its manifest's limits.

The kernel's limits for memory are not used: they count address space, such as mapped files and CUDA's reservations.
The worker instead looks every :data:`LOOK_SECONDS` seconds, so a job can exceed a limit for that time. If the machine
runs out of memory meanwhile, the kernel kills the job's processes first.

Each look takes cheap estimates. The exact measurements read every mapping or visit every file. They are made when an
estimate says that a limit may be exceeded, and otherwise take about :data:`_SHARE` of the time.

A job that must end gets a grace period. The worker goes on measuring it, and kills it at once if it can no longer be
measured, or if it keeps growing beyond a limit.
"""

from __future__ import annotations

import math
import os
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from keyquorum_core.job.manifest import Resources
from keyquorum_core.times import duration
from keyquorum_gpu_worker.sandbox.gpu_usage import driver_memory, may_use_gpu
from keyquorum_gpu_worker.sandbox.namespaces import private_bytes_used
from keyquorum_gpu_worker.sandbox.processes import Usage, exact_memory, usage_of
from keyquorum_gpu_worker.sandbox.scratch import MAX_DEPTH, ScratchFolder, measure
from keyquorum_gpu_worker.sandbox.specification import most_processes

LOOK_SECONDS = 0.2
_HEADROOM = 0.25
"""The share of a limit by which a job that has exceeded it may still grow, because saving its state takes room."""
_SHARE = 0.005
_LONGEST_PAUSE = 30.0
_GPU_LOOKS = 10
"""After fewer looks, a program may have used its GPUs between two of them."""
_CANCELLED = ("cancelled", "the job was cancelled or given to another worker")


def setting(name: str) -> str:
    """Names a limit in a message."""
    return f"`{name}` under [resources] in job.toml"


def _over_limit(outcome: str, what: str, name: str) -> tuple[str, str]:
    return outcome, f"the job {what}; raise {setting(name)}"


def _next_time(began: float) -> float:
    """When to repeat a measurement that began at this CPU time of the thread."""
    return time.monotonic() + min((time.thread_time() - began) / _SHARE, _LONGEST_PAUSE)


@dataclass(frozen=True, slots=True)
class Grace:
    """How a job is stopped gently. By default, it is killed at once."""

    seconds: Callable[[], float] = lambda: 0.0
    """Called when the grace period begins. Returns its length."""
    asked: threading.Event = field(default_factory=threading.Event)
    """Set this to cancel the job with a grace period."""


class Watch:
    """Checks the limits of one job. ``verdict`` becomes (outcome, reason) when the job must end, and the first one
    stays. ``cancelled`` ends the job without a grace period, also in the middle of one."""

    def __init__(
        self,
        folder: ScratchFolder,
        resources: Resources,
        most_files: int,
        cancelled: threading.Event,
        using: Callable[[dict[str, int]], None],
        grace: Grace,
    ) -> None:
        self._grace = grace
        self._kill_at = math.inf
        self._ceilings: dict[str, float] = {}
        self._folder = folder
        self._resources = resources
        self._most_files = most_files
        self.most_processes = most_processes(resources)
        self._cancelled = cancelled
        self._using = using
        self._own = (folder.work, folder.output, folder.tmp)
        began = time.thread_time()
        self._before = measure(*self._own)
        self._count_at = _next_time(began)
        self._free = os.statvfs(folder.path)
        self._written = self._saved = self._files = 0
        self._counted_twice = 0
        self._exact_at = 0.0
        self._looks = 0
        self._has_used_gpu = False
        self._driver_bytes = self._file_bytes = 0
        self._driver_at = 0.0
        self.started = time.monotonic()
        self.verdict: tuple[str, str] | None = None

    @property
    def must_kill(self) -> bool:
        """Whether the job has no grace period left."""
        return time.monotonic() >= self._kill_at

    @property
    def left_gpus_unused(self) -> bool:
        """Whether the job has GPUs, and was watched long enough without using them."""
        return self._resources.gpus > 0 and self._looks >= _GPU_LOOKS and not self._has_used_gpu

    def look(self, pids: list[int]) -> None:
        """Measure the job whose processes these are."""
        limits = self._resources
        seconds = time.monotonic() - self.started
        if self._cancelled.is_set():
            self.verdict, self._kill_at = _CANCELLED, -math.inf
            return
        if self._grace.asked.is_set():
            self._stop(_CANCELLED)
        if seconds > limits.wall_seconds:
            what = f"ran longer than its limit of {duration(limits.wall_seconds)}"
            self._stop(_over_limit("timeout", what, "wall_seconds"))
        if len(pids) > self.most_processes:  # first, because measuring each of them would give a fork bomb time
            self._kill(_over_limit("failed", f"started more than {self.most_processes} processes", "cpus"))
        if self.must_kill:
            return
        private = private_bytes_used(pids)
        used = usage_of(pids, private, str(self._folder.served / "shm"))
        self._looks += 1
        # At the first look, the job's first process can still be the launcher, which hides its mappings.
        if limits.gpus and self._looks > 1 and not self._has_used_gpu:
            self._has_used_gpu = may_use_gpu(pids)
        memory = self._memory(pids, used, private)
        if self._count_is_due():
            self._count_files()
        written = self._written + used.unlinked_bytes
        self._using(
            {"seconds": int(seconds), "processes": used.processes, "memory_bytes": memory, "written_bytes": written}
        )
        self._check_size(memory, limits.memory_mib, "out-of-memory", "used more memory", "memory_mib")
        self._check_size(max(written, self._saved), limits.output_mib, "output-too-large", "wrote more", "output_mib")

    def _check_size(self, size: int, limit_mib: int, outcome: str, what: str, name: str) -> None:
        if size <= limit_mib << 20:
            return
        self._stop(_over_limit(outcome, f"{what} than its limit of {limit_mib} MiB", name))
        if size > self._ceilings.setdefault(name, size + _HEADROOM * (limit_mib << 20)):
            self._kill_at = -math.inf

    def _stop(self, verdict: tuple[str, str]) -> None:
        if self.verdict is None:
            self.verdict = verdict
            self._kill_at = min(self._kill_at, time.monotonic() + self._grace.seconds())

    def _kill(self, verdict: tuple[str, str]) -> None:
        self.verdict, self._kill_at = self.verdict or verdict, -math.inf

    def _memory(self, pids: list[int], used: Usage, private: dict[int, int]) -> int:
        """The resident memory includes mapped files of the job, and counts shared pages once for each process."""
        resident, most = used.memory_bytes, self._resources.memory_mib << 20
        served = measure(self._folder.served, most=self._most_files)
        if served.closed or served.depth > MAX_DEPTH or served.entries > self._most_files:
            self._kill_at = -math.inf  # it cannot be measured
            return most + 1
        estimate = resident + sum(private.values()) + served.size + sum(used.shared_files.values())
        if self._resources.gpus:
            estimate += self._driver_memory(pids, used, most - estimate + self._counted_twice)
        if estimate <= most:
            return estimate
        if estimate - self._counted_twice > most or time.monotonic() >= self._exact_at:
            began = time.thread_time()
            self._counted_twice = resident - exact_memory(pids, private, used.shared_files)
            self._exact_at = _next_time(began)
        return max(0, estimate - self._counted_twice)

    def _driver_memory(self, pids: list[int], used: Usage, room: int) -> int:
        """The driver's pages are among those of mapped files, so they can have grown only as much as those."""
        grown = used.mapped_file_bytes - self._file_bytes
        if self._driver_bytes + max(0, grown) > room or time.monotonic() >= self._driver_at:
            began = time.thread_time()
            self._driver_bytes, self._file_bytes = driver_memory(pids), used.mapped_file_bytes
            self._driver_at = _next_time(began)
        return self._driver_bytes

    def _count_is_due(self) -> bool:
        now = os.statvfs(self._folder.path)
        grown = (self._free.f_bfree - now.f_bfree) * now.f_frsize
        return (
            time.monotonic() >= self._count_at
            or max(self._written, self._saved) + grown > self._resources.output_mib << 20
            or self._files + self._free.f_ffree - now.f_ffree > self._most_files
        )

    def _count_files(self) -> None:
        began = time.thread_time()
        self._free = os.statvfs(self._folder.path)
        held = measure(*self._own, most=self._before.entries + self._most_files)
        saved = measure(self._folder.checkpoint, most=self._most_files)
        self._count_at = _next_time(began)
        self._written, self._saved = max(0, held.size - self._before.size), saved.size
        self._files = max(held.entries - self._before.entries, saved.entries)
        if self._files > self._most_files or any(each.depth > MAX_DEPTH or each.closed for each in (held, saved)):
            reason = (
                f"the job made more than {self._most_files} files, folders deeper than {MAX_DEPTH} levels, or a folder"
                " that cannot be read"
            )
            self._kill(("output-too-large", reason))
