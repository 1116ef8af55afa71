"""Named bits, mitigation vectors and report version 6 of SEV-SNP."""

import json
import re
from pathlib import Path

import pytest

from keyquorum.admin.documents import bulletins
from keyquorum_core.attestation.roots import AMD_ROOTS
from keyquorum_core.attestation.sev_snp.bits import GUEST_POLICY, PLATFORM_INFO
from keyquorum_core.attestation.sev_snp.reference import SnpReferenceValues
from keyquorum_core.errors import MalformedError
from keyquorum_core.offline.verdicts.verdict import judge_sev_snp
from tests.support.vendor import MEASUREMENT, development_chip, read_reference, reference_json
from tests.support.vendors import clouds
from tests.support.vendors.samples import NOW

FIXES = {"required_mitigations": {"Milan": [1, 4]}}


def values(**changes):
    return SnpReferenceValues.parse(reference_json()["sev-snp"] | changes)


def judge(reference, **report):
    chip = development_chip()
    signed = chip.sign_report(bytes(64), MEASUREMENT, **report)
    return judge_sev_snp(signed, chip.endorsements, now=NOW, reference=reference)


def vectors(launch, current, version=5):
    return {"version": version, "patch": {0x1F8: launch.to_bytes(8, "little") + current.to_bytes(8, "little")}}


def test_the_specification_gives_each_bit_its_number():
    text = (Path(__file__).parents[3] / "docs/spec/evidence.md").read_text()
    listed = {(name, 1 << int(bit)) for name, bit in re.findall(r"`([A-Z][A-Z_0-9]+)`\s(\d+)[,.]", text)}
    assert listed == {*PLATFORM_INFO.items(), *GUEST_POLICY.items()}


@pytest.mark.parametrize("version", [5, 6])
def test_a_report_with_at_least_the_required_fixes_is_accepted(version):
    verdict = judge(values(**FIXES), **vectors(0x12, 0x8000_0000_0000_001F, version))
    assert verdict.ok, verdict.detail
    shown = {check.field: (check.expected, check.actual) for check in verdict.checks}
    assert shown["mitigations.launch"] == ("all of: bit 1, bit 4", "bit 1, bit 4 (0x12)")
    assert verdict.claims["current_mitigations"] == "0x800000000000001f"


@pytest.mark.parametrize(
    ("report", "words"),
    [
        (vectors(0x0B, 0x1F), "launch mitigation vector lacks a fix that is required: bit 4 ("),
        (vectors(0x1F, 0x1D), "current mitigation vector lacks a fix that is required: bit 1 ("),
        ({"version": 3}, "a report of version 3 has no mitigation vectors"),
    ],
)
def test_a_missing_fix_is_refused_by_its_number(report, words):
    verdict = judge(values(**FIXES), **report)
    assert verdict.reason == "TCB"
    assert words in verdict.detail


def test_the_fixes_of_another_product_and_values_without_any_require_nothing():
    assert judge(values(required_mitigations={"Turin": [0]})).ok
    assert judge(values()).ok


def test_a_policy_bit_can_be_required():
    reference = values(required_policy=["PAGE_SWAP_DISABLE", "SINGLE_SOCKET"])
    assert judge(reference, policy=0x213001F).claims["policy_bits"] == ["SMT", "SINGLE_SOCKET", "PAGE_SWAP_DISABLE"]
    assert judge(reference, policy=0x213001F).ok
    verdict = judge(reference, policy=0x130000)
    assert verdict.reason == "PLATFORM"
    assert "lacks a bit that is required: PAGE_SWAP_DISABLE (" in verdict.detail


def test_the_iommu_fix_can_be_required():
    reference = values(platform_info={"required": ["IOMMU_WRITE_SAFE"], "allowed": ["SMT_EN"]})
    assert judge(reference, platform_info=0x41).ok
    assert "required: IOMMU_WRITE_SAFE (" in judge(reference, platform_info=1).detail


def test_an_unknown_platform_bit_is_refused_by_its_number_until_operators_allow_it():
    verdict = judge(values(platform_info={"required": [], "allowed": list(PLATFORM_INFO)}), platform_info=0x201)
    assert (verdict.verified, verdict.reason) == (True, "PLATFORM")
    assert "not allowed: bit 9 (" in verdict.detail
    assert judge(values(platform_info={"required": [], "allowed": ["SMT_EN", 9]}), platform_info=0x201).ok


def test_an_unknown_policy_bit_is_refused_by_its_number():
    verdict = judge(values(), policy=0x30000 | 1 << 26)
    assert verdict.reason == "MALFORMED"
    assert "unknown bit 26" in verdict.detail


@pytest.mark.parametrize(
    ("version", "offset", "is_accepted"),
    [(6, 0x220, True), (6, 0x27F, True), (5, 0x220, False), (5, 0x27F, False), (6, 0x21F, False), (6, 0x280, False)],
)
def test_only_version_6_has_extended_tcbs(version, offset, is_accepted):
    assert judge(values(), version=version, patch={offset: b"\1"}).reason == ("" if is_accepted else "MALFORMED")


@pytest.mark.parametrize(
    "changes",
    [
        *({"required_mitigations": {"Milan": bits}} for bits in ([64], [-1], [True], ["1"], [1, 1], [[1]], 3)),
        {"required_mitigations": {"Rome": [1]}},
        {"required_mitigations": [1]},
        *({"required_policy": bits} for bits in (["DEBUG"], ["MIGRATE_MA"], ["SMT_EN"], [26], [0], None)),
        {"platform_info": {"required": [], "allowed": ["SMT_EN", 0]}},
    ],
    ids=str,
)
def test_requirements_that_make_no_sense_are_refused(changes):
    with pytest.raises(MalformedError):
        values(**changes)


@pytest.mark.parametrize(
    ("changes", "named"),
    [
        ({"required_mitigations": {}}, "required_mitigations"),
        ({"required_policy": []}, "required_policy"),
        ({"platform_info": {"required": [], "allowed": ["IOMMU_WRITE_SAFE"]}}, "platform_info IOMMU_WRITE_SAFE"),
        ({"platform_info": {"required": [0], "allowed": []}}, "platform_info 0"),
    ],
)
@pytest.mark.parametrize("in_azure", [False, True])
def test_operators_are_told_what_release_0_4_cannot_read(changes, named, in_azure):
    body = clouds.reference_body()
    assert read_reference(body).upgrade_notice() == ""
    parent = body["az-snp-vtpm"] if in_azure else body
    parent["sev-snp"] = parent["sev-snp"] | changes
    assert f"({named})" in read_reference(body).upgrade_notice()


def test_new_values_state_their_mitigations_and_roles_but_signed_ones_still_load():
    def sign():
        terms = {"cluster": "demo", "version": 1, "issued_at": 1, "expires_at": 2, "signers": []}
        return bulletins.make("reference-values", json.dumps(body).encode(), **terms)[0]

    body = reference_json()
    section = body["sev-snp"]
    section |= {"roots": [root for root, product in AMD_ROOTS.items() if product == "Milan"], "development_roots": []}
    for stated in ({}, {"required_mitigations": {}}, {"required_mitigations": {"Genoa": [1]}}):
        section |= stated
        assert read_reference(body).without_mitigations == ("Milan",)
        with pytest.raises(MalformedError, match="do not state the required mitigations of Milan"):
            sign()
    section["required_mitigations"] = {"Milan": []}
    section["images"][0].pop("roles", None)
    with pytest.raises(MalformedError, match="WITHOUT ROLES"):
        sign()
    section["images"][0]["roles"] = ["worker"]
    assert sign().body == body
