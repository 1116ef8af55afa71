"""Which earlier quorum rules still accept new work after a roster change (docs/spec/roster.md, "The previous rule").

Renewing a key for a new committee needs every custodian and every admin. If the change has removed no custodian, the
key's current epoch takes new work in the meantime, for at most a week.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from keyquorum_core.operators.roster import Roster
from keyquorum_core.quorum import Quorum

GRACE_SECONDS: Final = 7 * 86400


@dataclass(frozen=True, slots=True)
class PreviousRule:
    """An active epoch with the committee and rule of ``roster`` takes new work before the unix time ``until``."""

    roster: Roster
    """The last roster that had this rule."""
    until: int


def previous_rules(present: Roster, find: Callable[[str], Roster | None], now: int) -> dict[Quorum, PreviousRule]:
    """The rules other than that of ``present`` whose active epochs take new work at the unix time ``now``.

    ``find`` returns the roster with a digest. A rule does not count if a roster since then cannot be found."""
    rules: dict[Quorum, PreviousRule] = {}
    later = [present]
    while later[-1].previous and now < (until := later[-1].issued_at + GRACE_SECONDS):
        roster = find(later[-1].previous)
        # Anyone can invent a roster. Under the protocol of 0.2, only the coordinator says which epoch is active.
        if roster is None or roster.digest != later[-1].previous or not roster.cluster_id:
            break
        # A removed custodian, or a thief of replaced keys, has seeds of the epoch.
        if all(_keeps_custodians(roster, successor) for successor in later):
            rules.setdefault(roster.quorum_of(), PreviousRule(roster, until))
        later.append(roster)
    return {rule: previous for rule, previous in rules.items() if rule != present.quorum_of()}


def _keeps_custodians(before: Roster, after: Roster) -> bool:
    identities = {custodian.id: custodian.identity for custodian in after.custodians}
    return all(identities.get(custodian.id) == custodian.identity for custodian in before.custodians)
