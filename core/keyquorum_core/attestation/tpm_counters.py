"""Checks a TPM's counters and clock, to refuse old quotes and to notice restarts.

Every quote contains how often the TPM was reset (``resetCount``), how often it was resumed since then
(``restartCount``), and how long it has been powered (``clock``). :func:`check_later` is for a worker's first quote: the
counters can be higher than in the TPM's last quote. :func:`proceed` is for later quotes during a lease: the counters
must be the same, because a restarted machine must be appraised again.
"""

from __future__ import annotations

import hmac
from dataclasses import dataclass

from keyquorum_core.errors import Reason, RefusedError


@dataclass(frozen=True, slots=True)
class QuoteState:
    """A TPM's counters and clock at the last accepted quote. A custodian stores them for each AK."""

    ak: str
    """Fingerprint of the AK."""
    reset_count: int
    restart_count: int
    clock: int
    """Milliseconds."""
    firmware_version: int


def check_later(previous: QuoteState, state: QuoteState, *, clock_is_safe: bool) -> None:
    """Check that a quote was made after the previous one.

    The reset counter must not go back. Without a reset, the restart counter must not go back, and the clock must go
    forward. After a reset, the clock can go back if the TPM says that this is possible (``clock_is_safe`` is false),
    because it lost power before it saved the clock.

    Raises :class:`RefusedError` ``STALE``, and ``PROVENANCE`` if ``previous`` belongs to another AK.
    """
    _check_same_ak(previous, state)
    if state.reset_count < previous.reset_count:
        raise _stale("the TPM's reset counter went back", f"at least {previous.reset_count}", state.reset_count)
    was_reset = state.reset_count > previous.reset_count
    if not was_reset and state.restart_count < previous.restart_count:
        raise _stale("the TPM's restart counter went back", f"at least {previous.restart_count}", state.restart_count)
    if state.clock <= previous.clock and not (was_reset and not clock_is_safe):
        raise _stale("the TPM's clock did not go on", f"more than {previous.clock} ms", f"{state.clock} ms")


def proceed(previous: QuoteState, state: QuoteState) -> None:
    """Check that the TPM was not restarted since the worker's previous quote, and that its clock went forward.

    Raises :class:`RefusedError` ``STALE``, and ``PROVENANCE`` if ``previous`` belongs to another AK.
    """
    _check_same_ak(previous, state)
    for what, before, after in (
        ("was reset", previous.reset_count, state.reset_count),
        ("was restarted or resumed", previous.restart_count, state.restart_count),
        ("got another firmware version", previous.firmware_version, state.firmware_version),
    ):
        if before != after:
            raise _stale(f"the TPM {what} since the worker was appraised", before, after)
    if state.clock <= previous.clock:
        raise _stale("the TPM's clock did not go on", f"more than {previous.clock} ms", f"{state.clock} ms")


def _check_same_ak(previous: QuoteState, state: QuoteState) -> None:
    if not hmac.compare_digest(previous.ak, state.ak):
        raise RefusedError(
            Reason.PROVENANCE,
            "the quote is not signed by the same TPM as before",
            expected=previous.ak,
            actual=state.ak,
        )


def _stale(message: str, expected: object, actual: object) -> RefusedError:
    return RefusedError(
        Reason.STALE, message, expected=expected, actual=actual, next_step="have the worker attest again"
    )
