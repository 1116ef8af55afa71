"""An old enrolment card does not bring a custodian's earlier TLS certificate back."""

import time
from dataclasses import replace

import pytest

from keyquorum.admin.rosters.certificates import fetch_offers
from keyquorum_coordinator.custodians.accepted_certificates import AcceptedCertificates
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import RefusedError
from keyquorum_core.operators.enrolment import EnrolmentCard, make_card
from keyquorum_runtime.tls.certificates import self_signed
from tests.support.bed.committee import found_committee
from tests.support.boards.cards import Offering


async def test_only_a_later_certificate_is_offered_or_accepted(tmp_path):
    roster, identity = found_committee(tmp_path).roster, Identity.generate()
    entry = replace(roster.custodians[0], identity=identity.public)
    roster = replace(roster, custodians=(entry, *roster.custodians[1:]))

    def card(days):
        now = int(time.time()) + days * 86400
        pem = self_signed("demo", "custodian", entry.id, now=now).certificate.decode()
        return make_card(EnrolmentCard("demo", replace(entry, tls_certificate=pem), now), identity)

    earlier, later = card(-800), card(1)
    assert (await fetch_offers(Offering(later), roster)).cards == (later,)
    with pytest.raises(RefusedError, match="older TLS certificate"):
        await fetch_offers(Offering(earlier), roster)
    accepted = AcceptedCertificates(roster)
    assert accepted.offered(entry.id, later)
    assert not accepted.offered(entry.id, earlier)
