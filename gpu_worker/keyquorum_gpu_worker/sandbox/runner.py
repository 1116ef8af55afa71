"""Runs one job in the sandbox, collects its output, and ends it if it exceeds a limit or is cancelled."""

from __future__ import annotations

import contextlib
import json
import os
import re
import selectors
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path

from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.job.gpu_choice import UNUSED_GPUS
from keyquorum_core.job.manifest import Resources
from keyquorum_gpu_worker.sandbox import kernel, spare
from keyquorum_gpu_worker.sandbox.early_start import HeadStart
from keyquorum_gpu_worker.sandbox.launcher import NO_PROGRAM
from keyquorum_gpu_worker.sandbox.limits import LOOK_SECONDS, Grace, Watch
from keyquorum_gpu_worker.sandbox.processes import children_of, descendants, end_all
from keyquorum_gpu_worker.sandbox.scratch import ScratchFolder
from keyquorum_gpu_worker.sandbox.specification import Setup, choose_user, specify

CHECK_SECONDS = 900
"""The limit for a job that checks the machine. It ends a job that hangs, and is far above what a slow machine needs."""
LOG_BYTES = 16 << 20
_MAX_REPORT = 64 << 10
_NOT_STARTED = "the job could not be started: "
_STEP_AND_CAUSE = re.compile(_NOT_STARTED + r"\w+: \w+(: \[Errno \d+\] [^:]*)?")


@dataclass(slots=True)
class JobRun:
    """The end of a job. ``log`` is its standard output and error in their order, at most :data:`LOG_BYTES` and a
    marker."""

    outcome: str
    """One of the manifest module's OUTCOMES."""
    exit_code: int
    """The process's exit code. A negative number is the signal that ended it."""
    reason: str
    log: bytearray = field(repr=False)
    layers: dict[str, object]
    """The protections that confined the job: namespaces, other_user, landlock (ABI) and seccomp."""
    seconds: float
    is_cut_off: bool = False
    """Whether a signal has ended the program, so that it may have been in the middle of writing a file."""
    has_succeeded: bool = False
    """Whether the program has exited with status 0, which it can also do in its grace period."""

    def move_names_to_log(self) -> None:
        """The reason is public, and that of a failed start names the program."""
        if harmless := _STEP_AND_CAUSE.match(self.reason):
            self.log += f"[keyquorum: {self.reason}]\n".encode(errors="replace")
            self.reason = harmless[0]


class _Output:
    """The job's log. Output above the limit is read and dropped, so that the job does not block."""

    def __init__(self, limit: int, printed: Callable[[bytes], None]) -> None:
        self._printed = printed
        self.kept = bytearray()
        self._limit = limit
        self._dropped = 0

    def read(self, log: int) -> bool:
        """Returns False at the log's end."""
        data = os.read(log, 1 << 16)
        kept = data[: self._limit - len(self.kept)]
        self.kept += kept
        self._dropped += len(data) - len(kept)
        if kept:
            self._printed(kept)
        return bool(data)

    def finish(self) -> bytearray:
        if self._dropped:
            self.kept += f"\n[keyquorum: log cut here, {self._dropped} bytes more]\n".encode()
        return self.kept


