"""This custodian's consents to erasures that the ledger has neither carried out nor cancelled.

With all consents, the coordinator can have the epoch erased at any later time. So the custodian takes back those of
ceremonies that have failed, and tells the operators about every consent that stays open.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from keyquorum_core.ceremony.states import PLAN_LIFETIME, CeremonyState, CeremonyStep
from keyquorum_core.changes.cancellations import Cancellation, ceremony_topic, consent_topic
from keyquorum_core.changes.topics import Topic
from keyquorum_core.crypto.signing import peek_type
from keyquorum_core.operators.bulletin import CHANGE_TYPE, MAX_BULLETIN_ENVELOPE
from keyquorum_custodian.ceremonies.context import CeremonyContext
from keyquorum_custodian.decide.ceremonies.approval import APPROVED
from keyquorum_custodian.decide.records import DESTROYED
from keyquorum_custodian.keystore.database import blob, number

_CONSENTS: Final = """
SELECT ceremony_id, key_id, epoch, state, updated_at, signers, answer
FROM ceremonies JOIN ceremony_steps USING (ceremony_id)
WHERE state IN ('proposed', 'cancelled') AND kind = 'destroy' AND step = ?
"""
_APPROVED: Final = """
SELECT ceremony_id, key_id, epoch, updated_at FROM ceremonies
WHERE state = 'pending' AND kind = 'destroy' AND updated_at > ?
"""
_NAMED: Final = 3
_USUAL_SECONDS: Final = 120
"""An erasure that all custodians approve ends sooner."""


@dataclass(frozen=True, slots=True)
class _Consent:
    ceremony_id: str
    key_id: str
    epoch: int
    cancelled: bool
    age: int
    by_operators: bool

    @property
    def topics(self) -> tuple[Topic, Topic]:
        """A change in one of these ends the consent."""
        return ceremony_topic(self.ceremony_id), consent_topic(self.ceremony_id)


class OpenConsents:
    """Used from the keystore's thread."""

    def __init__(self, context: CeremonyContext) -> None:
        self._context = context

    def offers(self) -> list[bytes]:
        """The cancellations that the ledger lacks."""
        context, offers = self._context, []
        for each in self._open():
            # A cancellation that is only kept from a lost log does not make the erasure void.
            if any(context.changes.newest(topic) for topic in each.topics):
                continue
            if each.cancelled or each.age > PLAN_LIFETIME:
                offers.append(
                    Cancellation(each.ceremony_id, consent=True).sign(context.identity, context.roster, context.now())
                )
        return offers

    def warnings(self) -> list[str]:
        """The coordinator can collect many consents for epochs that are due. So operators' orders come first."""
        held = (each for each in (*self._approved(), *self._open()) if self._holds(each))
        late = sorted((each for each in held if each.age > _USUAL_SECONDS), key=lambda each: not each.by_operators)
        found = [
            f"key {each.key_id} epoch {each.epoch} CAN STILL BE ERASED with this custodian's consent. If that is not"
            f" wanted, run `keyquorum key cancel {each.ceremony_id}`"
            for each in late[:_NAMED]
        ]
        if len(late) > _NAMED:
            found.append(f"{len(late) - _NAMED} more of this custodian's consents to erasures are open")
        return found

    def _holds(self, consent: _Consent) -> bool:
        row = self._context.keystore.epoch(consent.key_id, consent.epoch)
        return row is not None and row.state != DESTROYED

    def _approved(self) -> Iterator[_Consent]:
        """The orders that this custodian's admin has approved. The coordinator can still fetch the consent."""
        context = self._context
        for ceremony_id, key_id, epoch, since in context.keystore.select(_APPROVED, context.now() - PLAN_LIFETIME):
            approval = context.keystore.approval(str(ceremony_id))
            if approval is None or approval.decision != APPROVED:
                continue
            if context.changes.committed(ceremony_topic(str(ceremony_id))) is None:
                age = context.now() - number(since)
                yield _Consent(str(ceremony_id), str(key_id), number(epoch), False, age, by_operators=True)

    def _open(self) -> Iterator[_Consent]:
        context = self._context
        for row in context.keystore.select(_CONSENTS, str(CeremonyStep.PROPOSE)):
            ceremony_id, key_id, epoch, state, since, signers, answer = row
            age = context.now() - number(since)
            consent = _Consent(
                str(ceremony_id), str(key_id), number(epoch), state == CeremonyState.CANCELLED, age, bool(signers)
            )
            # A fork can undo an undecided cancellation.
            if any(context.changes.committed(topic) for topic in consent.topics):
                continue
            # The consents of release 0.2 are no changes, and end with their plan.
            if peek_type(blob(answer), "consent", MAX_BULLETIN_ENVELOPE) == CHANGE_TYPE:
                yield consent
