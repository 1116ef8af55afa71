"""SEV-SNP endorsements from both the operator and the host, and hosts that hide their chip id."""

import pytest

from keyquorum_core.attestation.appraisal import appraise
from keyquorum_core.attestation.evidence import EvidenceDocument
from keyquorum_core.attestation.identities import SHARED_HOST, identities_in
from keyquorum_core.attestation.sev_snp.verify import verify
from keyquorum_core.attestation.unverified_hardware import UnverifiedEvidence
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.offline.verdicts.verdict import judge_sev_snp
from keyquorum_core.release.protocol import WINDOW_SECONDS
from keyquorum_custodian.decide.release.policy import worker_facts
from keyquorum_gpu_worker.evidence.sev_snp import endorsements_for
from tests.support import vendor
from tests.support.vendors.samples import NOW, crl, serial_of
from tests.support.vendors.vectors import vector

OHIO = "CN=cc-us-east-2.amazonaws.com"


def verified(folder, own, from_host):
    for number, data in enumerate(own):
        (folder / f"{number}.der").write_bytes(data)
    report = vendor.development_chip().sign_report(bytes(64), vendor.MEASUREMENT)
    return verify(
        report, endorsements_for(report, folder, from_host), pinned_roots=[vendor.development_vendor().root], now=NOW
    )


def test_the_hosts_key_completes_the_operators_files(tmp_path):
    outdated = vendor.development_vendor().chip(now=vendor.CREATED_AT).endorsements
    found = verified(tmp_path, [*outdated, crl()], [vendor.development_chip().endorsements[0], b"junk"])
    assert found.revocation.issuers == ("ARK",)


@pytest.mark.parametrize("order", [1, -1])
def test_no_source_can_hide_a_revocation_or_a_newer_list(tmp_path, order):
    chain = vendor.development_chip().endorsements
    own, hosts = [crl(issued=NOW - 9, until=NOW - 5), crl(issued=NOW - 1)][::order]
    assert verified(tmp_path, [own], [*chain, hosts]).revocation.issued_at == NOW - 1
    own, hosts = [crl(serials=(serial_of(1),)), crl(issued=NOW - 1)][::order]
    with pytest.raises(KeyquorumError, match="REVOKED"):
        verified(tmp_path, [own], [*chain, hosts])


def test_a_shared_host_needs_its_provider_and_region_in_the_inventory():
    inventory = vendor.read_inventory(vendor.inventory_json(sev_snp_vlek=[OHIO]))
    window = NOW // WINDOW_SECONDS

    def facts(chip, **report):
        document = vendor.evidence_document({"ch-1": (window, bytes(32))}, chip=chip, **report)
        appraisal = appraise(
            document,
            vendor.reference_values(),
            inventory,
            required_types=["sev-snp"],
            now=NOW,
            own_id="ch-1",
            current_nonces={window: bytes(32)},
        )
        assert all(
            UnverifiedEvidence(EvidenceDocument.parse(document)).hardware(each.kind, each.id)
            for each in appraisal.hardware
        )
        return worker_facts(appraisal)

    ohio, ireland = (
        vendor.development_vendor().provider_chip(each, now=NOW) for each in (OHIO, "CN=cc-eu-west-1.amazonaws.com")
    )
    assert facts(ohio).tcb["sev-snp.shared_host"] == 1
    assert "sev-snp.shared_host" not in facts(vendor.development_chip()).tcb
    with pytest.raises(KeyquorumError, match=r"PROVENANCE.*eu-west-1"):
        facts(ireland)
    listed = vendor.development_chip().chip_id
    assert facts(ohio, chip_id=listed).tcb["sev-snp.shared_host"] == 1
    with pytest.raises(KeyquorumError, match=r"PROVENANCE.*eu-west-1"):
        facts(ireland, chip_id=listed)


def test_a_listed_vlek_that_claims_another_machines_chip_stays_its_own_machine():
    body = vendor.inventory_json()
    body["machines"].append(
        body["machines"][0] | {"name": "ohio", "region": "US", "hardware": {"sev-snp-vlek": [OHIO]}}
    )
    ohio, nonces = vendor.development_vendor().provider_chip(OHIO, now=NOW), {NOW // WINDOW_SECONDS: bytes(32)}
    claimed = vendor.development_chip().chip_id
    document = vendor.evidence_document({"ch-1": next(iter(nonces.items()))}, chip=ohio, chip_id=claimed)
    how = {"required_types": ["sev-snp"], "now": NOW, "own_id": "ch-1", "current_nonces": nonces}
    appraisal = appraise(document, vendor.reference_values(), vendor.read_inventory(body), **how)
    assert (appraisal.machine.name, appraisal.region) == ("ohio", "US")
    assert identities_in(document) == {SHARED_HOST}


@pytest.mark.parametrize(("listed", "reason"), [(OHIO, ""), ("CN=other", "PROVENANCE")])
def test_a_real_shared_host(listed, reason):
    report, *chain = (
        vector(f"sev_snp/{each}") for each in ("vlek_milan.bin", "vlek_milan.der", "ask_ark_milan_vlek.pem")
    )
    inventory = vendor.read_inventory(vendor.inventory_json(sev_snp_vlek=[listed]))
    assert judge_sev_snp(report, chain, now=1748736000, inventory=inventory).reason == reason
