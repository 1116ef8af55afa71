"""A circuit breaker for each custodian. After a few failures in a row it stops calls, and later tries one request.

This module does no I/O. Callers pass times in seconds, from a clock that never goes back. A refusal is an answer, not a
failure.
"""

from __future__ import annotations

from enum import StrEnum


class CircuitState(StrEnum):
    CLOSED = "closed"
    HALF_OPEN = "half-open"
    OPEN = "open"


class Circuit:
    """The circuit breaker of one custodian.

    ``threshold`` failures in a row open it for ``first_rest`` seconds. This time doubles with each failed trial, up to
    ``longest_rest``. When it is over, or after :meth:`recovered`, the circuit is half-open: one request may try.
    After :meth:`returned`, all may."""

    def __init__(self, *, threshold: int = 3, first_rest: float = 1.0, longest_rest: float = 30.0) -> None:
        self._threshold = threshold
        self._first_rest = first_rest
        self._longest_rest = longest_rest
        self._failures = 0
        self._rest = first_rest
        self._open_until: float | None = None  # None: closed
        self._trial_since: float | None = None
        self._has_returned = False

    def state(self, now: float) -> CircuitState:
        if self._open_until is None:
            return CircuitState.CLOSED
        return CircuitState.OPEN if now < self._open_until else CircuitState.HALF_OPEN

    def admit(self, now: float) -> bool:
        """Whether a request may be sent now. If the circuit is half-open, this request is the trial.

        If a trial has no result after ``longest_rest`` seconds, the next request becomes the trial."""
        if self._open_until is None or self._has_returned:
            return True
        if now < self._open_until:
            return False
        if self._trial_since is not None and now - self._trial_since < self._longest_rest:
            return False
        self._trial_since = now
        return True

    def succeeded(self) -> None:
        """Note an answer. This closes the circuit."""
        self._failures = 0
        self._rest = self._first_rest
        self._open_until = None
        self._trial_since = None

    def failed(self, now: float) -> None:
        """Note a failure: the custodian can't be reached, broke the connection, or gave a late or invalid answer."""
        self._failures += 1
        self._has_returned = False
        if self._open_until is not None:
            if now < self._open_until:
                return  # this request was sent before the circuit opened
            self._rest = min(2 * self._rest, self._longest_rest)
        elif self._failures < self._threshold:
            return
        self._open_until = now + self._rest
        self._trial_since = None

    def recovered(self, now: float) -> None:
        """Allow a trial now, because something other than a request showed that the custodian can be reached again."""
        if self._open_until is not None and now < self._open_until:
            self._open_until = now
            self._trial_since = None

    def returned(self, now: float) -> None:
        """Allow all requests until the next failure, because a custodian without a connection has answered.

        With a single trial, the requests beside it would fail although a quorum runs."""
        self.recovered(now)
        self._has_returned = True

    def __repr__(self) -> str:
        return f"Circuit(failures={self._failures}, open_until={self._open_until})"
