"""A TPM's keys, structures and certificates with one fault at a time. Each must be refused by its own check."""

import base64
import ssl
import struct
from dataclasses import replace

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, ed25519
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from keyquorum_core.attestation.formats import der
from keyquorum_core.attestation.tpm2 import credential
from keyquorum_core.attestation.tpm2.certificate import read_certificates
from keyquorum_core.attestation.tpm2.endorsement import root_fingerprint, verify_chain
from keyquorum_core.attestation.tpm2.event_log import parse_event_log
from keyquorum_core.attestation.tpm2.google import verify_google_ak
from keyquorum_core.attestation.tpm2.keys import key_of, read_key, verify_signature
from keyquorum_core.attestation.tpm2.reference import Tpm2ReferenceValues
from keyquorum_core.attestation.tpm2.structures import hash_by_name, parse_public, parse_quote, parse_signature
from keyquorum_core.attestation.tpm2.verify import Tpm2Evidence, verify_parsed
from keyquorum_core.errors import Reason
from tests.support.machines.google_tpm import ak_certificate
from tests.support.machines.soft_tpm import PCRS, QuoteFields, SoftKey, event_log, evidence, soft_key, tpm2b
from tests.support.machines.tpm_maker import NOW, ek_area, key_usage, maker
from tests.support.vendors.refusals import edited, encoded, refusal, with_an_unused_bit

KEY = soft_key("p256")


def put(data, at, new):
    return data[:at] + new + data[at + len(new) :]


def text(spki):
    return base64.b64encode(spki).decode()


# Keys and structures

COMPRESSED = encoded(
    der.BITS, b"\0", KEY.private.public_key().public_bytes(Encoding.X962, PublicFormat.CompressedPoint)
)
SPARE_BITS = text(KEY.spki)[:-3] + chr(ord(text(KEY.spki)[-3]) + 1) + "=="
WRONG_KEYS = {
    "long text": ("A" * 4100, Reason.MALFORMED, "at most 4096 characters"),
    "no text": ("", Reason.MALFORMED, "PEM, or canonical base64"),
    "spare bits in base64": (SPARE_BITS, Reason.MALFORMED, "PEM, or canonical base64"),
    "long DER": (text(bytes(1025)), Reason.MALFORMED, "at most 1024 bytes"),
    "a compressed point": (text(edited(KEY.spki, [1], COMPRESSED)), Reason.MALFORMED, "canonical DER"),
    "Ed25519": (SoftKey(ed25519.Ed25519PrivateKey.generate()).pem, Reason.SIGNATURE, "an RSA or ECC key"),
    "P-224": (SoftKey(ec.generate_private_key(ec.SECP224R1())).pem, Reason.SIGNATURE, "P-256 or P-384"),
}


@pytest.mark.parametrize(("key", "reason", "words"), WRONG_KEYS.values(), ids=WRONG_KEYS)
def test_a_key_in_another_form_is_refused(key, reason, words):
    with refusal(reason, words):
        read_key(key)


@pytest.mark.parametrize(("kind", "words"), [("rsa", "invalid RSA modulus"), ("p256", "invalid ECC point")])
def test_a_public_area_whose_numbers_have_a_leading_zero_is_refused(kind, words):
    public = parse_public(soft_key(kind).area())
    with refusal(Reason.MALFORMED, words):
        key_of(replace(public, unique=tuple(b"\0" + each for each in public.unique)))


def test_an_ecdsa_signature_that_only_begins_like_der_is_refused():
    with refusal(Reason.MALFORMED, "the ECDSA signature cannot be read"):
        verify_signature(read_key(KEY.pem), b"a quote", b"\x30\0")


def test_a_signature_with_an_unknown_hash_is_refused():
    with refusal(Reason.SIGNATURE, "got 0x0012"):
        verify_signature(read_key(KEY.pem), b"a quote", put(KEY.sign(b"a quote"), 2, b"\0\x12"))


