"""TDX evidence with one fault at a time. Each must be refused by the check that is meant for it."""

import json
import struct
from types import SimpleNamespace

import pytest

from keyquorum_core.attestation.evidence import EvidenceItem
from keyquorum_core.attestation.evidence_type import load_type
from keyquorum_core.attestation.formats.tcg_event_log import MAX_EVENT_LOG_BYTES
from keyquorum_core.attestation.tdx import verify as tdx
from keyquorum_core.attestation.tdx.collateral import parse_collateral
from keyquorum_core.attestation.tdx.endorsing import intel_names
from keyquorum_core.attestation.tdx.event_log import parse_event_log
from keyquorum_core.attestation.tdx.levels import find_levels
from keyquorum_core.attestation.tdx.quote import MAX_QUOTE_BYTES, parse_quote
from keyquorum_core.attestation.tdx.runtime_log import joined_log
from keyquorum_core.errors import Reason
from tests.support import vendor
from tests.support.vendors import azure, clouds
from tests.support.vendors.intel_vendor import FMSPC, NOW, good_collateral, intel_vendor, pem, qe_level, tcb_level
from tests.support.vendors.refusals import refusal
from tests.support.vendors.samples import FIRMWARE

INTEL = intel_vendor()


def verify(quote, **options):
    return tdx.verify(quote, good_collateral(), pinned_roots=[INTEL.fingerprint], now=NOW, **options)


# Quotes

WRONG_FIELDS = {
    "version 6": (4, 0, b"\6", "unknown version (expected 4 or 5"),
    "version 3": (4, 0, b"\3", "unknown version or TEE"),
    "another TEE": (4, 4, b"\x82", "unknown version or TEE"),
    "the size of another body": (5, 48, b"\3", "unknown body type or wrong size"),
    "certification data that ends early": (4, 766, struct.pack("<I", 9), "wrong certification data"),
    "short authentication data": (4, 1218, b"\x1f", "wrong QE authentication data"),
    "too much padding": (4, len(INTEL.quote()), bytes(MAX_QUOTE_BYTES), "too large"),
}


@pytest.mark.parametrize(("version", "at", "new", "words"), WRONG_FIELDS.values(), ids=WRONG_FIELDS)
def test_a_quote_with_one_wrong_field_is_refused(version, at, new, words):
    quote = INTEL.quote(version=version)
    with refusal(Reason.MALFORMED, words):
        parse_quote(quote[:at] + new + quote[at + len(new) :])


def test_a_pck_certificate_without_an_fmspc_names_no_collateral():
    with refusal(Reason.MALFORMED, "names no FMSPC"):
        intel_names(EvidenceItem("tdx", INTEL.quote(chain=pem(INTEL.ca, INTEL.root).encode()), ()))


def test_a_quote_under_a_root_that_is_not_pinned_is_refused():
    with refusal(Reason.ROOT_NOT_PINNED, "a root that is not pinned"):
        tdx.verify(INTEL.quote(), good_collateral(), pinned_roots=[], now=NOW)


def test_a_quote_that_another_key_signed_is_refused():
    with refusal(Reason.SIGNATURE, "the quote does not verify"):
        verify(INTEL.quote(key=INTEL.tcb_key))


def test_allowing_sept_ve_allows_no_service_td_even_if_the_library_objects_to_sept_ve_first(monkeypatch):
    monkeypatch.setattr(tdx, "_objection", lambda *_: "Verification failed: SEPT_VE_DISABLE is not enabled")
    with refusal(Reason.PROVENANCE, "has a service TD"):
        verify(INTEL.quote(version=5, body_type=3, attributes=0, mrservicetd=b"\1" * 48), allow_sept_ve=True)


