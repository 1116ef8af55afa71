"""NVIDIA's evidence with one fault at a time. Each must be refused by the check that is meant for it."""

import json
import re
import struct
from dataclasses import replace
from types import SimpleNamespace

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ed25519
from cryptography.x509.ocsp import OCSPCertStatus

from keyquorum_core.attestation.evidence import EvidenceItem
from keyquorum_core.attestation.evidence_type import load_type
from keyquorum_core.attestation.formats.collateral_files import span_of
from keyquorum_core.attestation.nvidia.appraisal import appraise
from keyquorum_core.attestation.nvidia.certificates import FWID_COMPOSITE, FWID_TCB_INFO, verify_device
from keyquorum_core.attestation.nvidia.endorsing import ocsp_names
from keyquorum_core.attestation.nvidia.evidence import GpuEvidence
from keyquorum_core.attestation.nvidia.ocsp import verify_revocation
from keyquorum_core.attestation.nvidia.reference import NvidiaReferenceValues
from keyquorum_core.attestation.nvidia.report import MAX_REPORT_BYTES, Field, parse_report, read_report
from keyquorum_core.attestation.nvidia.rim import verify_rim
from keyquorum_core.attestation.nvidia.sdk import read_list, write_list
from keyquorum_core.attestation.nvidia.switch import verify_switch
from keyquorum_core.attestation.nvidia.verify import check_mode, check_nonce, verify
from keyquorum_core.errors import Reason
from tests.support.vendors import nvidia, nvswitch
from tests.support.vendors.refusals import edited, encoded, refusal, with_an_unused_bit

NOW = nvidia.CREATED_AT + 2000


def verified(report):
    chain = nvidia.gpu().chain
    return verify(report, chain.ders, pinned_roots=[chain.root], now=NOW)


def reference():
    return NvidiaReferenceValues.parse(nvidia.reference_json())


# Certificates


def device_of(chain):
    return verify_device(chain.ders, [chain.root])


@pytest.mark.parametrize(
    ("upper", "firmware", "words"),
    [
        (nvidia.links("GH-100"), nvidia.firmware_link("GH-100"), "one NVIDIA:chip:identifier"),
        (nvidia.links("GB100"), nvidia.firmware_link("GH100"), "certificates of a GH100"),
        (
            [replace(each, key_ids=False) for each in nvidia.links()],
            replace(nvidia.firmware_link(), key_ids=False),
            "the key id of",
        ),
    ],
    ids=["a dash in the chip's name", "two chips", "no key ids at all"],
)
def test_a_signed_chain_with_wrong_names_is_refused(upper, firmware, words):
    with refusal(Reason.CHAIN, words):
        device_of(nvidia.device_chain(upper, firmware))


def test_a_certificate_for_a_key_without_a_curve_is_refused():
    upper = nvidia.gpu().chain.links[1:]
    firmware = nvidia.certify(nvidia.firmware_link(), upper[0], ed25519.Ed25519PrivateKey.generate())
    with refusal(Reason.CHAIN, "a key on P-384"):
        device_of(nvidia.Chain((firmware, *upper)))


def test_a_certificate_whose_signature_has_an_unused_bit_is_refused():
    chain = nvidia.gpu().chain
    with refusal(Reason.CHAIN, "a signature by ECDSA with SHA-384"):
        verify_device((edited(chain.ders[0], [2], with_an_unused_bit), *chain.ders[1:]), [chain.root])


SHA384, SHA3_384 = bytes.fromhex("0609608648016503040202"), bytes.fromhex("0609608648016503040209")
DIGEST = encoded(0x04, nvidia.FWID)


def fwids(*members):
    return encoded(0xA6, encoded(0x30, *members))


FWIDS = fwids(SHA384, DIGEST)
WRONG_FWIDS = {
    "two sequences": (FWID_TCB_INFO, encoded(0x30, FWIDS) * 2, "expected one sequence"),
    "a set": (FWID_TCB_INFO, encoded(0x31, FWIDS), "expected one sequence"),
    "two lists": (FWID_TCB_INFO, encoded(0x30, FWIDS, FWIDS), "got 2 lists"),
    "version 2": (FWID_COMPOSITE, encoded(0x30, b"\2\1\2", encoded(0x30), encoded(0x30)), "expected version 1"),
    "two digests": (FWID_TCB_INFO, encoded(0x30, fwids(SHA384, DIGEST, DIGEST)), "a SHA-384 digest"),
    "another hash": (FWID_TCB_INFO, encoded(0x30, fwids(SHA3_384, DIGEST)), "a SHA-384 digest"),
    "a length in three bytes": (FWID_TCB_INFO, b"\x30\x83\0\1\0" + bytes(256), "a length that is not DER"),
    "a short length in the long form": (FWID_TCB_INFO, b"\x30\x81\2" + bytes(2), "a length that is not DER"),
    "a length with a leading zero": (FWID_TCB_INFO, b"\x30\x82\0\x80" + bytes(128), "a length that is not DER"),
    "cut off": (FWID_TCB_INFO, encoded(0x30, FWIDS, b"\x89\0")[:-2], "data that is cut off"),
}


