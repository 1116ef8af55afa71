"""Where a new member's trust starts: at an operator, and at the roster that this operator uses today.

Operators who have left can still sign a successor of a roster of their time. So a member must not start at an earlier
roster than the present one.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from keyquorum_core.encoding.transcript import H
from keyquorum_core.joining.fingerprint_phrase import words_of
from keyquorum_core.joining.request import JoinRequest
from keyquorum_core.operators.roster import Roster

_FOUNDING_SECONDS: Final = 3600
"""A first roster may be this much older than the request of a founding member."""


def sponsor_phrase(operator: JoinRequest, roster: str) -> str:
    """The words that an operator reads to a new member. ``roster`` is the present roster's digest, or empty before the
    first roster."""
    if not roster:
        return operator.words
    return words_of(H("keyquorum/v1/sponsor", bytes.fromhex(operator.digest), bytes.fromhex(roster)).hex())


@dataclass(frozen=True, slots=True)
class Sponsor:
    """The operator whose words a member typed, and the digest of the ``roster`` that these words cover.

    ``asked_at`` is when the member made its own request, in unix seconds. ``is_reached`` is false from when the
    words are typed until the member has joined through that roster.
    """

    request: JoinRequest
    roster: str = ""
    asked_at: int = 0
    is_reached: bool = True

    def may_begin_with(self, first: Roster) -> bool:
        """Whether a chain may begin with ``first``. Words without a roster count only while a cluster is founded."""
        return bool(self.roster) or first.issued_at >= self.asked_at - _FOUNDING_SECONDS
