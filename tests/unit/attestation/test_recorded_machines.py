"""Verdicts on evidence that real machines have made. The other modules here generate evidence for the same checks."""

import json
from datetime import datetime

import pytest

from keyquorum_core.attestation.formats.collateral_files import span_of
from keyquorum_core.offline.verdicts.nvidia import judge_nvidia_gpu
from keyquorum_core.offline.verdicts.tdx import judge_tdx
from keyquorum_core.offline.verdicts.verdict import judge_sev_snp
from tests.support.vendors.vectors import vector

DAY = 86400


def at(moment):
    return int(datetime.fromisoformat(moment).timestamp())


def test_an_rtx_pro_6000_verifies_and_names_its_rims():
    chain = vector("nvidia/rtx_pro_6000_chain.txt")
    verdict = judge_nvidia_gpu(vector("nvidia/rtx_pro_6000_report.txt"), [chain], now=at("2026-09-01T00:00Z"))
    assert verdict.ok, verdict.detail
    assert (verdict.claims["chip"], verdict.claims["architecture"]) == ("GB20X", "0x1b0")
    assert verdict.claims["driver_rim_id"] == "NV_GPU_CC_DRIVER_GB202_595.58.03"
    assert verdict.claims["vbios_rim_id"] == "NV_GPU_VBIOS_G153_0210_895_9802810001"


def test_an_h200_board_verifies_only_as_a_whole():
    board = vector("nvidia/h200_whole_board.json")
    now = at("2027-01-02T00:00Z")
    verdict = judge_nvidia_gpu(board, [], now=now)
    assert verdict.ok, verdict.detail
    assert (len(verdict.claims["gpus"]), len(verdict.claims["switches"])) == (8, 4)
    assert judge_nvidia_gpu(json.dumps(json.loads(board)[:-1]).encode(), [], now=now).reason == "PROVENANCE"


@pytest.mark.parametrize(
    ("moment", "subjects"),
    [
        ("2025-08-21T12:00Z", ["certificate_l2", "certificate_l3", "certificate_l4"]),
        ("2025-10-24T13:00Z", ["rim_l2", "driver_rim_l3", "driver_rim_l4", "vbios_l4"]),
    ],
)
def test_an_h100_matches_both_rims_while_its_ocsp_responses_last(moment, subjects):
    names = ("chain.pem", "NV_GPU_DRIVER_GH100_550.90.07.xml", "NV_GPU_VBIOS_1010_0200_882_96009F0001.xml")
    responses = [vector(f"nvidia/h100/test_gpu_{subject}.der") for subject in subjects]
    endorsements = [vector(f"nvidia/h100/{name}") for name in names] + responses
    report = vector("nvidia/h100/report.bin")
    verdict = judge_nvidia_gpu(report, endorsements, now=at(moment))
    assert verdict.ok, verdict.detail
    assert (verdict.claims["debug"], verdict.claims["ocsp_responses"]) == ("disabled", len(subjects))
    spans = [span_of("nvidia-ocsp", response) for response in responses]
    assert {span.expires_at - span.issued_at for span in spans} == {DAY}
    assert judge_nvidia_gpu(report, endorsements, now=at(moment) + DAY).reason == "STALE"


def test_a_turin_report_verifies_only_with_turins_chain():
    report = vector("sev_snp/turin_report.bin")
    key = vector("sev_snp/turin_vcek.pem")
    now = at("2027-01-02T00:00Z")
    verdict = judge_sev_snp(report, [key, vector("sev_snp/ask_ark_turin_vcek.pem")], now=now)
    assert verdict.ok, verdict.detail
    assert verdict.claims["product"] == "Turin"
    assert judge_sev_snp(report, [key, vector("sev_snp/ask_ark_milan.pem")], now=now).reason == "CHAIN"


def test_a_tdx_quote_of_version_5_is_up_to_date():
    collateral = vector("tdx/tdx_quote_outdated_collateral.json")
    verdict = judge_tdx(vector("tdx/quote_v5_sample.dat"), collateral, now=at("2026-03-01T00:00Z"))
    assert verdict.ok, verdict.detail
    assert verdict.claims["tcb_status"] == "UpToDate"
