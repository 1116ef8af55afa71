"""A custodian checks its stored collateral again when it starts."""

from keyquorum_core.collateral.bundle import CUSTODIANS, Signers, audience_of, sign_bundle
from keyquorum_core.crypto.signing import Identity
from keyquorum_custodian.trust.collateral import KeptCollateral
from tests.support.bed.clock import START, Clock
from tests.support.bed.committee import found_committee
from tests.support.vendors.vendor_services import appoint


def test_a_stored_bundle_for_another_recipient_is_not_used(tmp_path):
    """Such a bundle is validly signed, but can lack revocations."""
    committee, signer, path = found_committee(tmp_path, clock=Clock()), Identity.generate(), tmp_path / "bundle.json"
    appointment = appoint(signer, [committee.operator.identity], START)
    by = Signers("demo", committee.roster.operator_identities(), 1)

    def start_with(audience):
        path.write_bytes(sign_bundle(audience, {}, appointment, signer, version=1, now=START))
        return KeptCollateral(path, by, committee.open("ch-1").bulletins, committee.clock)

    try:
        assert start_with(CUSTODIANS).bundle is not None
        kept = start_with(audience_of("w-1"))
        assert kept.bundle is None
        (warning,) = kept.warnings()
        assert "BULLETIN" in warning
        assert "for another recipient" in warning
    finally:
        committee.close()
