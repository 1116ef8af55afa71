"""The CMW files of NVIDIA's SDK, and genuine reports that this release cannot appraise."""

import json
import struct

import pytest

from keyquorum_core.attestation.nvidia.evidence import GpuEvidence, ShownGpu
from keyquorum_core.attestation.nvidia.reference import NvidiaReferenceValues
from keyquorum_core.attestation.nvidia.report import Field
from keyquorum_core.attestation.nvidia.sdk import read_list
from keyquorum_core.offline.verdicts.nvidia import judge_nvidia_gpu
from tests.support.vendors import nvidia, nvswitch
from tests.support.vendors.nvidia_cmw import cmw_of

NOW = nvidia.CREATED_AT + 2000


def judge(gpu, evidence, *endorsements):
    values = NvidiaReferenceValues.parse(nvidia.reference_json(development_roots=[gpu.chain.root]))
    return judge_nvidia_gpu(evidence, endorsements, now=NOW, reference=values)


def test_a_cmw_file_has_the_same_devices_and_the_same_verdict_as_their_reports():
    (shown,), switch = GpuEvidence.parse(nvidia.evidence(0)).gpus, nvswitch.switch(0)
    gpus, switches = read_list(cmw_of(switch, shown))
    assert [[(device.report, tuple(device.chain)) for device in devices] for devices in (gpus, switches)] == [
        [(device.report, tuple(device.chain))] for device in (shown, switch)
    ]
    verdict = judge(nvidia.gpu(), cmw_of(shown))
    assert verdict.verified
    assert verdict.claims == judge(nvidia.gpu(), shown.report, *shown.chain).claims


@pytest.mark.parametrize(
    ("in_item", "changes", "reason"),
    [
        (False, {"nonce": ["application/octet-stream", "A" * 43]}, "BINDING"),
        (True, {"nonce": ["application/octet-stream", "A" * 43]}, "BINDING"),
        (False, {"__cmwc_t": "tag:example.org,2026:other"}, "UNSUPPORTED"),
        (True, {"evidence": ["application/eat+cwt", "AA"]}, "UNSUPPORTED"),
        (True, {"certificate": ["application/vnd.nvidia.pem-cert-chain", "a+b"]}, "MALFORMED"),
        (True, {"more": 1}, "MALFORMED"),
    ],
)
def test_a_cmw_file_with_a_wrong_field_is_refused(in_item, changes, reason):
    file = json.loads(cmw_of(*GpuEvidence.parse(nvidia.evidence(0)).gpus))
    (file["gpu_0"] if in_item else file).update(changes)
    verdict = judge(nvidia.gpu(), json.dumps(file).encode())
    assert (verdict.reason, verdict.verified) == (reason, False)


def test_a_report_of_a_later_architecture_is_genuine_but_unsupported():
    links, firmware = nvidia.links("GR100"), nvidia.firmware_link("GR100")
    rubin = nvidia.Gpu(nvidia.device_chain(links, firmware, lambda _: [nvidia.tcb_info_fwid()]))
    report = rubin.report({Field.GPU_INFO: struct.pack("<II", 0x1C0, 0)})
    verdict = judge(rubin, report, rubin.chain.pem)
    assert (verdict.ok, verdict.verified, verdict.reason) == (False, True, "UNSUPPORTED")
    assert "GR100" in verdict.detail

    forged = report[:-1] + bytes([report[-1] ^ 1])
    verdict = judge(rubin, cmw_of(ShownGpu(report, rubin.chain.ders), ShownGpu(forged, rubin.chain.ders)))
    assert (verdict.verified, verdict.reason) == (False, "SIGNATURE")