def test_a_quote_is_refused_if_the_library_overlooks_its_current_tcb(monkeypatch):
    natively = tdx._verify_natively

    def overlooking(*arguments):
        claims = natively(*arguments)
        return claims | {"platform": claims["platform"] | {"current_tcb_level": None}}

    monkeypatch.setattr(tdx, "_verify_natively", overlooking)
    with refusal(Reason.MALFORMED, "the verifying library reads other values"):
        verify(INTEL.quote(version=5, body_type=3))


def test_a_third_endorsement_is_refused():
    quote = INTEL.quote(report_data=clouds.BINDING.report_data)
    with refusal(Reason.MALFORMED, "the wrong number of endorsements"):
        clouds.appraised(EvidenceItem("tdx", quote, (good_collateral(), b"a log", b"more")))


# Collateral


def collateral_with(changes):
    return parse_collateral(json.dumps(json.loads(good_collateral()) | changes).encode())


WRONG_MEMBERS = {
    "a long PCK chain": ({"pck_certificate_chain": "a" * 16385}, "at most 16384 characters"),
    "the root twice": ({"tcb_info_issuer_chain": pem(INTEL.tcb, INTEL.root, INTEL.root)}, "got 3 certificates"),
    "upper-case hex": ({"pck_crl": INTEL.members()["pck_crl"].upper()}, "lower-case hex"),
    "a day without a time": ({"tcb_info": '{"issueDate": "2026-02-28"}'}, "an issueDate in the form"),
}


@pytest.mark.parametrize(("changes", "words"), WRONG_MEMBERS.values(), ids=WRONG_MEMBERS)
def test_collateral_with_one_wrong_member_is_refused(changes, words):
    with refusal(Reason.MALFORMED, words):
        collateral_with(changes)


@pytest.mark.parametrize("member", ["tcb_info_signature", "qe_identity_signature"])
def test_collateral_is_signed_only_if_both_documents_are(member):
    assert collateral_with({}).is_signed()
    assert not collateral_with({member: "11" * 64}).is_signed()


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"levels": [tcb_level(tdx=6)]}, "a level for the platform"),
        ({"qe_levels": [qe_level(svn=7)]}, "a level for the quoting enclave"),
        ({"levels": [tcb_level("Revoked")]}, "got Revoked"),
    ],
    ids=["an old platform", "an old enclave", "a revoked level"],
)
def test_our_own_search_for_levels_refuses_what_the_library_refuses(options, words):
    quote, collateral = parse_quote(INTEL.quote()), parse_collateral(INTEL.collateral(**options))
    with refusal(Reason.TCB, words):
        find_levels(collateral.native, quote.pck_chain, quote.tee_tcb_svn, b"", quote.qe_svn)


@pytest.mark.parametrize("kind", ["tdx", azure.TDX])
def test_a_worse_status_in_the_custodians_own_collateral_counts(kind):
    item = azure.item(kind) if kind == azure.TDX else EvidenceItem(kind, INTEL.quote(), (good_collateral(),))
    files = {f"intel-tcb.{FMSPC.hex()}": INTEL.collateral(levels=[tcb_level("OutOfDate")], number=19)}
    section = vendor.read_reference(clouds.reference_body()).section(kind)
    with refusal(Reason.TCB, "OutOfDate"):
        load_type(kind).check_collateral(section, item, SimpleNamespace(current=lambda _: files), NOW)


# Logs


def test_a_log_whose_header_names_another_register_is_refused():
    with refusal(Reason.MALFORMED, "got index 2"):
        parse_event_log(b"\2" + FIRMWARE[1:])


@pytest.mark.parametrize(
    ("log", "words"),
    [
        (b"INIT sha384/".ljust(MAX_EVENT_LOG_BYTES + 1, b"0"), f"at most {MAX_EVENT_LOG_BYTES} bytes"),
        (b'{"event": "boot", "payload": "", "preimage": "00"}', "the event's encoding as its preimage"),
    ],
    ids=["too large", "another preimage"],
)
def test_a_runtime_log_in_another_form_is_refused(log, words):
    with refusal(Reason.MALFORMED, words):
        joined_log(FIRMWARE, log)
