"""The change with which a custodian says that a roster is decided (docs/spec/ledger.md, "New rosters").

A newcomer cannot verify that by itself, once the voters of earlier rosters have left.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from keyquorum_core.changes.state import Effect, LedgerState, verify_signed_declaration
from keyquorum_core.changes.topics import Topic
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.encoding.record_fields import Sha256, check_members, read_members, write_members
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.operators.bulletin import Bulletin, peek_bulletin, sign_bulletin
from keyquorum_core.operators.roster import Roster

KIND: Final = "decided"


@dataclass(frozen=True, slots=True)
class CommitDeclaration:
    """The custodian with the fingerprint ``custodian`` takes ``history`` as decided, which ends with a roster."""

    history: Sha256
    custodian: Sha256

    def __post_init__(self) -> None:
        check_members(self, KIND)

    @property
    def topic(self) -> Topic:
        return Topic(KIND, f"{self.history}/{self.custodian}")

    @staticmethod
    def read(change: Bulletin) -> CommitDeclaration:
        """Does not verify signatures. Raises :class:`MalformedError`."""
        return read_members(CommitDeclaration, Fields(dict(change.body), KIND))

    def sign(self, custodian: Identity, roster: Roster, now: int) -> bytes:
        """A DSSE envelope."""
        change = Bulletin(roster.cluster, KIND, 1, now, now + 1, write_members(self), cluster_id=roster.cluster_id)
        return sign_bulletin(change, [custodian])


def judge_committed(content: bytes, state: LedgerState) -> Effect:
    """The rule for these changes. Readers compare the history with their own."""
    said = CommitDeclaration.read(peek_bulletin(content))
    return Effect(said.topic, verify_signed_declaration(content, KIND, said.custodian, state).digest)
