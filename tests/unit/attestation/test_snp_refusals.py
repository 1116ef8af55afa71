"""AMD's certificates and lists with one fault at a time. Each must be refused by the check that is meant for it."""

from types import SimpleNamespace

import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ed25519
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from keyquorum_core.attestation import development
from keyquorum_core.attestation.evidence import EvidenceItem
from keyquorum_core.attestation.evidence_type import load_type
from keyquorum_core.attestation.formats import der
from keyquorum_core.attestation.formats.collateral_files import span_of
from keyquorum_core.attestation.sev_snp import certificates, revocation
from keyquorum_core.attestation.sev_snp.selection import select_endorsements
from keyquorum_core.attestation.sev_snp.verify import verify
from keyquorum_core.errors import Reason
from tests.support.vendor import CREATED_AT, MEASUREMENT, development_chip, development_vendor, reference_values
from tests.support.vendors.refusals import edited, encoded, refusal, with_an_unused_bit
from tests.support.vendors.samples import NOW, crl, serial_of

VCEK, ASK, ARK = range(3)
SUBJECT, KEY, CONSTRAINTS, USAGE = (0, 5), (0, 6), (0, 7, 0, 0, 2), (0, 7, 0, 1, 2)  # paths in a certificate
ED25519 = ed25519.Ed25519PrivateKey.generate().public_key()


def chain_of(endorsements):
    return certificates.verify_endorsements(endorsements, [development_vendor().root])


def signed_again(data, key):
    signature = key.sign(der.one(data).members()[0].raw, certificates.CHAIN_PADDING, hashes.SHA384())
    return edited(data, [2], encoded(der.BITS, b"\0", signature))


# Certificates

WRONG_CERTIFICATES = {
    "a root that is no CA": (ARK, CONSTRAINTS, encoded(0x04, encoded(0x30)), "got CA False"),
    "a root that may only sign lists": (ARK, USAGE, encoded(0x04, b"\3\2\1\2"), "may sign False"),
    "an ASK whose key has no size": (
        ASK,
        KEY,
        ED25519.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo),
        "an RSA key of 4096 bits",
    ),
    "a key of an unknown kind": (VCEK, SUBJECT, lambda old: old.raw.replace(b"VCEK", b"VXEK"), "chain: signing key"),
}


@pytest.mark.parametrize(("position", "path", "change", "words"), WRONG_CERTIFICATES.values(), ids=WRONG_CERTIFICATES)
def test_a_signed_certificate_with_one_wrong_part_is_refused(position, path, change, words):
    vendor, chain = development_vendor(), list(development_chip().endorsements)
    signer = vendor.ask_key if position == VCEK else vendor.ark_key
    chain[position] = signed_again(edited(chain[position], path, change), signer)
    with refusal(Reason.CHAIN, words):
        chain_of(chain)


def test_endorsements_that_are_too_large_are_not_read():
    with refusal(Reason.MALFORMED, "the endorsements are too large"):
        chain_of([*development_chip().endorsements, bytes(64 << 10)])


def test_a_chain_of_two_is_refused_for_its_length():
    with refusal(Reason.CHAIN, "got 2 certificates"):
        chain_of(development_chip().endorsements[:2])


@pytest.mark.parametrize("twice", [[ARK], [ARK, ASK], [ARK, ASK, VCEK]], ids=["root", "authorities", "all"])
def test_each_role_has_one_certificate_however_many_are_given(twice):
    chain = [certificates._facts(each) for each in development_chip().endorsements]
    with refusal(Reason.CHAIN, "one VCEK or VLEK, one ASK, one ARK"):
        certificates._roles(chain + [chain[each] for each in twice])


def test_only_an_rsa_key_can_have_signed_a_certificate():
    vcek, ask, _ = map(certificates._facts, development_chip().endorsements)
    with refusal(Reason.CHAIN, "RSASSA-PSS with SHA-384"):
        certificates._check_signature("ASK", ask, vcek)


