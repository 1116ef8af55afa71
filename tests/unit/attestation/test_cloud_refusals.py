"""Evidence of Azure and AWS, and tokens of attestation services, with one fault at a time."""

import json
import struct

import cbor2
import pytest
from cryptography.hazmat.primitives.asymmetric import ec, ed25519

from keyquorum_core.attestation.azure.evidence import AzureEvidence
from keyquorum_core.attestation.azure.hcl import parse_hcl
from keyquorum_core.attestation.azure.reference import AzureReferenceValues
from keyquorum_core.attestation.nitro.document import parse_document
from keyquorum_core.attestation.nitro.verify import verify as verify_nitro
from keyquorum_core.attestation.services import AttestationService, check_tokens
from keyquorum_core.errors import Reason
from tests.support import vendor
from tests.support.machines.soft_tpm import SoftKey, soft_key
from tests.support.vendors import azure, clouds
from tests.support.vendors.clouds import BINDING, NOW, service_json, token
from tests.support.vendors.nitro_vendor import Link, nitro_vendor
from tests.support.vendors.refusals import refusal

# Azure


def hcl(kind=azure.TDX):
    return azure.hcl(kind)[0]


def put(at, new):
    return lambda good: good[:at] + new + good[at + len(new) :]


def one_less(at):
    return lambda good: put(at, struct.pack("<I", struct.unpack_from("<I", good, at)[0] - 1))(good)


WRONG_HCL = {
    "no claims": (lambda good: good[:1236], "wrong size"),
    "too much filler": (lambda good: good.ljust(16385, b"\0"), "wrong size"),
    "magic": (put(0, b"HCLB"), "unknown header"),
    "version": (put(4, b"\3"), "unknown header"),
    "request": (put(12, b"\1"), "unknown header"),
    "reserved": (put(16, b"\1"), "unknown header"),
    "inner version": (put(1220, b"\2"), "unknown header"),
    "hash": (put(1228, b"\4"), "unknown header"),
    "size of the whole": (one_less(8), "its sizes do not agree"),
    "size of the rest": (one_less(1216), "its sizes do not agree"),
    "cut off": (lambda good: good[:1300], "its sizes do not agree"),
    "filler after the claims": (put(2599, b"\1"), "wrong filler"),
    "filler after the TD's report": (put(1215, b"\1"), "wrong filler"),
    "no key": (lambda good: good.replace(b"HCLAkPub", b"HCLEkPub"), "one key HCLAkPub"),
    "an even exponent": (lambda good: good.replace(b'"AQAB"', b'"AQAA"'), "wrong attestation key"),
}


@pytest.mark.parametrize(("change", "words"), WRONG_HCL.values(), ids=WRONG_HCL)
def test_a_paravisors_report_with_one_wrong_field_is_refused(change, words):
    with refusal(Reason.MALFORMED, words):
        parse_hcl(azure.TDX, change(hcl()))


def test_a_paravisors_report_from_other_hardware_is_refused():
    with refusal(Reason.EVIDENCE_TYPE, "is from other hardware"):
        parse_hcl(azure.SNP, hcl())


@pytest.mark.parametrize(
    ("members", "words"),
    [
        (lambda: {"version": 1, "hcl_report": [1]}, "expected base64url, got list"),
        (lambda: {"hcl_report": "AAAA"}, "bytes as lists of numbers"),
        (lambda: {"hcl_report": list(hcl()), "tpm_quote": {"pcrs": [[0] * 31, [0] * 33]}}, "32 bytes each"),
    ],
    ids=["numbers with a version", "text without a version", "a byte moved between PCRs"],
)
def test_azures_evidence_in_another_form_is_refused(members, words):
    with refusal(Reason.MALFORMED, words):
        AzureEvidence.parse(azure.TDX, json.dumps(members()).encode())


@pytest.mark.parametrize(("bank", "size", "index"), [("sha384", 48, "4"), ("sha256", 32, "7")])
def test_azures_reference_values_must_name_the_boot_code_in_the_quoted_bank(bank, size, index):
    body = clouds.reference_body(bank=bank, pcrs={index: ["12" * size]})
    with refusal(Reason.MALFORMED, "the bank sha256, with PCR 4"):
        AzureReferenceValues.parse(azure.TDX, body[azure.TDX])


def test_a_vtpms_quote_must_be_bound_to_the_worker():
    with refusal(Reason.BINDING, "not bound"):
        clouds.appraised(azure.item(azure.TDX, bytes(range(64))))


def test_a_report_that_the_guest_asked_for_does_not_vouch_for_a_vtpm():
    with refusal(Reason.VMPL, "the paravisor did not ask for the report"):
        clouds.appraised(azure.item(azure.SNP, BINDING.report_data, vmpl=2))


