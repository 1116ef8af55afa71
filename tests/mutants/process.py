"""A fork that collects one test file, and then runs single tests on request, with or without a check.

The fork has the imports of its parent, and keeps the fixtures between tests. So a run costs only the test itself.
"""

from __future__ import annotations

import contextlib
import inspect
import multiprocessing
import os
import signal
import tempfile
import time
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path

import pytest

from tests.mutants.checks import Switch, digest
from tests.support.processes.alone import ALONE

_START_SECONDS = 120
_END_SECONDS = 20


@dataclass(frozen=True)
class Outcome:
    """``passed`` is False also if the test hung or crashed. ``fired`` has the ids of the checks that objected."""

    passed: bool
    seconds: float
    fired: frozenset[str] = frozenset()


class FileProcess:
    """Starts when it is needed, and again after :meth:`stop`. Tests are named ``NAME@DIGEST-OF-THEIR-CODE``."""

    def __init__(self, file: Path, switch: Switch, *, with_slow: bool = True) -> None:
        self.with_slow = with_slow
        self._file = file
        self._switch = switch
        self._running: contextlib.ExitStack | None = None
        self._tests: list[str] = []

    def tests(self) -> list[str]:
        self._start()
        return self._tests

    def run(self, test: str, *, off: str = "", patience: float) -> Outcome:
        """Run a test with the check ``off`` removed, for at most ``patience`` seconds."""
        self._start()
        self._pipe.send((test, off))
        outcome = self._receive(patience)
        if outcome is None:
            self.stop(patience=0)
            return Outcome(passed=False, seconds=patience)
        return outcome

    def stop(self, patience: float = _END_SECONDS) -> None:
        if self._running is None:
            return
        with self._running:
            self._running = None
            self._pipe.close()
            self._child.join(patience)
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self._child.pid, signal.SIGKILL)  # with the services that a failed test left behind
            self._child.join()

    def _start(self) -> None:
        if self._running is not None:
            return
        self._running = contextlib.ExitStack()
        folder = self._running.enter_context(tempfile.TemporaryDirectory(prefix="m", ignore_cleanup_errors=True))
        self._pipe, theirs = multiprocessing.Pipe()
        self._child = multiprocessing.get_context("fork").Process(target=self._serve, args=(theirs, folder))
        self._child.start()
        theirs.close()
        tests = self._receive(_START_SECONDS)
        if tests is None:
            self.stop(patience=0)
            raise SystemExit(f"The tests of {self._file} cannot be collected. Run pytest on this file to see why.")
        self._tests = tests

    def _receive(self, patience: float):
        with contextlib.suppress(EOFError, ConnectionError):
            if self._pipe.poll(patience):
                return self._pipe.recv()
        return None

    def _serve(self, pipe: Connection, folder: str) -> None:
        self._pipe.close()
        os.setpgid(0, 0)
        os.environ[ALONE] = "1"  # a new process would have every check again
        os.environ["TMPDIR"] = tempfile.tempdir = folder
        nowhere = os.open(os.devnull, os.O_WRONLY)
        os.dup2(nowhere, 1)
        os.dup2(nowhere, 2)
        options = ["--tb=no", "--assert=plain", "-p", "no:cacheprovider", f"--basetemp={folder}/t"]
        options += [] if self.with_slow else ["--tier=quick"]
        pytest.main([*options, str(self._file)], plugins=[_OnRequest(pipe, self._switch)])


class _OnRequest:
    """The pytest plugin in the fork."""

    def __init__(self, pipe: Connection, switch: Switch) -> None:
        self._pipe = pipe
        self._switch = switch
        self._failed = False

    def pytest_runtest_logreport(self, report) -> None:
        self._failed |= report.failed

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session) -> bool:
        if session.testsfailed:
            return True
        versions = {each: digest(inspect.getsource(each)) for each in {item.function for item in session.items}}
        items = {f"{item.nodeid.partition('::')[2]}@{versions[item.function]}": item for item in session.items}
        self._pipe.send(list(items))
        with contextlib.suppress(EOFError):
            while True:
                test, off = self._pipe.recv()
                self._pipe.send(self._run(items[test], off))
        return True

    def _run(self, item, off: str) -> Outcome:
        self._failed = False
        self._switch.off, self._switch.fired = off, set()
        started = time.monotonic()
        # With the test's parent as the next item, pytest ends only the fixtures of this one test.
        item.ihook.pytest_runtest_protocol(item=item, nextitem=item.parent)
        self._switch.off = ""
        return Outcome(not self._failed, time.monotonic() - started, frozenset(self._switch.fired))