@pytest.mark.parametrize(("oid", "value", "words"), WRONG_FWIDS.values(), ids=WRONG_FWIDS)
def test_a_firmware_digest_in_another_form_is_refused(oid, value, words):
    upper, link = nvidia.gpu().chain.links[1:], nvidia.firmware_link()
    extension = x509.UnrecognizedExtension(x509.ObjectIdentifier(oid), value)
    firmware = nvidia.certify(replace(link, extensions=(*link.extensions, (extension, False))), upper[0])
    with refusal(Reason.PROVENANCE, words):
        device_of(nvidia.Chain((firmware, *upper)))


# OCSP

BASIC = (1, 0, 1, 0)  # the path to the BasicOCSPResponse
CRITICAL = encoded(0xA1, encoded(0x30, encoded(0x30, b"\6\2\x2a\3", b"\1\1\xff", encoded(0x04, b"\5\0"))))
WRONG_RESPONSES = {
    "too many": (lambda good: [good] * 129, "at most 128 responses"),
    "too large": (lambda good: [good + bytes(16 << 10)], "at most 16384 bytes"),
    "try later": (lambda _: [b"\x30\3\x0a\1\3"], "got TRY_LATER"),
    "two certificates": (
        lambda good: [edited(good, (*BASIC, 0, 2), lambda old: encoded(0x30, old.content * 2))],
        "a response about one certificate",
    ),
    "a critical extension": (
        lambda good: [edited(good, (*BASIC, 0), lambda old: encoded(0x30, old.content, CRITICAL))],
        "no critical extensions",
    ),
    "an unused bit": (lambda good: [edited(good, (*BASIC, 2), with_an_unused_bit)], "a signature of whole bytes"),
}


@pytest.mark.parametrize(("make", "words"), WRONG_RESPONSES.values(), ids=WRONG_RESPONSES)
def test_responses_in_another_form_are_refused(make, words):
    chain = nvidia.gpu().chain
    with refusal(Reason.MALFORMED, words):
        verify_revocation(make(nvidia.ocsp_response(*chain.links[1:3])), [device_of(chain).chain], now=NOW)


def test_a_response_must_name_the_algorithm_that_signed_it():
    chain, ecdsa_sha256 = nvidia.gpu().chain, bytes.fromhex("06082a8648ce3d040302")
    renamed = edited(nvidia.ocsp_response(*chain.links[1:3]), (*BASIC, 1, 0), ecdsa_sha256)
    with refusal(Reason.SIGNATURE, "not signed by an authorised responder"):
        verify_revocation([renamed], [device_of(chain).chain], now=NOW)


def test_a_revocation_in_the_custodians_own_collateral_counts():
    pair = nvidia.gpu().chain.links[1:3]
    (name,) = ocsp_names(each.certificate for each in pair)
    response = nvidia.ocsp_response(*pair, status=OCSPCertStatus.REVOKED)
    collateral = SimpleNamespace(files={name: response}, spans={name: span_of(name, response)})
    item = EvidenceItem("nvidia-gpu", nvidia.evidence(0), ())
    with refusal(Reason.REVOKED, "is revoked"):
        load_type(item.type).check_collateral(reference(), item, collateral, NOW)


def test_an_endorsement_that_is_neither_a_rim_nor_a_response_is_refused():
    with refusal(Reason.MALFORMED, "an endorsement has an unknown format"):
        appraise([nvidia.evidence(0)], [b"a note"], reference(), expected_nonce=nvidia.NONCE, now=NOW)


# Reports


def test_a_report_file_that_is_too_large_is_not_decoded():
    with refusal(Reason.MALFORMED, "it is too large"):
        read_report(b"00" * 2 * MAX_REPORT_BYTES)


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"slot": 8, "response": b"\x11\x60\0\x08"}, "from slot 0 … 7"),
        ({"opaque": {Field.SWITCH_PDI: b"\1" * 9}}, "wrong list of linked devices"),
    ],
    ids=["slot 8", "a part of a device's id"],
)
def test_a_signed_report_in_another_form_is_refused(changes, words):
    with refusal(Reason.MALFORMED, words):
        parse_report(nvidia.gpu().report(**changes))


def test_a_single_gpu_is_refused_next_to_switches():
    with refusal(Reason.UNSUPPORTED, "not in the mode of the machine's switches"):
        check_mode(verified(nvidia.gpu().report()), with_switches=True)


def test_a_report_without_a_nonce_is_refused_as_such():
    with refusal(Reason.BINDING, "the report's nonce is zero"):
        check_nonce(verified(nvidia.gpu().report(nonce=bytes(32))), nvidia.NONCE)


