"""The enrolment card, with which a new custodian introduces itself to the operators. Exact bytes:
docs/spec/roster.md."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar, Final

from keyquorum_core.crypto.signed_record import SignedRecord
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.encoding import jcs
from keyquorum_core.encoding.record_fields import Cluster, Time, check_members, nested, read_members, write_members
from keyquorum_core.encoding.strict_json import Fields, loads
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.ledger.witness_keys import witness_name
from keyquorum_core.operators.roster_entries import RosterCustodian, bad_roster

CARD_TYPE: Final = "application/vnd.keyquorum.enrolment-card.v1+json"


def check_witness_name(cluster: str, custodian: RosterCustodian) -> None:
    """Raises :class:`MalformedError` unless the witness keys have the custodian's name, ``<cluster>/<id>``."""
    name = witness_name(cluster, custodian.id)
    if custodian.witness_key.name != name:
        raise bad_roster(f"the witness keys of {custodian.id} have the wrong name", name, custodian.witness_key.name)


@dataclass(frozen=True, slots=True)
class EnrolmentCard(SignedRecord):
    """A new custodian's roster entry for a cluster, signed with the identity in that entry."""

    NAME: ClassVar[str] = "enrolment card"
    PAYLOAD_TYPES: ClassVar[tuple[str, ...]] = (CARD_TYPE,)

    cluster: Cluster
    custodian: Annotated[RosterCustodian, nested(RosterCustodian)]
    issued_at: Time

    def __post_init__(self) -> None:
        check_members(self, "enrolment card")
        check_witness_name(self.cluster, self.custodian)

    def payload(self) -> bytes:
        """RFC 8785 JSON."""
        return jcs.dumps(write_members(self))

    @classmethod
    def parse(cls, data: bytes) -> EnrolmentCard:
        """Strict inverse of :meth:`payload`; raises :class:`MalformedError`."""
        fields = Fields(loads(data, "enrolment card", max_depth=2), "enrolment card")
        card = read_members(EnrolmentCard, fields)
        if card.payload() != data:
            raise bad_roster("the enrolment card is not canonical", "RFC 8785 JSON")
        return card


def make_card(card: EnrolmentCard, identity: Identity) -> bytes:
    """A DSSE envelope. Raises :class:`MalformedError` unless the card names ``identity``."""
    if identity.public != card.custodian.identity:
        raise bad_roster(
            "the card names another identity", card.custodian.identity.fingerprint, identity.public.fingerprint
        )
    return card.sign(identity)


def open_card(envelope: bytes, *, cluster: str) -> EnrolmentCard:
    """Verifies that the custodian that made the card holds the identity in it. This does not prove *who* the custodian
    is: the operators must compare fingerprints by another channel. Raises the errors of :func:`open_envelope`, and
    ``ROSTER`` for another cluster."""
    card = EnrolmentCard.verify_named(envelope, lambda claimed: claimed.custodian.identity)
    if card.cluster != cluster:
        raise RefusedError(
            Reason.ROSTER, "the enrolment card is for another cluster", expected=cluster, actual=card.cluster
        )
    return card
