"""A TD without SEPT_VE_DISABLE is judged exactly as the library judges the same TD with it.

This also proves that the library checks the attributes after everything else.
"""

import json
from dataclasses import replace

import pytest

from keyquorum_core.attestation.roots import INTEL_ROOTS
from keyquorum_core.attestation.tdx.collateral import parse_collateral
from keyquorum_core.attestation.tdx.levels import find_levels
from keyquorum_core.attestation.tdx.reference import TdxReferenceValues
from keyquorum_core.attestation.tdx.verify import verify
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.offline.verdicts.tdx import judge_tdx
from tests.support.vendors.genuine import REAL, tdx_reference_json
from tests.support.vendors.intel_vendor import (
    DAY,
    NOW,
    SEPT_VE_DISABLE,
    IntelVendor,
    good_collateral,
    intel_vendor,
    new_key,
    pem,
    qe_level,
    tcb_level,
)


def module(*levels, name="TDX_01"):
    identity = {"id": name, "mrsigner": "00" * 48, "attributes": "00" * 8, "attributesMask": "FF" * 8}
    return {"tcb_info": {"tdxModuleIdentities": [identity | {"tcbLevels": levels}]}}


def outcome(attributes, quote, collateral, vendor=None):
    made = (vendor or intel_vendor()).quote(**quote | {"attributes": attributes | quote.get("attributes", 0)})
    try:
        verified = verify(made, collateral, pinned_roots={intel_vendor().fingerprint}, now=NOW, allow_sept_ve=True)
    except KeyquorumError as error:
        return error.reason
    return replace(verified, quote=None)


V1 = {"tee_tcb_svn": bytes([5, 1] + 14 * [0])}
TD15 = {"version": 5, "body_type": 3}
OLD = tcb_level("OutOfDate", tdx=3, advisories=("INTEL-SA-1",))
GENUINE = [
    ({}, {}),
    (TD15, {}),
    (TD15 | {"current_tcb_svn": bytes([4] + 15 * [0])}, {"levels": [tcb_level(), OLD]}),
    ({}, {"crl_next_update": NOW + DAY, "qe_identity": {"tcbEvaluationDataNumber": 3}}),
    *(({}, {"levels": [tcb_level(**higher), OLD]}) for higher in ({"tdx": 6}, {"sgx": 4}, {"pce": 12})),
    ({}, {"levels": [OLD, tcb_level("SWHardeningNeeded")]}),
    ({}, {"qe_levels": [qe_level(svn=7), qe_level("OutOfDate", advisories=("INTEL-SA-2",))]}),
    ({}, {"levels": [tcb_level("ConfigurationNeeded")], "qe_levels": [qe_level("OutOfDate")]}),
    (V1, module(qe_level(svn=5))),
    (V1, module(qe_level(svn=5)) | {"levels": [tcb_level(tdx=6), OLD]}),
    (V1, module(qe_level(svn=6), qe_level("OutOfDate", advisories=("INTEL-SA-3",)))),
]
REFUSED = [
    ({"key": new_key()}, {}),
    ({"mrsignerseam": b"\1" * 48}, {}),
    *(({"attributes": 1 << bit}, {}) for bit in (0, 4, 10, 17, 29)),
    *(({"qe": each}, {}) for each in ({"attributes": 0x17}, {"mrsigner": bytes(32)}, {"product": 1}, {"svn": 1})),
    (TD15 | {"mrservicetd": b"\1" * 48}, {}),
    (TD15 | {"current_tcb_svn": bytes(16)}, {}),
    (V1, module(qe_level(svn=6))),
    (V1, module(qe_level("Revoked"))),
    (V1, module(qe_level(), name="TDX_03")),
    ({}, {"revoked_pck": (3,)}),
    ({}, {"revoked_root": (2,)}),
    ({}, {"revoked_root": (4,)}),
    ({}, {"next_update": NOW - 1}),
    ({}, {"crl_next_update": NOW - 1}),
    ({}, {"issued": NOW + 1}),
    ({}, {"levels": [tcb_level("Revoked")]}),
    ({}, {"levels": [tcb_level(sgx=9)]}),
    ({}, {"qe_levels": [qe_level("Revoked")]}),
    ({}, {"tcb_info": {"fmspc": "11" * 6}}),
    ({}, {"tcb_info": {"id": "SGX"}}),
    ({}, {"qe_identity": {"id": "QE"}}),
    ({}, {"levels": [tcb_level("SEPT_VE_DISABLE is not enabled")]}),
]


@pytest.mark.parametrize(("quote", "options"), GENUINE + REFUSED)
def test_the_outcome_is_that_of_the_library(quote, options):
    collateral = intel_vendor().collateral(**options)
    expected = outcome(SEPT_VE_DISABLE, quote, collateral)
    assert isinstance(expected, Reason) == ((quote, options) in REFUSED)
    assert outcome(0, quote, collateral) == expected


@pytest.mark.parametrize("member", ["tcb_info_signature", "qe_identity_signature", "pck_crl", "root_ca_crl"])
def test_forged_collateral_is_refused(member):
    members = intel_vendor().members() | {member: IntelVendor().members()[member]}
    assert outcome(0, {}, json.dumps(members).encode()) in (Reason.SIGNATURE, Reason.CHAIN)


def test_a_forged_platform_is_refused():
    real, forger = intel_vendor(), IntelVendor()
    assert outcome(0, {"chain": real.pck_chain()}, good_collateral(), forger) is Reason.SIGNATURE
    assert (
        outcome(0, {"chain": pem(forger.pck, real.ca, real.root).encode()}, good_collateral(), forger) is Reason.CHAIN
    )


@pytest.mark.parametrize(("member", "reason"), [({}, "MEASUREMENT"), ({"allow_sept_ve": True}, "")])
def test_only_reference_values_allow_it(member, reason):
    reference = TdxReferenceValues.parse(tdx_reference_json() | member)
    verdict = judge_tdx(intel_vendor().quote(attributes=0), good_collateral(), now=NOW, reference=reference)
    assert (verdict.verified, verdict.reason) == (True, reason)


def test_the_levels_in_real_collateral_are_those_of_the_library():
    real = REAL["tdx"]()
    expected = verify(real.parts["quote"], real.parts["collateral"], pinned_roots=INTEL_ROOTS, now=real.now)
    quote, native = expected.quote, parse_collateral(real.parts["collateral"]).native
    found = find_levels(native, quote.pck_chain, quote.tee_tcb_svn, quote.current_tcb_svn, quote.qe_svn)
    assert replace(expected, **{name: getattr(found, name) for name in found.__slots__}) == expected
