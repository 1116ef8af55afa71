"""Says whose clock is wrong, by comparing this machine's clock with those of its peers."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Final

from keyquorum_core.errors import KeyquorumError
from keyquorum_core.quorum import Quorum
from keyquorum_core.times import duration

TOLERANCE: Final = 10
"""A coordinator keeps its own time while it is within so many seconds of a quorum\'s."""

AHEAD: Final = "clock_ahead"
"""The detail of an error with the seconds by which the peer's clock is ahead of this machine's; negative if behind."""
EVIDENCE_SECONDS: Final = "evidence_seconds"
"""The detail of a worker's error with the time that its evidence took, if that was too long for the nonces."""


def compared(ahead: float) -> str:
    """Completes a sentence about a clock that is ``ahead`` by so many seconds: ``3 min ahead of``, or ``… behind``."""
    return f"{duration(round(abs(ahead)))} {'ahead of' if ahead > 0 else 'behind'}"


def about_clocks(errors: Mapping[str, KeyquorumError | None], asked: Iterable[str]) -> str:
    """A sentence that names this machine, if its clock differs from those of all ``asked`` peers, of which there are
    several. Otherwise empty. ``errors`` has the peers' errors by name."""
    ahead = {}
    for name in asked:
        error = errors.get(name)
        # A refusal is not signed, so the coordinator can write any text there.
        if error is None or not re.fullmatch("-?[0-9]{1,12}", error.details.get(AHEAD, "")):
            return ""
        ahead[name] = int(error.details[AHEAD])
    signs = {seconds > 0 for seconds in ahead.values()}
    if len(ahead) < 2 or len(signs) > 1:
        return ""
    middle = sorted(ahead.values())[len(ahead) // 2]
    return f"this machine's clock is about {compared(-middle)} the clocks of {', '.join(sorted(ahead))}"


def range_of_quorum(times: Mapping[str, float], quorum: Quorum) -> tuple[float, float] | None:
    """The latest time that a quorum of these custodians has reached, and the earliest that a quorum has not passed.

    A clock outside this range contradicts a whole quorum. None if these custodians are no quorum."""
    if not quorum.is_qualified(times):
        return None

    def first_quorum(order: list[str]) -> float:
        return next(times[name] for count, name in enumerate(order, 1) if quorum.is_qualified(order[:count]))

    ascending = sorted(times, key=times.__getitem__)
    reached = first_quorum(ascending[::-1])
    not_passed = first_quorum(ascending)
    # Two quorums without a common custodian can contradict each other. No clock between them is known to be wrong.
    return min(reached, not_passed), max(reached, not_passed)


def wrong_clocks(skews: Mapping[str, float], quorum: Quorum, tolerance: float) -> tuple[float, dict[str, float]]:
    """How many seconds the coordinator's clock is ahead, or 0. And the same for each custodian with a wrong clock.

    ``skews`` has each custodian's time minus that of the coordinator's machine."""
    lowest, highest = range_of_quorum(skews, quorum) or (0.0, 0.0)
    true_skew = lowest if lowest > tolerance else highest if highest < -tolerance else 0.0
    errors = {name: skew - true_skew for name, skew in skews.items()}
    return -true_skew, {name: error for name, error in errors.items() if abs(error) > tolerance}