WRONG_STRUCTURES = {
    "a keyed hash": (parse_public, put(KEY.area(), 2, b"\0\x08"), "invalid type"),
    "a scheme for encryption": (parse_public, put(KEY.area(scheme=None), 14, b"\0\x19"), "invalid scheme"),
    "a key derivation": (parse_public, put(KEY.area(), 20, b"\0\x20"), "invalid key derivation scheme"),
    "17 banks": (parse_quote, QuoteFields(selections=[("sha256", [0])] * 17).to_bytes(), "at most 16 banks"),
    "a large quote": (parse_quote, QuoteFields().to_bytes().ljust(1025, b"\0"), "at most 1024 bytes"),
    "an empty signature": (parse_signature, struct.pack(">HHH", 0x14, 0x0B, 0), "1 … 512 bytes"),
}


@pytest.mark.parametrize(("parse", "data", "words"), WRONG_STRUCTURES.values(), ids=WRONG_STRUCTURES)
def test_a_structure_with_one_wrong_field_is_refused(parse, data, words):
    with refusal(Reason.MALFORMED, words):
        parse(data)


# Quotes and logs


def test_values_of_a_weak_bank_are_not_read():
    with refusal(Reason.MEASUREMENT, "not from exactly one acceptable bank"):
        Tpm2Evidence.parse(evidence(KEY, bank="sha1", pcrs={0: bytes(20)}).to_bytes())


@pytest.mark.parametrize(
    "changes",
    [{"bank": "sha384"}, {"pcrs": {index + 1: value for index, value in PCRS.items()}}],
    ids=["another bank", "other indices"],
)
def test_the_quoted_values_cannot_be_given_as_those_of_other_pcrs(changes):
    with refusal(Reason.MEASUREMENT, "not for the PCRs that the quote selects"):
        verify_parsed(evidence(KEY, **changes))


def test_a_log_must_give_a_known_hash_its_own_size():
    log = event_log([]).replace(struct.pack("<HH", 0x04, 20), struct.pack("<HH", 0x04, 21))
    with refusal(Reason.MALFORMED, "wrong digest size"):
        parse_event_log(log, hash_by_name("sha256"))


# Reference values

ONE, TWO = "01" * 32, "02" * 32
REFERENCE = {
    "bank": "sha256",
    "pcrs": {"4": [ONE], "7": [ONE]},
    "firmware_versions": ["01" * 8],
    "grace": [],
    "event_log_required": False,
    "secure_boot_required": False,
}


def images(*pcrs):
    return {"images": [{"name": f"image-{number}", "pcrs": each} for number, each in enumerate(pcrs)]}


WRONG_REFERENCES = {
    "an unknown bank": ({"bank": "md5"}, "bad field 'bank'"),
    "a weak bank": ({"bank": "sha1", "pcrs": {"4": ["01" * 20]}}, "bad field 'bank'"),
    "images with different PCRs": (images({"4": ONE}, {"7": ONE}), "the same PCRs in every image"),
    "an image without PCRs": (images({}), "at least one PCR"),
    "an image that is not accepted": (images({"4": TWO}), "a value of PCR 4 that is in the section's pcrs"),
}


@pytest.mark.parametrize(("changes", "words"), WRONG_REFERENCES.values(), ids=WRONG_REFERENCES)
def test_reference_values_with_one_wrong_member_do_not_load(changes, words):
    with refusal(Reason.MALFORMED, words):
        Tpm2ReferenceValues.parse(REFERENCE | changes)


# Certificates

EK, ISSUING, ROOT = maker(ek_kind="p256").certificates()
RSA_SHA256 = bytes.fromhex("300d06092a864886f70d01010b0500")


def chain_of(*certificates, by=None):
    return verify_chain(certificates, pinned_roots=[(by or maker()).root], now=NOW)


def with_a_wrong_signature(certificate):
    return certificate[:-1] + bytes([certificate[-1] ^ 1])


