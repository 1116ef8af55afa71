"""Custodians' word in the ledger that a roster is decided (docs/spec/ledger.md, "New rosters")."""

from __future__ import annotations

from collections.abc import Callable, Collection

from keyquorum_core.changes.decided import Decided
from keyquorum_core.changes.state import InForce
from keyquorum_core.changes.topics import ROSTER
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.operators.roster import Roster, peek_roster
from keyquorum_custodian.ledger.changes import Changes

__all__ = ["Confirmations", "is_confirmed"]


def is_confirmed(leaf: InForce, changes: Changes, installed: Roster, cosigned: Collection[str]) -> bool:
    """Whether a quorum of the ``installed`` roster has said that a roster's ``leaf`` is decided, and has ``cosigned``
    it in this log. Raises ``STORAGE``."""
    # The keys of earlier rosters may be stolen, and fewer than a quorum may all be corrupt.
    said = {each.id for each in installed.custodians if changes.has(changes.word(leaf, each.identity).topic)}
    # A word also fits a fork that has the same changes, and other releases.
    return installed.quorum_of().is_qualified(said.intersection(cosigned))


class Confirmations:
    """Offers this custodian's word. ``roster`` is the installed one. Used from the keystore's thread."""

    def __init__(self, roster: Roster, changes: Changes, identity: Identity, clock: Callable[[], float]) -> None:
        self._roster = roster
        self._changes = changes
        self._identity = identity
        self._clock = clock
        self._signed: tuple[Decided, bytes] | None = None

    def offers(self) -> list[bytes]:
        """The word for the newest decided roster, until the ledger has it. Raises ``STORAGE``."""
        leaf = self._changes.at(ROSTER.tag, self._changes.decided_size)  # decided in this log
        newest, me = self._changes.roster, self._identity.public
        # Version 1 has no earlier voters.
        if leaf is None or newest is None or ROSTER.read(leaf) == 1:
            return []
        said = self._changes.word(leaf, me)
        # Each content enters only once, so it must not come while the ledger's roster lacks these keys.
        if self._changes.has(said.topic) or all(each.identity != me for each in newest.custodians):
            return []
        if self._signed is None or self._signed[0] != said:
            # Witnesses can decide a continuation's leaf in the old log. Only the new log shows who has followed it.
            if peek_roster(leaf.content).log_key != self._roster.log_key:  # check
                return []
            self._signed = said, said.sign(self._identity, newest, int(self._clock()))
        return [self._signed[1]]
