"""Recent latency of one custodian: a weighted mean for ranking, and the 95th percentile for hedging."""

from __future__ import annotations

from collections import deque

_WEIGHT = 0.2
_WINDOW = 128
_FEW = 4
_REFRESH = 16  # samples between two sorts of the window


class Latency:
    """All values are in seconds, and 0 before the first sample."""

    def __init__(self) -> None:
        self.mean = 0.0
        self.p95 = 0.0
        self._samples: deque[float] = deque(maxlen=_WINDOW)
        self._since_sort = 0

    @property
    def least(self) -> float:
        """The lowest of the last few values, which a short load does not raise. 0 while there are too few."""
        return min(self._samples[-back] for back in range(1, _FEW + 1)) if len(self._samples) >= _FEW else 0.0

    def add(self, seconds: float) -> None:
        samples = self._samples
        self.mean = seconds if not samples else self.mean + _WEIGHT * (seconds - self.mean)
        samples.append(seconds)
        self._since_sort += 1
        if self._since_sort >= _REFRESH or len(samples) <= _REFRESH:
            self._since_sort = 0
            ordered = sorted(samples)
            self.p95 = ordered[min(len(ordered) - 1, int(0.95 * len(ordered)))]