def test_amds_root_for_one_product_cannot_endorse_another(monkeypatch):
    known = development_vendor()
    monkeypatch.setattr(development, "DEVELOPMENT_PREFIX", "")
    monkeypatch.setattr(certificates, "AMD_ROOTS", {known.root: "Genoa"})
    milan = development.DevelopmentVendor.create(now=CREATED_AT, ark_key=known.ark_key, ask_key=known.ask_key)
    with refusal(Reason.CHAIN, "chain: product"):
        chain_of(milan.chip(now=CREATED_AT).endorsements)


# Reports


def report_of(chip):
    return chip.sign_report(bytes(64), MEASUREMENT)


@pytest.mark.parametrize(
    ("changes", "reason", "words"),
    [
        ({"pinned_roots": []}, Reason.ROOT_NOT_PINNED, "a root that is not pinned"),
        ({"now": CREATED_AT - 1}, Reason.NOT_YET_VALID, "the VCEK certificate is not valid yet"),
        ({"now": CREATED_AT + 7 * 365 * 86400 + 1}, Reason.EXPIRED, "the VCEK certificate has expired"),
    ],
    ids=["no root", "too early", "too late"],
)
def test_a_report_verifies_only_with_its_root_and_in_its_time(changes, reason, words):
    chip, options = development_chip(), {"pinned_roots": [development_vendor().root], "now": NOW}
    with refusal(reason, words):
        verify(report_of(chip), chip.endorsements, **options | changes)


def test_a_report_with_another_measurement_than_the_signed_one_is_refused():
    chip = development_chip()
    changed = report_of(chip).replace(MEASUREMENT, MEASUREMENT[::-1])
    with refusal(Reason.SIGNATURE, "does not verify with the VCEK"):
        verify(changed, chip.endorsements, pinned_roots=[development_vendor().root], now=NOW)


def test_only_the_chain_that_signed_a_report_is_selected():
    chip, other = development_chip(), development_vendor().chip(now=CREATED_AT)
    files = [other.endorsements[VCEK], *reversed(chip.endorsements)]
    assert select_endorsements(report_of(chip), files, NOW) == chip.endorsements


# Revocation lists


def revocation_of(data):
    return revocation.verify_crls([data], chain_of(development_chip().endorsements).authorities, NOW)


WRONG_LISTS = {
    "too large": (lambda good: good + bytes(64 << 10), "at most 65536 bytes"),
    "no end": (lambda good: edited(good, (0, 4), b""), "got no next update"),
    "an unused bit": (lambda good: edited(good, [2], with_an_unused_bit), "a signature of whole bytes"),
}


@pytest.mark.parametrize(("change", "words"), WRONG_LISTS.values(), ids=WRONG_LISTS)
def test_a_list_in_another_form_is_refused(change, words):
    with refusal(Reason.MALFORMED, words):
        revocation_of(change(crl()))


def test_bytes_after_a_list_are_refused_even_if_the_library_overlooks_them(monkeypatch):
    load = revocation.load_crl
    monkeypatch.setattr(revocation, "load_crl", lambda data: load(der.first(data).raw))
    with refusal(Reason.MALFORMED, "exactly one CRL"):
        revocation_of(crl() + b"\0")


def test_a_list_must_name_the_algorithm_that_signed_it():
    with refusal(Reason.SIGNATURE, "the ARK did not sign its revocation list"):
        revocation_of(signed_again(crl(pss=False), development_vendor().ark_key))


def test_a_revocation_in_the_custodians_own_collateral_counts():
    name, data = "amd-crl.Milan.vcek", crl(serials=(serial_of(ASK),))
    collateral = SimpleNamespace(files={name: data}, spans={name: span_of(name, data)})
    item = EvidenceItem("sev-snp", b"", development_chip().endorsements)
    with refusal(Reason.REVOKED, "the ASK certificate is revoked"):
        load_type(item.type).check_collateral(reference_values().section(item.type), item, collateral, NOW)