@pytest.mark.parametrize(
    ("changes", "reason", "words"),
    [
        ({"arch": "AMPERE"}, Reason.UNSUPPORTED, "unknown arch"),
        ({"nonce": "11" * 32}, Reason.BINDING, "the nonce in its file"),
    ],
    ids=["architecture", "nonce"],
)
def test_a_list_of_the_sdk_with_a_wrong_member_is_refused(changes, reason, words):
    (device,) = json.loads(write_list(GpuEvidence.parse(nvidia.evidence(0))))
    with refusal(reason, words):
        read_list(json.dumps([device | changes]).encode())


# Switches


def switch_of(device, changes):
    fields = {
        Field.VBIOS_VERSION: nvswitch.BIOS.encode(),
        Field.SWITCH_PDI: bytes.fromhex(device_of(device.chain).pdi),
        Field.GPU_PDIS: bytes(range(64)),
        Field.LOCK_SWITCH_STATUS: b"\1\0",
    }
    opaque = b"".join(struct.pack("<HH", name, len(value)) + value for name, value in (fields | changes).items())
    report = device.sign(nvidia.exchange(opaque=opaque))
    return verify_switch(report, device.chain.ders, pinned_roots=[device.chain.root], now=NOW)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        (Field.VBIOS_VERSION, b"96.10"),
        (Field.SWITCH_PDI, bytes(7)),
        (Field.GPU_PDIS, bytes(range(56))),
        (Field.LOCK_SWITCH_STATUS, b""),
    ],
    ids=["version", "own id", "seven GPUs", "lock"],
)
def test_a_switch_must_report_each_of_its_fields_in_full(name, value):
    assert switch_of(nvswitch.device(0), {}).locked
    with refusal(Reason.MALFORMED, "it is not the report of a switch"):
        switch_of(nvswitch.device(0), {name: value})


def test_a_gpu_cannot_sign_as_a_switch():
    with refusal(Reason.CHAIN, "belong to different devices"):
        switch_of(nvidia.gpu(), {})


def test_a_switch_cannot_sign_for_another():
    with refusal(Reason.CHAIN, "belong to different devices"):
        switch_of(nvswitch.device(0), {Field.SWITCH_PDI: b"\1" * 8})


# RIMs


def rim_of(data, now=NOW):
    return verify_rim(data, pinned_roots=[nvidia.rim_maker().chain.root], now=now)


LAST, PLACE = "a SoftwareIdentity that ends with a Signature", "a signature after the payload, at the end"
CHANGED_RIMS = {
    "no elements": (rb"<ns0:Entity.*</ds:Signature>", b"", LAST),
    "no signature": (rb"<ds:Signature .*</ds:Signature>", b"", LAST),
    "only a signature": (rb"<ns0:Entity.*</ns0:Payload>", b"", PLACE),
    "text after the signature": (rb"</ds:Signature>", b"</ds:Signature>text", PLACE),
    "an attribute of XML itself": (rb"<ns0:Entity ", b'<ns0:Entity xml:lang="en" ', "with the prefix xml"),
    "an element in a value": (rb"</ds:SignatureValue>", b"<a/></ds:SignatureValue>", "canonical base64 of 96 bytes"),
    "spare bits in base64": (rb"<ds:X509Certificate>[^<]*", b"<ds:X509Certificate>AB==", "canonical base64"),
    "an empty certificate": (rb"<ds:X509Certificate>[^<]*", b"<ds:X509Certificate>", "canonical base64"),
    "a short digest": (rb"<ds:DigestValue>[^<]*", b"<ds:DigestValue>AAAA", "canonical base64 of 48 bytes"),
}


@pytest.mark.parametrize(("old", "new", "words"), CHANGED_RIMS.values(), ids=CHANGED_RIMS)
def test_a_rim_in_another_form_is_refused_before_its_signature_is_verified(old, new, words):
    with refusal(Reason.MALFORMED, words):
        rim_of(re.sub(old, new, nvidia.rim_maker().driver, count=1, flags=re.DOTALL))


@pytest.mark.parametrize(
    ("old", "new", "words"),
    [
        ("GH100", "gh100", "invalid product"),
        (nvidia.DRIVER, "1." + "0" * 63, "invalid colloquialVersion"),
        ("ns0:Resource", "ns0:File", "empty Resource elements"),
    ],
    ids=["a product in lower case", "a long version", "a file in the payload"],
)
def test_a_signed_rim_with_other_contents_is_refused(old, new, words):
    maker = nvidia.rim_maker()
    with refusal(Reason.MALFORMED, words):
        rim_of(maker.sign(maker.xml(nvidia.DRIVER, [1]).replace(old, new)))


def test_a_rim_expires_with_its_certificates():
    with refusal(Reason.EXPIRED, "has expired"):
        rim_of(nvidia.rim_maker().driver, now=nvidia.CREATED_AT + 10 * nvidia.YEAR + 1)
