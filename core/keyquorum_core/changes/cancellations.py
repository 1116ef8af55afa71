"""The change that cancels a ceremony permanently.

A coordinator that has all signatures on a certificate or an erasure can enter it at any later time, because it chooses
the ledger's time. So a cancellation is a change too. Whichever of the two comes first in the ledger takes effect.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated, Final

from keyquorum_core.changes.state import Effect, LedgerState, roster_in_force, value_of_topic
from keyquorum_core.changes.topics import Topic
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.encoding.record_fields import Bool, check_members, read_members, text, write_members
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import MalformedError, Reason, StateError
from keyquorum_core.operators.bulletin import Bulletin, peek_bulletin, sign_bulletin, verify_bulletin
from keyquorum_core.operators.roster import Roster

KIND: Final = "cancellation"
CANCELLED: Final = "cancelled"
COMPLETED: Final = "completed"
_MAX_ENVELOPE: Final = 16 << 10
"""The limit is small because a cancellation needs only one signature."""


class CeremonyEnding(StrEnum):
    """How a ceremony, or a consent to it, has ended."""

    OPEN = ""
    CANCELLED = CANCELLED
    COMPLETED = COMPLETED


def ceremony_topic(ceremony_id: str) -> Topic[CeremonyEnding]:
    """Return the topic whose value is ``cancelled`` after an operator's cancellation, or ``completed`` after the
    outcome.
    """
    return Topic(KIND, ceremony_id, parse=CeremonyEnding)


def consent_topic(ceremony_id: str) -> Topic[CeremonyEnding]:
    """Return the topic whose value is ``cancelled`` after a custodian has withdrawn its consent to an erasure."""
    return Topic(KIND, f"{ceremony_id}/consent", parse=CeremonyEnding)


@dataclass(frozen=True, slots=True)
class Cancellation:
    """One operator cancels a ceremony. With ``consent``, one custodian takes back its consent to an erasure."""

    ceremony_id: Annotated[str, text("[0-9a-f]{32}")]
    consent: Bool = False

    def __post_init__(self) -> None:
        check_members(self, KIND)

    @property
    def topic(self) -> Topic:
        return consent_topic(self.ceremony_id) if self.consent else ceremony_topic(self.ceremony_id)

    @staticmethod
    def read(change: Bulletin) -> Cancellation:
        """Parse the body without verifying its signatures. Raises :class:`MalformedError`."""
        return read_members(Cancellation, Fields(dict(change.body), KIND))

    def sign(self, signer: Identity, roster: Roster, now: int) -> bytes:
        """Return the signed change as a DSSE envelope."""
        change = Bulletin(roster.cluster, KIND, 1, now, now + 1, write_members(self), cluster_id=roster.cluster_id)
        return sign_bulletin(change, [signer])


def open_cancellation(content: bytes, roster: Roster) -> tuple[Bulletin, Cancellation]:
    """Verify the signature of a cancellation. Raises :class:`MalformedError` and ``SIGNATURE…``."""
    if len(content) > _MAX_ENVELOPE:
        raise MalformedError(Reason.TOO_LARGE, "the cancellation is too large", expected=f"{_MAX_ENVELOPE} bytes")
    cancellation = Cancellation.read(peek_bulletin(content))
    # One corrupt custodian must not be able to stop a rotation, and so keep stolen seeds in use.
    custodians = {custodian.id: custodian.identity for custodian in roster.custodians}
    signers = custodians if cancellation.consent else roster.operator_identities()
    return verify_bulletin(content, KIND, signers, 1, cluster=roster.cluster), cancellation


def judge_cancellation(content: bytes, state: LedgerState) -> Effect:
    """A cancellation is valid if an authorised party has signed it, and the ceremony has not completed."""
    change, cancellation = open_cancellation(content, roster_in_force(state))
    # Custodians may have erased the epoch already.
    if value_of_topic(ceremony_topic(cancellation.ceremony_id), state) is CeremonyEnding.COMPLETED:
        raise StateError(
            Reason.STATE, f"ceremony {cancellation.ceremony_id} can no longer be cancelled", actual=COMPLETED
        )
    return Effect(cancellation.topic, change.digest, CANCELLED)


def require_not_cancelled(ending: CeremonyEnding) -> None:
    """Raises :class:`StateError` (``STATE``) for a ceremony or a consent that was cancelled."""
    # The coordinator could say that it has cancelled the ceremony, and keep its outcome for later.
    if ending is CeremonyEnding.CANCELLED:
        raise StateError(Reason.STATE, "the ceremony was cancelled first")
