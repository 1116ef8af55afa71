"""Starts and stops the processes of the local cluster.

Each process is the console script that an operator would run. It prints a line when it is ready, and writes its log to
``logs/NAME.log``.
"""

from __future__ import annotations

import json
import os
import queue
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_core.times import duration
from keyquorum_local.layout import Layout, Spawn, program

_READY_SECONDS = 300.0  # a worker runs test jobs first; a process that ends is noticed at once
_STOP_SECONDS = 15.0


@dataclass(slots=True)
class Process:
    """The process of a custodian, the coordinator or a worker. ``ready`` is the JSON line that it printed."""

    name: str
    command: list[str]
    log: Path
    environment: dict[str, str] = field(repr=False)
    popen: subprocess.Popen[str] | None = None
    ready: dict[str, Any] = field(default_factory=dict)
    ends_with: signal.Signals = signal.SIGTERM
    spawn: Spawn = field(default=subprocess.Popen, repr=False)

    @property
    def pid(self) -> int:
        if self.popen is None:
            raise UnavailableError(Reason.UNAVAILABLE, f"{self.name} is not running")
        return self.popen.pid

    @property
    def alive(self) -> bool:
        return self.popen is not None and self.popen.poll() is None

    def launch(self) -> None:
        with self.log.open("ab") as log:
            self.popen = self.spawn(
                self.command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=log, text=True,
                env=self.environment, start_new_session=True,
            )  # fmt: skip

    def wait_ready(self, seconds: float = _READY_SECONDS) -> None:
        """Waits until the process is ready.

        Raises :class:`UnavailableError`, with the end of the log, if the process stops or takes too long.
        """
        process = self.popen
        if process is None or process.stdout is None:
            raise UnavailableError(Reason.UNAVAILABLE, f"{self.name} was not started")
        lines: queue.Queue[str] = queue.Queue()
        stdout = process.stdout

        def read() -> None:
            for line in stdout:
                lines.put(line)
            lines.put("")

        threading.Thread(target=read, daemon=True, name=f"{self.name} stdout").start()
        deadline = time.monotonic() + seconds
        while True:
            try:
                line = lines.get(timeout=max(0.0, deadline - time.monotonic()))
            except queue.Empty:
                raise self._failed(f"{self.name} was not ready within {duration(seconds)}") from None
            if not line:
                raise self._failed(f"{self.name} stopped before it was ready")
            if line.startswith("{") and json.loads(line).get("ready"):
                self.ready = json.loads(line)
                return

    def _failed(self, text: str) -> UnavailableError:
        tail = self.log.read_text(errors="replace")[-2000:].strip() if self.log.exists() else ""
        return UnavailableError(Reason.UNAVAILABLE, text, actual=tail, next_step=f"Read the log: {self.log}")

    def stop(self, seconds: float = _STOP_SECONDS) -> None:
        """Asks the process to stop, and kills it after ``seconds``."""
        if self.popen is None:
            return
        if self.popen.poll() is None:
            self.popen.send_signal(self.ends_with)
            try:
                self.popen.wait(seconds)
            except subprocess.TimeoutExpired:
                self.popen.kill()
        self._reap()

    def kill(self) -> None:
        """Kills the process, as in a crash."""
        if self.popen is not None:
            self.popen.kill()
            self._reap()

    def _reap(self) -> None:
        if self.popen is not None:
            self.popen.wait()
            if self.popen.stdout is not None:
                self.popen.stdout.close()
            self.popen = None


class Cluster:
    """All processes of one :class:`Layout`. As a context manager, it starts them and stops them at the end."""

    def __init__(
        self, layout: Layout, *, step: Callable[[str], None] = lambda text: None, spawn: Spawn = subprocess.Popen
    ) -> None:
        self.layout = layout
        self._spawn = spawn
        self._step = step
        self.custodians = {name: self._custodian(name) for name, _ in layout.custodians}
        self.coordinator = self._process("coordinator", "keyquorum-coordinator", "serve", layout.coordinator)
        self.worker, *self.other_workers = (self._worker(name, folder) for name, folder in layout.workers.items())

    def _worker(self, name: str, directory: Path) -> Process:
        process = self._process(name, "keyquorum-worker", "run", directory)
        process.ends_with = signal.SIGINT  # after SIGTERM, it would first complete its job
        return process

    def _process(self, name: str, script: str, verb: str, directory: Path, **environment: str) -> Process:
        inherited = {key: value for key, value in os.environ.items() if not key.startswith("KEYQUORUM_")}
        command = [*program(script), verb, "--dir", str(directory)]
        return Process(name, command, self.layout.logs / f"{name}.log", {**inherited, **environment}, spawn=self._spawn)

    def _custodian(self, name: str) -> Process:
        passphrase = self.layout.passphrase(name).read_text()
        return self._process(
            name, "keyquorum-custodian", "serve", self.layout.custodian(name), KEYQUORUM_PASSPHRASE=passphrase
        )

    @property
    def processes(self) -> list[Process]:
        return [*self.custodians.values(), self.coordinator, self.worker, *self.other_workers]

    def start(self, processes: Iterable[Process] | None = None) -> None:
        """Starts the processes at the same time and waits for each. If one fails, stops all of them."""
        chosen = list(self.processes if processes is None else processes)
        try:
            for process in chosen:
                process.launch()
            for process in chosen:
                process.wait_ready()
                self._step(f"{process.name} is ready (pid {process.pid})")
        except BaseException:
            self.stop()
            raise

    def stop(self) -> None:
        for process in reversed(self.processes):
            if process.popen is not None and process.alive:
                process.popen.send_signal(process.ends_with)
        for process in reversed(self.processes):
            process.stop()
        self._remove_leftovers()

    def _remove_leftovers(self) -> None:
        """A worker that crashed, or was killed because it stopped too slowly, leaves files in shared memory."""
        from keyquorum_gpu_worker.config import load_config
        from keyquorum_gpu_worker.leftovers import remove_leftovers

        for folder in self.layout.workers.values():
            with suppress(KeyquorumError):  # no worker runs with an invalid configuration
                remove_leftovers(load_config(folder))

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stop()
