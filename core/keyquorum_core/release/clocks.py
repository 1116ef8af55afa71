"""Says whose clock is wrong, by comparing this machine's clock with those of its peers."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Final

from keyquorum_core.errors import KeyquorumError
from keyquorum_core.times import duration

__all__ = ["AHEAD", "EVIDENCE_SECONDS", "about_clocks", "compared"]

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
