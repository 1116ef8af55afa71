"""Neither a host nor the coordinator can make a custodian overlook a vendor's revocation."""

import json
from contextlib import nullcontext
from dataclasses import replace

import pytest
from cryptography.x509 import ReasonFlags

from keyquorum_core.attestation.evidence import EvidenceDocument
from keyquorum_core.collateral.objections import check_against
from keyquorum_core.errors import KeyquorumError
from tests.support.vendors import intel_vendor, nvidia
from tests.support.vendors.collateral import NEWS, NOW, OPERATOR, SIGNER, Custodian, scene
from tests.support.vendors.vendor_services import DAY, appoint

__all__ = ["scene"]
pytestmark = pytest.mark.slow


def intel_lists(pck_age):
    vendor, crl = intel_vendor.intel_vendor(), intel_vendor.crl
    return {
        "root": crl("Test SGX Root CA", vendor.root_key, NOW - 2 * DAY, NOW + 363 * DAY),
        "pck": crl("Test PCK CA", vendor.ca_key, NOW - pck_age, NOW - pck_age + 30 * DAY),
        "forged": crl("Another CA", intel_vendor.new_key(), NOW, NOW + DAY),
    }


def with_lists(scene, root_ca_crl, pck_crl):
    *others, item = EvidenceDocument.parse(scene.endorsed(scene.bare)).items
    members = json.loads(item.endorsements[0]) | {"root_ca_crl": root_ca_crl.hex(), "pck_crl": pck_crl.hex()}
    item = replace(item, endorsements=(json.dumps(members).encode(),))
    return replace(scene.document, items=(*others, item)).to_bytes()


@pytest.mark.sampled(2)
@pytest.mark.parametrize("news", ["intel key", "intel level"])
@pytest.mark.parametrize("order", ["root pck", "pck root", "root forged", "root root", "pck pck", "forged pck"])
def test_a_host_cannot_hide_intels_revocation_with_lists_in_other_places(scene, news, order):
    custodian, lists = Custodian(scene), intel_lists(DAY)
    scene.services.answers["/intel_root_crl"] = lists["root"], {}
    custodian.refresh()
    shown = with_lists(scene, *map(lists.get, order.split()))
    NEWS[news][0](scene.services)
    scene.services.answers["/intel_root_crl"] = lists["root"], {}
    custodian.refresh()
    with pytest.raises(KeyquorumError, match=NEWS[news][1] if order == "root pck" else "CHAIN"):
        custodian.appraise(shown)


def test_nor_escape_the_age_limit(scene):
    scene.refresh()
    section = replace(scene.reference.section("tdx"), max_collateral_age=7 * DAY)
    scene.reference = replace(scene.reference, sections={**scene.reference.sections, "tdx": section})
    lists = intel_lists(25 * DAY)
    with pytest.raises(KeyquorumError, match="STALE"):
        scene.appraise(with_lists(scene, lists["root"], lists["pck"]))
    with pytest.raises(KeyquorumError, match="CHAIN"):
        scene.appraise(with_lists(scene, lists["pck"], lists["root"]))


@pytest.mark.sampled(2)
@pytest.mark.parametrize("news", NEWS)
def test_accepted_evidence_does_not_outlast_a_revocation(scene, news):
    custodian = Custodian(scene)
    custodian.refresh()
    custodian.appraise(shown := scene.endorsed(scene.bare))
    publish, reason = NEWS[news]
    publish(scene.services)
    custodian.refresh()
    with pytest.raises(KeyquorumError, match=reason):
        custodian.appraise(shown)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("news", NEWS)
def test_a_hidden_machines_revocation_outlasts_the_appointment(scene, news):
    custodian, (publish, reason) = Custodian(scene), NEWS[news]
    scene.appointment = appoint(SIGNER, [OPERATOR], NOW - 365 * DAY + 3600)
    publish(scene.services)
    custodian.refresh()
    scene.sleep(7200)
    scene.appointment = appoint(SIGNER, [OPERATOR], int(scene.now), version=2)
    scene.needs()
    custodian.refresh()
    with pytest.raises(KeyquorumError, match=reason):
        check_against(custodian.kept.bundle, scene.document.to_bytes(), scene.reference, int(scene.now))


@pytest.mark.parametrize("news", ["amd key", "gpu"])
def test_a_hidden_machines_revocation_outlasts_its_file(scene, news):
    custodian, (publish, reason) = Custodian(scene), NEWS[news]
    custodian.kept.max_ages = dict
    publish(scene.services)
    custodian.refresh()
    scene.needs()
    for _ in range(2):  # the fetcher deletes unused files after 60 days
        scene.sleep(70 * DAY)
        scene.refresh()
        custodian.kept.take(scene.envelope("custodians"))
    with pytest.raises(KeyquorumError, match=reason):
        check_against(custodian.kept.bundle, scene.document.to_bytes(), scene.reference, int(scene.now))
    NEWS["amd key"][0](scene.services)
    custodian.refresh()
    assert custodian.kept.warnings() == []


@pytest.mark.parametrize(
    ("news", "why"), [("amd key", None), ("gpu", ReasonFlags.key_compromise), ("gpu", ReasonFlags.certificate_hold)]
)
def test_a_final_revocation_outlasts_the_fetchers_folder(scene, monkeypatch, news, why):
    monkeypatch.setattr(nvidia, "REVOCATION_REASON", why)
    custodian, (publish, reason) = Custodian(scene), NEWS[news]
    publish(scene.services)
    custodian.refresh()
    scene.needs()
    for path in (scene.path / "files").iterdir():
        path.unlink()
    scene.sleep(60)
    custodian.refresh()
    for kept in custodian.kept, Custodian(scene).kept:  # also after a restart
        with nullcontext() if why is ReasonFlags.certificate_hold else pytest.raises(KeyquorumError, match=reason):
            check_against(kept.bundle, scene.document.to_bytes(), scene.reference, int(scene.now))
