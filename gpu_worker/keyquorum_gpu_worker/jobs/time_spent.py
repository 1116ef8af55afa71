"""Divides an attempt's time among its steps, so that the owner sees for what the GPUs have waited."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager

from keyquorum_core.job.telemetry import TIMED_STEPS


class TimeSpent:
    """Starts when the worker has claimed the job."""

    def __init__(self) -> None:
        self._began = time.monotonic()
        self._seconds = dict.fromkeys(TIMED_STEPS, 0.0)

    @contextmanager
    def on(self, step: str) -> Iterator[None]:
        """Count the time of the block for this step."""
        began = time.monotonic()
        try:
            yield
        finally:
            self._seconds[step] += time.monotonic() - began

    def note_stalls(self, seconds: float) -> None:
        """The program has waited this long for the blocks of streamed data sets."""
        seconds = min(seconds, self._seconds["program"])
        self._seconds["program"] -= seconds
        self._seconds["data"] += seconds

    def milliseconds(self) -> dict[str, int]:
        """The values of the telemetry event ``ended``."""
        seconds = self._seconds | {"total": time.monotonic() - self._began}
        return {f"{step}_ms": int(1000 * spent) for step, spent in seconds.items()}
