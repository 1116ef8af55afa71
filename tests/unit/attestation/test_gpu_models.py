"""What NVIDIA's evidence proves about the model of a job's GPUs."""

import base64
import json

import pytest

from keyquorum.jobs.outcomes.gpus import JobGpus, gpus_of
from keyquorum_core.attestation.evidence import NVIDIA_GPU, EvidenceDocument, EvidenceItem, WindowNonce
from keyquorum_core.attestation.nvidia.evidence import GpuEvidence, ShownGpu
from keyquorum_core.attestation.nvidia.models import model_in
from keyquorum_core.attestation.nvidia.report import Field
from keyquorum_core.job.manifest import Resources
from tests.support.vendors import nvidia
from tests.support.vendors.vectors import vector

H100 = {}
H200 = {Field.PROJECT: b"G520\0", Field.PROJECT_SKU: b"0280\0", Field.CHIP_SKU: b"895\0"}
UNKNOWN = {Field.PROJECT: b"G999\0"}


def gpus(boards, development=False, **choice):
    shown = tuple(ShownGpu(nvidia.gpu().report(board), nvidia.gpu().chain.ders) for board in boards)
    items = [EvidenceItem(NVIDIA_GPU, GpuEvidence(nvidia.SETTINGS, shown).to_bytes(), ())] if boards else []
    items.append(EvidenceItem("sev-snp", b"report", ()))
    document = EvidenceDocument((WindowNonce("ch-1", 0, bytes(32)),), b"key", bytes(1984), tuple(items))
    return gpus_of(Resources(**{"gpus": 1, **choice}), document, development=development)


def test_evidence_proves_the_model():
    assert gpus([H200, H200], gpu_model="H200", gpu_memory_gb=141) == JobGpus(1, "NVIDIA H200", verified=True)
    assert str(gpus([H100])) == "1 of model NVIDIA H100 PCIe (verified by NVIDIA's evidence)"
    assert gpus([H100], gpus=0) is None


@pytest.mark.parametrize("choice", [{"gpu_model": "H200"}, {"gpu_memory_gb": 141}])
def test_evidence_exposes_a_driver_that_names_a_better_gpu(choice):
    assert gpus([H100], **choice) == JobGpus(1, "NVIDIA H100 PCIe", verified=True, contradicts_job=True)


@pytest.mark.parametrize(
    ("boards", "more"),
    [([], {}), ([UNKNOWN], {}), ([H200, H100], {}), ([H200], {"development": True}), ([H200], {"gpus": 2})],
)
def test_the_model_is_otherwise_unverified(boards, more):
    found = gpus(boards, gpu_model="H200", **more)
    assert (found.model, found.verified, found.as_dict()["verified"]) == ("H200", False, False)
    assert str(found).endswith("of model H200 (unverified)")


@pytest.mark.parametrize(
    ("file", "model"),
    [
        ("hopper_580.95.05_report.txt", "NVIDIA H100 PCIe"),
        ("hopper_ppcie_590.12_evidence.json", "NVIDIA H100 80GB HBM3"),
        ("h200_whole_board.json", "NVIDIA H200"),
        ("blackwell_575.32_report.txt", "NVIDIA B200"),
        ("rtx_pro_6000_report.txt", "NVIDIA RTX PRO 6000 Blackwell Server Edition"),
    ],
)
def test_real_reports_name_their_models(file, model):
    text = vector(f"nvidia/{file}").decode()
    report = base64.b64decode(json.loads(text)[0]["evidence"]) if file.endswith(".json") else bytes.fromhex(text)
    assert model_in(report).model == model