WRONG_CERTIFICATES = {
    "a key in PEM": ((ssl.DER_cert_to_PEM_cert(EK) + KEY.pem).encode(), "certificates in PEM"),
    "version 2": (edited(EK, (0, 0, 0), b"\2\1\1"), "version 3 and a serial number"),
    "an empty serial number": (edited(EK, (0, 1), b"\2\0"), "version 3 and a serial number"),
    "another algorithm outside": (edited(EK, [1], RSA_SHA256), "the algorithm in the signed part"),
    "an unused bit": (edited(EK, [2], with_an_unused_bit), "a signature of whole bytes"),
    "a local time": (edited(EK, (0, 4, 0), encoded(0x17, b"231113221320")), "a time in UTC"),
    "an extension twice": (edited(EK, (0, 7, 0, 0), lambda old: old.raw * 2), "each extension once"),
}


@pytest.mark.parametrize(("data", "words"), WRONG_CERTIFICATES.values(), ids=WRONG_CERTIFICATES)
def test_a_certificate_in_another_form_is_refused(data, words):
    with refusal(Reason.MALFORMED, words):
        read_certificates(data)


def test_a_file_with_two_certificates_does_not_name_a_root():
    with refusal(Reason.MALFORMED, "one root certificate"):
        root_fingerprint("".join(map(ssl.DER_cert_to_PEM_cert, (ISSUING, ROOT))).encode())


def test_a_pinned_root_must_have_signed_itself():
    with refusal(Reason.CHAIN, "a signature by root"):
        chain_of(EK, ISSUING, with_a_wrong_signature(ROOT))


def test_the_signature_of_an_rsa_issuer_is_verified():
    by = maker(issuing_key=soft_key("rsa"), ek_kind="p256")
    ek, *authorities = by.certificates()
    assert len(chain_of(ek, *authorities, by=by)) == 3
    with refusal(Reason.CHAIN, "a signature by issuing"):
        chain_of(with_a_wrong_signature(ek), *authorities, by=by)


def test_a_certificate_must_name_an_algorithm_of_its_issuers_key():
    ek = edited(edited(EK, (0, 2), RSA_SHA256), [1], RSA_SHA256)
    with refusal(Reason.CHAIN, "an algorithm for the issuer's key"):
        chain_of(ek, ISSUING, ROOT)


def test_a_chain_of_nine_is_refused():
    by, names = maker(root_key=maker().issuing_key), ["issuing", *"abcdef", "root"]
    authority = [(x509.BasicConstraints(True, None), True), (key_usage("key_cert_sign"), True)]
    authorities = [
        by._certificate(subject, issuer, by.root_key, by.root_key, authority)
        for subject, issuer in zip(names, [*names[1:], "root"], strict=True)
    ]
    with refusal(Reason.CHAIN, "wrong number of certificates"):
        chain_of(EK, *authorities, by=by)


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"usage": "key_agreement"}, "a key that can only sign"),
        ({"instance": False}, "which names the instance"),
        ({"production": False}, "got a test instance"),
    ],
    ids=["usage", "no instance", "test instance"],
)
def test_googles_certificate_must_be_for_the_signing_key_of_a_production_instance(changes, words):
    with refusal(Reason.PROVENANCE, words):
        verify_google_ak(ak_certificate(**changes), known=[ISSUING, ROOT], pinned_roots=[maker().root], now=NOW)


# Credentials

NAME, SECRET = b"\0\x0b" + b"\1" * 32, b"\2" * 32


def test_bytes_after_the_point_in_a_credential_are_refused():
    ek = parse_public(ek_area("p256"))
    made = credential.make_credential(ek, NAME, SECRET)
    longer = replace(made, encrypted_secret=tpm2b(made.encrypted_secret[2:] + b"\0"))
    with refusal(Reason.UNSEAL, "or was changed"):
        credential.activate_credential(KEY.private, ek, NAME, longer)


def test_bytes_after_the_secret_in_an_authentic_credential_are_refused(monkeypatch):
    monkeypatch.setattr(credential, "sized", lambda data: tpm2b(data) + (b"\0" if data == SECRET else b""))
    ek = parse_public(ek_area("p256"))
    made = credential.make_credential(ek, NAME, SECRET)
    with refusal(Reason.UNSEAL, "or was changed"):
        credential.activate_credential(KEY.private, ek, NAME, made)
