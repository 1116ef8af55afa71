"""The voters of one roster, as a custodian with another roster counts them (docs/spec/ledger.md, "New rosters")."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping

from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.deciding import is_deciding, meets_deciding_sets
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.operators.roster import Roster

__all__ = ["Voters"]


class Voters:
    """Raises :class:`RefusedError` (``LEDGER_ORIGIN``) for a roster without a log."""

    def __init__(self, roster: Roster) -> None:
        trust = roster.log_trust()
        if trust is None:
            raise RefusedError(Reason.LEDGER_ORIGIN, "the roster names no ledger")
        self.roster = roster
        self.trust = trust
        self.custodians = frozenset(trust.quorum.ids)

    def remaining(self, other: Roster, renewed: Callable[[PublicIdentity, PublicIdentity], bool]) -> set[str]:
        """The voters that are the same party in ``other``: with the same keys, or with keys that it has ``renewed``.

        A name alone proves nothing, because the successor of a lost custodian does not know what that one cosigned.
        """
        theirs = {each.id: each for each in other.custodians}
        found = {
            each.id
            for each in self.roster.custodians
            if each.id in theirs
            if each.witness_key == theirs[each.id].witness_key or renewed(each.identity, theirs[each.id].identity)
        }
        witnesses = {each.name: each.keys for each in other.independent}
        return found | {each.name for each in self.roster.independent if witnesses.get(each.name) == each.keys}

    def replaced_in(self, later: Roster) -> set[str]:
        """The custodians whose keys that roster has removed or replaced."""
        keys = {each.id: each.witness_key for each in later.custodians}
        return {each.id for each in self.roster.custodians if keys.get(each.id) != each.witness_key}

    def could_deceive(
        self, absent: set[str], later: Roster, *, stolen: set[str], cosigned: set[str], reader: str
    ) -> bool:
        """Whether an attacker without a quorum of the ``later`` roster could keep a fork going for these custodians,
        which have missed that roster.

        The attacker also has the ``stolen`` custodians' keys of this roster. ``cosigned`` are the remaining voters that
        have cosigned the later one, and ``reader`` is the custodian that asks.
        """
        # Witnesses cosign both logs, so they alone keep the old one going. A lost roster could have added some.
        if self.roster.log_key != later.log_key:
            return True
        # A thief could have cosigned for an absent custodian, while the witnesses followed that custodian's fork.
        # Only as many witnesses as can decide exclude that, because a corrupt one cosigns both histories.
        if absent & stolen and len(self.trust.independent.keys() & cosigned) < self.trust.needed:
            return True
        is_voter = reader in self.custodians - stolen
        for corrupt in later.quorum_of().maximal_unqualified_sets:
            # The rule is stricter. The absent ones may still count the voters of an even smaller committee.
            if self.trust.quorum.is_qualified(corrupt):
                return True
            held = {*stolen, *corrupt}
            # These keys could certify any epoch. That retires the real ones, although witnesses never decide it.
            if self.could_decide(held):
                return True
            # The reader cosigns no fork. But custodians that return after an approved removal may not need it.
            if is_voter and not self.trust.quorum.is_qualified(held):
                held.discard(reader)
            if self.trust.decides({*held, *absent}):
                return True
        return False

    def reached(self, values: Mapping[str, int], remaining: Collection[str]) -> int:
        """The highest time or size that enough of the ``remaining`` voters have reached to decide; or 0."""
        return self.trust.decided_at({name: value for name, value in values.items() if name in remaining})

    def could_decide(self, custodians: Collection[str]) -> bool:
        """Whether these custodians are a deciding set, if no witness counts."""
        return is_deciding(self.trust.quorum, custodians)

    def know_decisions(self, custodians: Collection[str]) -> bool:
        """Whether every deciding set has an honest member among these custodians, if no witness counts."""
        return meets_deciding_sets(self.trust.quorum, custodians)

    def introduce(self, cosigned: Collection[str], newcomer: str, excused: Collection[str]) -> bool:
        """Whether these cosigners know every decision so far, which ``newcomer`` has never heard of or has forgotten.

        Its admin has approved that it goes on without the ``excused`` custodians.
        """
        others = {*cosigned, *excused} - {newcomer}
        # Under some rules, even all others are too few.
        if not self.know_decisions(others) and not self.custodians <= {*others, newcomer}:
            return False
        # The remaining witnesses could have decided another history.
        return not self.trust.independent or len(self.trust.independent.keys() - others) < self.trust.needed
