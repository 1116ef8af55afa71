"""Judges NVIDIA's reports, as :mod:`~keyquorum_core.offline.verdicts.verdict` does for SEV-SNP."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

from keyquorum_core.attestation.evidence import NVIDIA_GPU, NVIDIA_SWITCH
from keyquorum_core.attestation.findings import AppraisalFinding, attempt, finding
from keyquorum_core.attestation.inventory import HardwareId, Inventory
from keyquorum_core.attestation.nvidia.appraisal import evaluate
from keyquorum_core.attestation.nvidia.evidence import ShownGpu
from keyquorum_core.attestation.nvidia.ocsp import looks_like_ocsp, verify_revocation
from keyquorum_core.attestation.nvidia.reference import NvidiaReferenceValues
from keyquorum_core.attestation.nvidia.report import read_report
from keyquorum_core.attestation.nvidia.rim import Rim, looks_like_rim, verify_rim
from keyquorum_core.attestation.nvidia.sdk import looks_like_list, read_list
from keyquorum_core.attestation.nvidia.switch import (
    VerifiedSwitch,
    check_links,
    check_locked,
    compare_bios,
    verify_switch,
)
from keyquorum_core.attestation.nvidia.verify import (
    VerifiedGpu,
    check_distinct,
    check_has_nonce,
    check_mode,
    check_nonce,
    compare_golden,
    verify,
)
from keyquorum_core.attestation.roots import NVIDIA_DEVICE_ROOTS, NVIDIA_RIM_ROOTS
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason
from keyquorum_core.offline.verdicts.verdict import EvidenceVerdict, judged, located, unverified


def judge_nvidia_gpu(
    evidence: bytes,
    endorsements: Sequence[bytes],
    *,
    now: int,
    reference: NvidiaReferenceValues | None = None,
    inventory: Inventory | None = None,
    expected_nonce: bytes | None = None,
    kind: str = NVIDIA_GPU,
) -> EvidenceVerdict:
    """Judge a report (raw, hex or base64), or a file from NVIDIA's SDK, at ``now``. Never raises.

    ``kind`` is ``nvidia-gpu`` or ``nvidia-switch``. The claims are those of the first device of this kind. If there are
    several devices, ``gpus`` and ``switches`` contain the claims of each.

    ``endorsements`` are the report's certificate chain, starting with the firmware's certificate, and optionally RIMs
    and OCSP responses. They can also be lists with the machine's other devices.

    Without ``reference``, the roots are NVIDIA's. The mode in the report must be acceptable, and all given RIMs and
    OCSP responses must be valid and belong to this GPU. With ``reference``, the report must meet all of it, including
    versions, both RIMs and revocation. If they are given, ``inventory`` must list the GPU, and the report must contain
    ``expected_nonce`` (32 bytes). A nonce of zeros is always refused.

    A report does not say whether developer tools are on. The claim ``debug`` is ``disabled`` if the report matches both
    RIMs, which is also the rule of NVIDIA's verifier, and otherwise ``not shown``. For a release, :func:`appraise
    <keyquorum_core.attestation.nvidia.appraisal.appraise>` requires a match with both RIMs, and also checks the
    driver's settings.
    """
    device_roots = NVIDIA_DEVICE_ROOTS.keys() if reference is None else reference.pinned_roots
    rim_roots = NVIDIA_RIM_ROOTS.keys() if reference is None else reference.pinned_rim_roots
    manifests = [each for each in endorsements if looks_like_rim(each)]
    responses = [each for each in endorsements if looks_like_ocsp(each)]
    others = [each for each in endorsements if not looks_like_rim(each) and not looks_like_ocsp(each)]
    try:
        of_gpus, of_switches = _shown(kind, evidence, others)
        switches = tuple(
            verify_switch(each.report, each.chain, pinned_roots=device_roots, now=now) for each in of_switches
        )
        gpus = _verified_gpus(of_gpus, device_roots, now)
        devices = gpus + switches
        rims = [verify_rim(each, pinned_roots=rim_roots, now=now) for each in manifests]
        chains = [*(each.device.chain for each in devices), *(each.chain for each in rims)]
        revocation = verify_revocation(responses, chains, now=now)
    except KeyquorumError as error:
        return unverified(kind, error)
    claims = (gpus if kind == NVIDIA_GPU else switches)[0].claims() | {
        "rims": [{"version": each.version, "sha256": each.sha256} for each in rims],
        "ocsp_responses": len(revocation.good),
        "golden_values_met": 0,
        "debug": "not shown",
    }
    findings = [_mode(each, bool(switches)) for each in gpus] + [_nonce(each, expected_nonce) for each in devices]
    if len(devices) > 1:
        claims |= {"gpus": [each.claims() for each in gpus], "switches": [each.claims() for each in switches]}
        findings.append(_distinct(devices))
    if reference is not None:
        findings += evaluate(gpus, rims, responses, reference, now=now, switches=switches)[0]
    else:
        findings += _without_reference(gpus, switches, rims)
    hardware = [HardwareId(NVIDIA_GPU, each.device.serial) for each in gpus]
    findings += located(
        inventory, hardware + [HardwareId(NVIDIA_SWITCH, each.device.serial) for each in switches], claims
    )
    if all(each.ok for each in findings):
        claims["golden_values_met"] = sum("measurement." in each.field for each in findings)
        if all(sum(map(each.is_described_by, rims)) == (2 if each in gpus else 1) for each in devices):
            claims["debug"] = "disabled"
    return judged(kind, claims, findings)


def _verified_gpus(shown: Sequence[ShownGpu], roots: Collection[str], now: int) -> tuple[VerifiedGpu, ...]:
    """An unsupported GPU is called genuine only if all the others are genuine too."""
    gpus, unsupported = [], []
    for gpu in shown:
        try:
            gpus.append(verify(gpu.report, gpu.chain, pinned_roots=roots, now=now))
        except KeyquorumError as error:
            if error.details.get("verified") != "true":
                raise
            unsupported.append(error)
    if unsupported:
        raise unsupported[0]
    return tuple(gpus)


def _shown(kind: str, evidence: bytes, others: Sequence[bytes]) -> tuple[list[ShownGpu], list[ShownGpu]]:
    """The GPUs and the switches in all files."""
    gpus: list[ShownGpu] = []
    switches: list[ShownGpu] = []
    wanted = gpus if kind == NVIDIA_GPU else switches
    chain = tuple(each for each in others if not looks_like_list(each))
    if not looks_like_list(evidence):
        wanted.append(ShownGpu(read_report(evidence), chain))
    elif chain:
        raise MalformedError(
            Reason.MALFORMED,
            "an endorsement cannot be used: the list contains its own certificates",
            expected="RIMs, OCSP responses and further lists",
            actual="another file",
        )
    for more_gpus, more_switches in map(read_list, filter(looks_like_list, (evidence, *others))):
        gpus += more_gpus
        switches += more_switches
    if not wanted:
        raise MalformedError(
            Reason.EVIDENCE_TYPE, "the list has no device of this type", expected=kind, actual="other devices"
        )
    return gpus, switches


def _without_reference(
    gpus: tuple[VerifiedGpu, ...], switches: tuple[VerifiedSwitch, ...], rims: Sequence[Rim]
) -> Iterator[AppraisalFinding]:
    """The checks that need no reference values. RIMs can be missing, but each given one must match its devices."""
    for rim in rims:
        yield finding(
            any(each.is_described_by(rim) for each in gpus + switches),
            "rim",
            Reason.MEASUREMENT,
            "a RIM is for another board or driver",
            expected="the chip and a version of one of these devices",
            actual=f"{rim.product} with {rim.version}",
        )
    for gpu in gpus:
        if own := list(filter(gpu.is_described_by, rims)):
            yield from compare_golden(gpu, own)[0]
    for switch in switches:
        yield check_locked(switch)
        if any(map(switch.is_described_by, rims)):
            yield from compare_bios(switch, rims)
    if gpus and switches:
        yield from check_links(gpus, switches)


def _mode(gpu: VerifiedGpu, with_switches: bool) -> AppraisalFinding:
    def check() -> str:
        check_mode(gpu, with_switches=with_switches)
        return str(gpu.claims()["mode"])

    return attempt("mode", "protected PCIe" if with_switches else "confidential computing", check)


def _nonce(device: VerifiedGpu | VerifiedSwitch, expected: bytes | None) -> AppraisalFinding:
    def check() -> str:
        if expected is None:
            check_has_nonce(device)
        else:
            check_nonce(device, expected)
        return device.report.nonce.hex()

    return attempt("nonce", "a nonce that is not zero" if expected is None else expected.hex(), check)


def _distinct(devices: Sequence[VerifiedGpu | VerifiedSwitch]) -> AppraisalFinding:
    def check() -> str:
        check_distinct(devices)
        return f"{len(devices)} devices"

    return attempt("distinct", "each device once", check)