# Nitro


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"module_id": 7}, "wrong module_id"),
        ({"timestamp": "now"}, "wrong timestamp"),
        ({"timestamp": 1 << 53}, "wrong timestamp"),
        ({"cabundle": {b"a certificate": 0}}, "wrong cabundle"),
        ({"cabundle": [b"a certificate"] * 9}, "wrong cabundle"),
    ],
    ids=["a number as a name", "a time in words", "a time too late for JSON", "a map", "nine authorities"],
)
def test_a_nitro_document_with_one_wrong_member_is_refused(changes, words):
    with refusal(Reason.MALFORMED, words):
        parse_document(nitro_vendor().document(**changes))


def test_an_empty_unprotected_header_must_be_a_map():
    protected, _, *rest = cbor2.loads(nitro_vendor().document())
    with refusal(Reason.MALFORMED, "wrong unprotected header"):
        parse_document(cbor2.dumps([protected, [], *rest]))


def test_a_nitro_certificate_for_a_key_without_a_curve_is_refused():
    aws = nitro_vendor()
    certificate = Link("enclave", key=ed25519.Ed25519PrivateKey.generate()).certificate(aws.chain[-2])
    with refusal(Reason.MALFORMED, "with a key on P-384"):
        verify_nitro(aws.document(certificate=certificate), pinned_roots=[aws.fingerprint], now=NOW)


@pytest.mark.parametrize(
    ("changes", "reason", "words"),
    [
        ({"pinned_roots": []}, Reason.ROOT_NOT_PINNED, "a root that is not pinned"),
        ({"now": NOW - 61}, Reason.NOT_YET_VALID, "the document's time is in the future"),
        ({"now": NOW + 2 * 3600 + 1}, Reason.EXPIRED, "has expired, now"),
    ],
    ids=["no root", "too early", "too late"],
)
def test_a_nitro_document_verifies_only_with_its_root_and_in_its_time(changes, reason, words):
    aws = nitro_vendor()
    with refusal(reason, words):
        verify_nitro(aws.document(), **{"pinned_roots": [aws.fingerprint], "now": NOW} | changes)


# Attestation services


def check(*tokens, kind="sev-snp"):
    reports = {kind: (BINDING.report_data.hex(), vendor.MEASUREMENT.hex())}
    return check_tokens([AttestationService.parse(service_json())], json.dumps(tokens).encode(), reports, NOW)


WRONG_TOKENS = {
    "another issuer": ({"iss": "https://other.example.org"}, Reason.EVIDENCE_TYPE, "also requires the token"),
    "no end": ({"exp": None}, Reason.EXPIRED, "has expired"),
    "an end now": ({"exp": NOW}, Reason.EXPIRED, "has expired"),
    "an end too late for JSON": ({"exp": 2**53}, Reason.EXPIRED, "has expired"),
    "a start in words": ({"nbf": "now"}, Reason.NOT_YET_VALID, "is not valid yet"),
    "a later start": ({"nbf": NOW + 61}, Reason.NOT_YET_VALID, "is not valid yet"),
    "no measurement": ({"image": None}, Reason.EVIDENCE_TYPE, "image differs"),
    "another measurement": ({"image": "11" * 48}, Reason.BINDING, "image differs"),
    "zero for false": ({"debug": 0}, Reason.POLICY, "has another tee.debug"),
    "debugging": ({"debug": True}, Reason.POLICY, "has another tee.debug"),
    "a critical header": ({"header": {"crit": ["b64"]}}, Reason.MALFORMED, "without critical headers"),
}


@pytest.mark.parametrize(("changes", "reason", "words"), WRONG_TOKENS.values(), ids=WRONG_TOKENS)
def test_a_signed_token_with_one_wrong_claim_is_refused(changes, reason, words):
    with refusal(reason, words):
        check(token(**changes))


@pytest.mark.parametrize("algorithm", ["RS256", "PS256", "ES256"])
def test_the_signature_of_another_token_is_refused(algorithm):
    good, other = token(alg=algorithm), token(alg=algorithm, ver=2)
    assert check(good) == NOW + 99
    with refusal(Reason.SIGNATURE, "is not signed by a pinned key"):
        check(good.rpartition(".")[0] + "." + other.rpartition(".")[2])


def test_evidence_for_which_there_is_no_service_is_refused():
    with refusal(Reason.EVIDENCE_TYPE, "for which it has an attestation service"):
        check(token(), kind="tdx")


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        (lambda: {"claims": {"tee": {"debug": False}}}, "put names with dots in quotes"),
        (lambda: {"keys": [SoftKey(ec.generate_private_key(ec.SECP256K1())).pem]}, "got another key"),
        (lambda: {"keys": [soft_key("rsa1024").pem]}, "got another key"),
    ],
    ids=["nested claims", "another curve", "a short key"],
)
def test_a_service_with_one_wrong_setting_does_not_load(changes, words):
    with refusal(Reason.MALFORMED, words):
        AttestationService.parse(service_json(**changes()))
