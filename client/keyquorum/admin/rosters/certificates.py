"""New TLS certificates that custodians and the coordinator want in the next roster."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass, replace

from keyquorum.cluster.connection import ClientConnection
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.operators.enrolment import open_card
from keyquorum_core.operators.roster import Roster
from keyquorum_protos.v1 import certificates_pb2 as pb
from keyquorum_runtime.rpc.unverified import to_verify
from keyquorum_runtime.tls.certificates import (
    AUTHORITY_DAYS,
    RENEW_BEFORE,
    is_authority,
    is_later,
    is_root_of,
    name_of,
    same_names,
    same_subject,
)
from keyquorum_runtime.tls.pairs import DAY, dates_of


@dataclass(frozen=True, slots=True)
class CertificateOffers:
    """New TLS certificates for the next roster.

    ``cards`` are signed by their custodians. ``coordinator`` is a certificate (PEM) for the coordinator that
    answered, or empty."""

    cards: tuple[bytes, ...]
    coordinator: str

    def coordinator_tls(self, present: Sequence[str], now: int) -> tuple[str, ...]:
        """The coordinators' certificates for the next roster: those that have not expired, and the offered one."""
        kept = [pem for pem in present if dates_of(pem.encode())[1] > now]
        return tuple(dict.fromkeys([*kept, *([self.coordinator] if self.coordinator else [])]))


async def fetch_offers(connection: ClientConnection, roster: Roster) -> CertificateOffers:
    """Ask the coordinator for all offers, and verify them against the current roster.

    A card may only replace a custodian's TLS certificate with a later one, and must have that custodian's signature.
    The coordinator's own offer arrives over a connection with the certificate that the roster has now. Raises
    :class:`RefusedError` (``ROSTER``) for anything else.
    """
    answer = to_verify(await connection.unary(connection.certificates.ListOffers, pb.ListOffersRequest()))
    for card in answer.cards:
        found = open_card(card, cluster=roster.cluster).custodian
        if found != replace(roster.custodian(found.id), tls_certificate=found.tls_certificate):
            raise RefusedError(
                Reason.ROSTER,
                f"the card of {found.id} changes more than its TLS certificate",
                expected="the keys and the address that the roster has now",
                next_step="Ask that custodian's admin, and compare fingerprints.",
            )
        # The coordinator could replay the card of an earlier certificate, whose key is erased or stolen.
        if not is_later(found.tls_certificate, roster.custodian(found.id).tls_certificate):
            raise RefusedError(
                Reason.ROSTER,
                f"the card of {found.id} has an older TLS certificate than the roster",
                next_step="The coordinator shows an old card. Ask that custodian's admin for the present one.",
            )
    coordinator = answer.coordinator_certificate
    if coordinator:
        _check_successor(coordinator, [pem.encode() for pem in roster.coordinator_tls], int(time.time()))
    return CertificateOffers(tuple(answer.cards), coordinator.decode("ascii", "replace"))


def _check_successor(offered: bytes, present: list[bytes], now: int) -> None:
    """Raises :class:`RefusedError` (``ROSTER``) unless an honest coordinator could offer this certificate now."""

    def refused(what: str) -> RefusedError:
        return RefusedError(
            Reason.ROSTER,
            f"the coordinator offers a certificate {what}",
            next_step="Compare the clocks, and ask the coordinator's admin. Someone else may control that machine.",
        )

    earlier = [each for each in present if same_names(offered, each)]
    if not earlier or not is_root_of(offered, "coordinator", name_of(earlier[0])):
        raise refused("for another name")
    # Someone who controls the coordinator for a day could get a key of their own into any roster.
    if all(is_authority(each) and dates_of(each)[1] - now > RENEW_BEFORE + DAY for each in earlier):
        raise refused("although its present one does not expire soon")
    begins, ends = dates_of(offered)
    # It would stay in all later rosters, or leave the coordinator without a valid one.
    if not begins - DAY <= now < ends <= now + (AUTHORITY_DAYS + 1) * DAY:
        raise refused("with wrong dates")
    # TLS tries only one root with each subject, so it could lock out the other coordinators.
    if any(same_subject(offered, each) for each in present):
        raise refused("with the subject of one in the roster")
