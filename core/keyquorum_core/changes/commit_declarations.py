"""The change with which a custodian declares that a roster is committed (docs/spec/ledger.md, "New rosters").

A new custodian cannot verify the commit by itself once the voters of earlier rosters have left.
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
    """The custodian with the fingerprint ``custodian`` declares that ``history``, which ends with a roster, is
    committed.
    """

    history: Sha256
    custodian: Sha256

    def __post_init__(self) -> None:
        check_members(self, KIND)

    @property
    def topic(self) -> Topic:
        return Topic(KIND, f"{self.history}/{self.custodian}")

    @staticmethod
    def read(change: Bulletin) -> CommitDeclaration:
        """Parse the body without verifying its signatures. Raises :class:`MalformedError`."""
        return read_members(CommitDeclaration, Fields(dict(change.body), KIND))

    def sign(self, custodian: Identity, roster: Roster, now: int) -> bytes:
        """Return the signed change as a DSSE envelope."""
        change = Bulletin(roster.cluster, KIND, 1, now, now + 1, write_members(self), cluster_id=roster.cluster_id)
        return sign_bulletin(change, [custodian])


def judge_committed(content: bytes, state: LedgerState) -> Effect:
    """A declaration is valid if that custodian of the newest roster has signed it.

    Readers compare its history with their own.
    """
    declaration = CommitDeclaration.read(peek_bulletin(content))
    return Effect(declaration.topic, verify_signed_declaration(content, KIND, declaration.custodian, state).digest)