def run_job(
    entrypoint: tuple[str, ...],
    folder: ScratchFolder,
    resources: Resources,
    *,
    user: int | None,
    cancelled: threading.Event,
    log_bytes: int = LOG_BYTES,
    confined: Callable[[dict[str, object]], None] = lambda layers: None,
    using: Callable[[dict[str, int]], None] = lambda used: None,
    printed: Callable[[bytes], None] = lambda data: None,
    setup: Setup | None = None,
    begun: HeadStart | None = None,
    grace: Grace | None = None,
) -> JobRun:
    """Run a job to its end and end all of its processes. This blocks. A process can run only one job at a time.

    ``confined`` gets the protections just before the job starts. ``using`` gets the job's resource usage after every
    measurement, and ``printed`` each piece of the log that is kept. ``begun`` may have the job's sandbox already.
    ``cancelled`` kills the job at once. With ``grace``, it gets SIGTERM first when it reaches a limit.

    Raises :class:`RefusedError`: ``SANDBOX`` if the job could not be confined (it did not run) or could not be ended,
    and ``JOB_FAILED`` if a job without an image or data sets has no such program.
    """
    setup = setup or Setup()
    spec = specify(entrypoint, folder, resources, user, setup)
    waiting = None if begun is None else begun.take(spec)
    with contextlib.ExitStack() as stack:
        spared = set(children_of(os.getpid()))
        kernel.set_subreaper(True)
        stack.callback(kernel.set_subreaper, False)
        launcher = waiting or spare.take(spec.descriptors)
        stack.enter_context(launcher.report)
        # A template that was stopped is gone now. A process of the job could get its number, and outlive the job.
        spared &= set(children_of(os.getpid())) - {launcher.pid}
        output = _Output(log_bytes, printed)
        watch = Watch(folder, resources, setup.most_files, cancelled, using, grace or Grace())
        events = _Events(confined, setup.egress.values())
        to_launcher, log = launcher.spec, launcher.log
        try:
            with contextlib.suppress(BrokenPipeError):  # the launcher has already ended; its report says why
                if begun is not None and waiting:
                    launcher.report.sendall(begun.program(spec))
                else:
                    with to_launcher:
                        to_launcher.write(spec.to_json())
            _follow(launcher.pid, log.fileno(), launcher.report, output, events, watch)
        finally:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(launcher.pid, signal.SIGKILL)  # at once, so that no member of the group can fork meanwhile
            survivors = end_all(spared)
            _drain(log.fileno(), output)
            log.close()
            launcher.ended()
        seconds = time.monotonic() - watch.started
    # Only the sandbox looks for the program. The worker's own search would show the owner which files it has.
    missing = events.refused.startswith("exec:") and NO_PROGRAM in events.refused
    # The search can pass through a data set. An error would show its names without a review.
    if missing and setup.image is None and not setup.mounts:
        raise RefusedError(
            Reason.JOB_FAILED,
            "the job's entrypoint cannot be executed",
            expected="python, a program of the system, or an executable file in the bundle with a / in its name",
            actual=ascii(entrypoint[0][:80]),
        )
    return _conclude(output, events, watch, seconds, survivors)


class _Events:
    """Parses the launcher's reports."""

    def __init__(
        self, confined: Callable[[dict[str, object]], None], egress: Iterable[Callable[[socket.socket], None]]
    ) -> None:
        self._confined = confined
        self._egress = iter(egress)
        self._text = b""
        self.layers: dict[str, object] = {}
        self.jailed = False
        self.refused = ""
        self.ended: int | None = None
        """Exit code. A negative number is a signal."""

    def read(self, report: socket.socket) -> bool:
        """Returns False at the report's end."""
        try:
            data, listeners, _, _ = socket.recv_fds(report, 1 << 16, 1)
        except ConnectionResetError:  # a launcher that should wait has ended before it read its program
            return False
        for descriptor in listeners:
            next(self._egress)(socket.socket(fileno=descriptor))
        self._text += data
        if len(self._text) > _MAX_REPORT:
            raise RefusedError(Reason.SANDBOX, "the launcher's report is too long")
        *lines, self._text = self._text.split(b"\n")
        for line in lines:
            event = json.loads(line)
            if event["event"] == "jailed":
                self.layers, self.jailed = event["layers"], True
                self._confined(self.layers)
            elif event["event"] == "refused":
                self.refused = f"{event['step']}: {event['error']}"
            elif event["event"] == "ended":
                self.ended = -event["signal"] or event["code"]
        return bool(data)


def _follow(launcher: int, log: int, report: socket.socket, output: _Output, events: _Events, watch: Watch) -> None:
    """Read the job's output and check its limits, until it ends or must be killed."""
    os.set_blocking(log, False)
    terminated: set[int] = set()
    next_look = time.monotonic()
    with selectors.DefaultSelector() as selector:
        selector.register(log, selectors.EVENT_READ)
        selector.register(report, selectors.EVENT_READ)
        while True:
            for key, _ in selector.select(timeout=max(0.0, next_look - time.monotonic())):
                more = output.read(log) if key.fd == log else events.read(report)
                if not more:
                    selector.unregister(key.fd)
            if events.ended is not None or events.refused or report not in selector.get_map():
                return  # the launcher closed its report, so it has ended
            if time.monotonic() < next_look:
                continue
            watch.look(descendants(launcher, watch.most_processes))
            next_look = time.monotonic() + LOOK_SECONDS
            if watch.verdict is None:
                continue
            if watch.must_kill or not events.jailed:
                return
            if not terminated:
                with contextlib.suppress(OSError):  # the supervisor has just ended
                    report.send(b"\n", socket.MSG_DONTWAIT)
            supervisors = children_of(launcher) if events.layers["namespaces"] else [launcher]
            terminated |= _terminate(supervisors, terminated)


