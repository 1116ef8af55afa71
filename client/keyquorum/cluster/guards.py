"""Keeps track of the jobs that must not outlive their caller, and notices when its process is terminated."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from types import FrameType


class GuardedJobs:
    """The jobs of all open blocks of ``cancel_on_error``. Any thread may use it, also in a signal handler."""

    def __init__(self) -> None:
        self._blocks: dict[object, Sequence[str]] = {}
        self.notes: dict[str, str] = {}
        """What became of the jobs that were abandoned from outside their block, by id."""

    @contextmanager
    def holding(self, job_ids: Sequence[str]) -> Iterator[None]:
        self._blocks[block := object()] = job_ids
        try:
            yield
        finally:
            del self._blocks[block]
            for job_id in job_ids:
                self.notes.pop(job_id, None)

    def job_ids(self) -> list[str]:
        return sorted({job_id for job_ids in self._blocks.copy().values() for job_id in job_ids})


@contextmanager
def before_sigterm(action: Callable[[], None]) -> Iterator[None]:
    """In the main thread, run ``action`` before SIGTERM has its usual effect.

    By default, the signal ends Python without an exception. Airflow's handler raises none either, and SIGKILL
    follows."""
    usual = signal.getsignal(signal.SIGTERM)
    if threading.current_thread() is not threading.main_thread() or usual in (None, signal.SIG_IGN):
        yield
        return

    def handle(number: int, frame: FrameType | None) -> None:
        signal.signal(number, usual)
        action()
        signal.raise_signal(number)

    signal.signal(signal.SIGTERM, handle)
    try:
        yield
    finally:
        if signal.getsignal(signal.SIGTERM) is handle:  # the block may have set a handler of its own
            signal.signal(signal.SIGTERM, usual)
