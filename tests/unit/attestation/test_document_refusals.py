"""Evidence documents, inventories and appraisals with one fault at a time. Each must be refused by its own check."""

from dataclasses import replace

import pytest
from cryptography.hazmat.primitives.asymmetric import ed25519

from keyquorum_core.attestation import development
from keyquorum_core.attestation.development import DevelopmentChip, DevelopmentVendor
from keyquorum_core.attestation.evidence import EvidenceDocument, EvidenceItem
from keyquorum_core.attestation.identities import identities_in
from keyquorum_core.attestation.inventory import HardwareId
from keyquorum_core.attestation.registers import registers_of
from keyquorum_core.attestation.roles import AGENT, WORKER
from keyquorum_core.errors import Reason
from tests.support import vendor
from tests.support.machines import soft_tpm
from tests.support.vendors.clouds import BINDING, NONCE, appraised
from tests.support.vendors.refusals import refusal

UNKNOWN = EvidenceItem("abacus", b"beads", ())
DOCUMENT = EvidenceDocument((NONCE,), BINDING.hpke_key, BINDING.signing_key, (UNKNOWN,))
WRONG_DOCUMENTS = {
    "no nonce": ({"nonces": ()}, "bad list of nonces"),
    "a short nonce": ({"nonces": (replace(NONCE, nonce=bytes(31)),)}, "bad nonce"),
    "a negative window": ({"nonces": (replace(NONCE, window=-1),)}, "bad nonce"),
    "no item": ({"items": ()}, "bad list of items"),
    "a short signing key": ({"signing_key": bytes(1983)}, "keys of the wrong size"),
    "no HPKE key": ({"hpke_key": b""}, "keys of the wrong size"),
    "a long HPKE key": ({"hpke_key": bytes((512 << 10) + 1)}, "keys of the wrong size"),
}


@pytest.mark.parametrize(("changes", "words"), WRONG_DOCUMENTS.values(), ids=WRONG_DOCUMENTS)
def test_a_document_that_could_not_be_read_cannot_be_made(changes, words):
    with refusal(Reason.MALFORMED, words):
        replace(DOCUMENT, **changes)


def test_evidence_of_an_unknown_type_claims_no_hardware():
    with refusal(Reason.EVIDENCE_TYPE, "the evidence cannot be read"):
        identities_in(DOCUMENT.to_bytes())


# Appraisals


def appraised_by_amd(item, **image):
    reference = vendor.reference_json()
    reference["sev-snp"]["images"][0] |= image
    return appraised(item, reference=reference, inventory=vendor.inventory_json())


def worker(**image):
    chip = vendor.development_chip()
    report = chip.sign_report(BINDING.report_data, vendor.MEASUREMENT)
    return appraised_by_amd(EvidenceItem("sev-snp", report, chip.endorsements), **image)


def test_evidence_of_an_unknown_type_is_refused_as_such():
    with refusal(Reason.EVIDENCE_TYPE, "evidence of an unknown type"):
        appraised_by_amd(UNKNOWN)


def test_a_quote_is_not_judged_before_its_key_is_found_in_the_inventory():
    stranger = EvidenceItem("tpm2", soft_tpm.evidence(soft_tpm.soft_key("p256")).to_bytes(), ())
    with refusal(Reason.PROVENANCE, "the attestation key is not enrolled"):
        appraised(stranger, inventory=vendor.inventory_json())


def test_an_image_has_only_its_own_roles():
    appraisal = worker(roles=[WORKER])
    appraisal.require_role(WORKER)
    with refusal(Reason.MEASUREMENT, "is not accepted for services"):
        appraisal.require_role(AGENT)


def test_an_unknown_role_does_not_load():
    with refusal(Reason.MALFORMED, "bad field 'roles'"):
        worker(roles=["admin"])


@pytest.mark.parametrize(("name", "words"), [("other", "got other"), ("", "got an image without a name")])
def test_only_an_image_with_a_listed_name_is_allowed(name, words):
    appraisal = worker()
    appraisal.require_image(["worker"], "the grant")
    with refusal(Reason.MEASUREMENT, words):
        replace(appraisal, items=(replace(appraisal.items[0], image=name),)).require_image(["worker"], "the grant")


def test_registers_are_read_only_from_the_appraised_document():
    with refusal(Reason.DIGEST, "belongs to other evidence"):
        registers_of(DOCUMENT.to_bytes(), worker())


# Inventories


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"name": "zrh 1"}, "bad field 'name'"),
        ({"inspection": {"by": "an auditor", "date": "20231101"}}, "bad field 'date'"),
        ({"inspection": {"by": "an auditor", "date": "2023-11-16"}}, "not after the inventory's own"),
    ],
    ids=["a space in the name", "a date without dashes", "an inspection in the future"],
)
def test_an_inventory_with_one_wrong_member_does_not_load(changes, words):
    with refusal(Reason.MALFORMED, words):
        vendor.read_inventory({"machines": [vendor.MACHINE | {"hardware": {"tdx": ["01" * 16]}} | changes]})


def test_hardware_that_the_inventory_lacks_has_no_machine():
    with refusal(Reason.PROVENANCE, "is not in the inventory"):
        vendor.inventory().machine_of([HardwareId("tdx", "01" * 16)])


# The development vendor's files

OTHER_KEY = ed25519.Ed25519PrivateKey.generate()


@pytest.fixture
def vendors_files(monkeypatch):
    """Keys are given as objects, because the library takes long to validate an RSA key that it reads."""
    known = vendor.development_vendor()
    monkeypatch.setattr(development, "_private_key", dict.__getitem__)
    return known.to_files() | {"ark-key.pem": known.ark_key, "ask-key.pem": known.ask_key}


@pytest.mark.parametrize("name", ["ark-key.pem", "ask-key.pem"])
def test_both_keys_of_a_vendor_must_be_rsa_keys(vendors_files, name):
    with refusal(Reason.MALFORMED, "expected RSA keys"):
        DevelopmentVendor.from_files(vendors_files | {name: OTHER_KEY})


def test_a_vendors_root_must_name_a_product(vendors_files):
    with refusal(Reason.MALFORMED, "expected a development root"):
        DevelopmentVendor.from_files(vendors_files | {"ark.pem": vendors_files["ask.pem"]})


def test_a_chips_key_must_be_that_of_its_certificate():
    other = vendor.development_vendor().chip(now=vendor.CREATED_AT).to_files()
    with refusal(Reason.MALFORMED, "the key of vek.pem"):
        DevelopmentChip.from_files(vendor.development_chip().to_files() | {"vek-key.pem": other["vek-key.pem"]})