def _terminate(supervisors: Iterable[int], already: set[int]) -> set[int]:
    """Send SIGTERM to the job's first process, and to those whose parents have ended. Returns these processes.

    A program stops its own helpers. PyTorch would fail in the middle of a checkpoint if its data loaders ended."""
    processes = {pid for supervisor in supervisors for pid in children_of(supervisor)}
    for pid in processes - already:
        with contextlib.suppress(ProcessLookupError, FileNotFoundError, PermissionError):
            # In `python train.py | tee log`, the program's next line would break its pipe before it has saved.
            if Path(f"/proc/{pid}/comm").read_bytes() != b"tee\n":
                os.kill(pid, signal.SIGTERM)
    return processes


def _drain(log: int, output: _Output) -> None:
    """Read the rest of the job's output. All of its processes have ended."""
    try:
        while output.read(log):
            pass
    except OSError:
        return


def _conclude(output: _Output, events: _Events, watch: Watch, seconds: float, survivors: list[int]) -> JobRun:
    log = output.finish()
    if watch.left_gpus_unused:
        log += UNUSED_GPUS if not log or log.endswith(b"\n") else b"\n" + UNUSED_GPUS
    if events.refused.startswith(("exec:", "folder:")):
        return JobRun("failed", 127, _NOT_STARTED + events.refused, log, events.layers, seconds)
    if events.refused or (not events.jailed and watch.verdict is None):
        raise RefusedError(
            Reason.SANDBOX,
            "the job was not run because it could not be confined",
            expected="a seccomp filter, and Landlock, another user or a root folder of its own",
            actual=events.refused or log[-300:].decode("utf-8", "replace") or "the launcher ended without a report",
        )
    if survivors:
        # These processes could change the output while the worker reads it.
        raise RefusedError(
            Reason.SANDBOX,
            "some of the job's processes could not be ended, so its output was not used",
            expected="no running processes",
            actual=f"{len(survivors)} processes stuck in system calls",
            next_step="Restart the worker's machine.",
        )
    is_cut_off = events.ended is None or events.ended < 0
    if watch.verdict is not None:
        outcome, reason = watch.verdict
        return JobRun(outcome, -9, reason, log, events.layers, seconds, is_cut_off, events.ended == 0)
    if events.ended is None:
        return JobRun("failed", -9, "the job's supervisor was killed", log, events.layers, seconds, is_cut_off)
    if events.ended == 0:
        return JobRun("completed", 0, "", log, events.layers, seconds, has_succeeded=True)
    how = f"ended by signal {-events.ended}" if events.ended < 0 else f"ended with status {events.ended}"
    return JobRun("failed", events.ended, f"the job {how}", log, events.layers, seconds, is_cut_off)


def probe(base: Path) -> dict[str, object]:
    """Check that this machine can confine jobs by running one that does nothing. Returns the protections in use.

    The worker calls this at its start, before it asks for any key. Raises :class:`RefusedError` (``SANDBOX``).
    """
    user = choose_user(base)
    with ScratchFolder(base, user) as folder:
        run = run_job(
            ("python", "-I", "-S", "-c", "pass"),
            folder,
            Resources(cpus=1, memory_mib=256, gpus=0, wall_seconds=CHECK_SECONDS, output_mib=1),
            user=user,
            cancelled=threading.Event(),
        )
    if run.outcome != "completed":
        raise RefusedError(
            Reason.SANDBOX,
            "a test job that does nothing failed on this machine",
            expected="completed",
            actual=f"{run.outcome}: {run.reason}: {run.log[-300:].decode('utf-8', 'replace')}",
        )
    return run.layers
