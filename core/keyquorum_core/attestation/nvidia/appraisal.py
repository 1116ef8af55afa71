"""Decides whether a worker's NVIDIA GPUs are acceptable (docs/spec/evidence-nvidia.md).

:func:`appraise` makes these checks in this order, and refuses at the first one that fails:

1. the evidence of each item is one canonical JSON value with 1 … 16 GPUs                ``MALFORMED``
2. the driver's settings, as the worker reports them: production mode, developer tools off, and confidential computing
   or protected PCIe with switches               ``MEASUREMENT``, ``DEBUG_ENABLED``, ``UNSUPPORTED``
3. each report is genuine (:mod:`~keyquorum_core.attestation.nvidia.verify`)             that module's reasons
4. each GPU occurs only once, in all items together                                      ``PROVENANCE``
5. each report contains the nonce for this challenge                                     ``BINDING``
6. each RIM is genuine and belongs to one of the GPUs (:mod:`~keyquorum_core.attestation.nvidia.rim`)
                                                                                         that module's reasons
7. all OCSP responses are valid, and none is missing if they are required
   (:mod:`~keyquorum_core.attestation.nvidia.ocsp`)                                      that module's reasons
8. the reference values name the roots; development roots must be in ``development_roots``
                                                                                         ``ROOT_NOT_PINNED``
9. no report says that its GPU is in another mode                                        ``UNSUPPORTED``
10. each report contains the digest of its firmware (FWID), which matches the signing key's certificate
                                                                                         ``MEASUREMENT``
11. the chip and the versions of driver and VBIOS are accepted, and their grace periods have not ended
                                                                                         ``TCB``
12. each GPU has a RIM for its driver and one for its VBIOS, and matches all golden values
                                                                                         ``MEASUREMENT``
13. each switch passes checks 3 to 8, is locked, has an accepted BIOS and matches its RIM; switches and GPUs are linked
    to exactly each other (:mod:`~keyquorum_core.attestation.nvidia.switch`)
                                                      ``PLATFORM``, ``TCB``, ``MEASUREMENT``, ``PROVENANCE``

Check 2 relies on the worker's software, which the CPU evidence measures. The report data of the CPU evidence includes
the digest of this evidence. So GPU evidence must never be accepted without CPU evidence. Check 12 relies on the GPU
itself: NVIDIA's verifier also considers debugging disabled if all golden values match.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from keyquorum_core.attestation.findings import AppraisalFinding, attempt, finding, require, root_finding, under
from keyquorum_core.attestation.nvidia.certificates import CertifiedDevice, NvidiaCertificate
from keyquorum_core.attestation.nvidia.evidence import PRODUCTION, GpuEvidence, NvidiaSettings
from keyquorum_core.attestation.nvidia.ocsp import OcspStatus, looks_like_ocsp, require_responses, verify_revocation
from keyquorum_core.attestation.nvidia.reference import NvidiaReferenceValues, Versions
from keyquorum_core.attestation.nvidia.rim import Rim, looks_like_rim, verify_rim
from keyquorum_core.attestation.nvidia.switch import (
    VerifiedSwitch,
    check_links,
    check_locked,
    compare_bios,
    verify_switch,
)
from keyquorum_core.attestation.nvidia.verify import (
    GoldenMatch,
    VerifiedGpu,
    check_distinct,
    check_mode,
    check_nonce,
    compare_golden,
    verify,
)
from keyquorum_core.attestation.roots import NVIDIA_DEVICE_ROOTS, NVIDIA_RIM_ROOTS
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.times import moment


@dataclass(frozen=True, slots=True)
class AppraisedGpus:
    """The facts from an appraisal. They count only if every finding passed."""

    gpus: tuple[VerifiedGpu, ...]
    switches: tuple[VerifiedSwitch, ...]
    matches: tuple[GoldenMatch, ...]
    hardware_ids: tuple[str, ...]
    """The serial numbers of the device certificates in hex, which identify the machine in the inventory."""
    development: bool
    not_before: int
    not_after: int
    """Unix seconds: the time in which all certificates, OCSP responses and needed grace periods are valid."""


def appraise(
    evidence: Sequence[bytes],
    endorsements: Sequence[bytes],
    reference: NvidiaReferenceValues,
    *,
    expected_nonce: bytes,
    now: int,
) -> AppraisedGpus:
    """Appraise the evidence of all GPU items of a worker at ``now`` (unix seconds).

    ``endorsements`` are RIMs (XML) and OCSP responses (DER). ``expected_nonce`` is the result of
    :func:`~keyquorum_core.attestation.binding.gpu_nonce`.

    Raises :class:`MalformedError` and :class:`RefusedError` with the reasons in the module's list.
    """
    shown = [GpuEvidence.parse(each) for each in evidence]
    for each in shown:
        require(check_settings(each.settings, with_switches=any(item.switches for item in shown)))
    gpus = tuple(
        verify(gpu.report, gpu.chain, pinned_roots=reference.pinned_roots, now=now)
        for each in shown
        for gpu in each.gpus
    )
    switches = tuple(
        verify_switch(switch.report, switch.chain, pinned_roots=reference.pinned_roots, now=now)
        for each in shown
        for switch in each.switches
    )
    check_distinct(gpus + switches)
    for device in gpus + switches:
        check_nonce(device, expected_nonce)
    rims = tuple(
        verify_rim(each, pinned_roots=reference.pinned_rim_roots, now=now)
        for each in endorsements
        if looks_like_rim(each)
    )
    responses = tuple(each for each in endorsements if not looks_like_rim(each))
    if not all(looks_like_ocsp(each) for each in responses):
        raise MalformedError(
            Reason.MALFORMED,
            "an endorsement has an unknown format",
            expected="only RIMs and OCSP responses",
            actual="another format",
        )
    findings, appraised = evaluate(gpus, rims, responses, reference, now=now, switches=switches)
    require(findings)
    return appraised


def evaluate(
    gpus: Sequence[VerifiedGpu],
    rims: Sequence[Rim],
    responses: Sequence[bytes],
    reference: NvidiaReferenceValues,
    *,
    now: int,
    switches: Sequence[VerifiedSwitch] = (),
) -> tuple[list[AppraisalFinding], AppraisedGpus]:
    """Checks 7 to 13 on genuine reports and RIMs. ``responses`` are OCSP responses that are not verified yet."""
    devices = {f"gpu {number}": each.device for number, each in enumerate(gpus)}
    devices |= {f"switch {number}": each.device for number, each in enumerate(switches)}
    chains = [*(each.chain for each in devices.values()), *(each.chain for each in rims)]
    ends = [each.not_after for chain in chains for each in chain]
    starts = [each.not_before for chain in chains for each in chain]
    findings: list[AppraisalFinding] = []
    known: list[OcspStatus] = []

    def check_revocation() -> str:
        revocation = verify_revocation(responses, chains, now=now, max_age=reference.max_revocation_age)
        if reference.require_revocation:
            require_responses(revocation, _revocable(devices.values(), rims))
        known.append(revocation)
        return f"{len(revocation.good)} good responses"

    wanted = "a good response for every certificate" if reference.require_revocation else "good responses, or none"
    findings.append(attempt("revocation", wanted, check_revocation))
    for revocation in known:
        starts.append(revocation.not_before)
        ends.append(revocation.not_after)
    findings += _roots(devices, rims, reference)
    matches: list[GoldenMatch] = []
    for number, gpu in enumerate(gpus):
        about, match = _gpu(f"gpu {number}", gpu, rims, reference, now, ends, bool(switches))
        findings += about
        matches.append(match)
    used = {rim.sha256 for match in matches for rim in (match.driver, match.vbios) if rim is not None}
    for number, switch in enumerate(switches):
        version = _version(
            "bios_version", "switch's BIOS", switch.bios_version, reference.switch_bios_versions, now, ends
        )
        findings += under(f"switch {number}", [check_locked(switch), version, *compare_bios(switch, rims)])
        used |= {rim.sha256 for rim in rims if switch.is_described_by(rim)}
    if gpus and switches:
        findings += check_links(gpus, switches)
    unused = [each.version for each in rims if each.sha256 not in used]
    twice = len({each.sha256 for each in rims}) != len(rims)
    findings.append(
        finding(
            not unused and not twice,
            "rims",
            Reason.MEASUREMENT,
            "a RIM is given twice, or does not belong to any of the GPUs",
            expected="the RIMs of these GPUs, each once",
            actual=", ".join(unused) or ("a repeated RIM" if twice else f"{len(rims)} RIMs"),
        )
    )
    return findings, AppraisedGpus(
        gpus=tuple(gpus),
        switches=tuple(switches),
        matches=tuple(matches),
        hardware_ids=tuple(each.device.serial for each in gpus),
        development=any(each.development for each in devices.values()) or any(each.development for each in rims),
        not_before=max(starts),
        not_after=min(ends),
    )


def check_settings(settings: NvidiaSettings, *, with_switches: bool = False) -> Iterator[AppraisalFinding]:
    """Check 2. In protected PCIe mode, the driver reports confidential computing as off."""
    protected = settings.multi_gpu == "protected-pcie"
    yield finding(
        not settings.developer_tools,
        "settings.developer_tools",
        Reason.DEBUG_ENABLED,
        "developer tools are on, so the host can profile and debug the GPU",
        expected="off",
        actual="on" if settings.developer_tools else "off",
    )
    yield finding(
        (settings.cc_feature or protected) and settings.environment == PRODUCTION,
        "settings.cc_feature",
        Reason.MEASUREMENT,
        "the GPUs are not in confidential-computing mode for production",
        expected=f"confidential computing on, {PRODUCTION}",
        actual=f"{'on' if settings.cc_feature else 'off'}, {settings.environment}",
    )
    yield finding(
        protected == with_switches,
        "settings.multi_gpu",
        Reason.UNSUPPORTED,
        "protected PCIe mode needs evidence of the switches, and other modes have none",
        expected="protected-pcie" if with_switches else "none or nvlink-encryption",
        actual=settings.multi_gpu,
    )


def _roots(
    devices: Mapping[str, CertifiedDevice], rims: Sequence[Rim], reference: NvidiaReferenceValues
) -> Iterator[AppraisalFinding]:
    """Check 8."""
    for field, root, ours, theirs in (
        *((f"{name}.root", each.root, reference.roots, NVIDIA_DEVICE_ROOTS) for name, each in devices.items()),
        *((f"rim {each.version}.root", each.root, reference.rim_roots, NVIDIA_RIM_ROOTS) for each in rims),
    ):
        allowed = ours if root in theirs else reference.development_roots
        yield root_finding(root, allowed, field)


def _gpu(
    name: str,
    gpu: VerifiedGpu,
    rims: Sequence[Rim],
    reference: NvidiaReferenceValues,
    now: int,
    ends: list[int],
    with_switches: bool,
) -> tuple[list[AppraisalFinding], GoldenMatch]:
    """Checks 9 to 12 for one GPU. Adds the ends of needed grace periods to ``ends``."""
    report = gpu.report

    def mode() -> str:
        check_mode(gpu, with_switches=with_switches)
        return str(gpu.claims()["mode"])

    findings = [
        attempt(f"{name}.mode", "protected PCIe" if with_switches else "confidential computing", mode),
        finding(
            bool(report.fwid),
            f"{name}.fwid",
            Reason.MEASUREMENT,
            "the report does not contain the digest of its firmware (FWID)",
            expected=gpu.device.fwid.hex(),
            actual=report.fwid.hex() or "none",
            next_step="install a newer driver",
        ),
        finding(
            gpu.device.chip in reference.chips,
            f"{name}.chip",
            Reason.TCB,
            "the chip is not in the allowlist",
            expected=", ".join(sorted(reference.chips))[:400],
            actual=gpu.device.chip,
        ),
        _version(f"{name}.driver_version", "driver", report.driver_version, reference.driver_versions, now, ends),
        _version(f"{name}.vbios_version", "VBIOS", report.vbios_version, reference.vbios_versions, now, ends),
    ]
    own = list(filter(gpu.is_described_by, rims))
    about, match = compare_golden(gpu, own)
    findings += under(name, about)
    findings.append(
        finding(
            match.complete,
            f"{name}.rims",
            Reason.MEASUREMENT,
            "a RIM is missing",
            expected=f"RIMs for driver {report.driver_version} and VBIOS {report.vbios_version}",
            actual=", ".join(each.version for each in own) or "none",
            next_step=f"fetch {report.vbios_rim_id} and {report.driver_rim_id} from NVIDIA's RIM service; "
            "if it lacks one, install a version of driver or VBIOS that it lists",
        )
    )
    return findings, match


def _version(field: str, what: str, actual: str, allowed: Versions, now: int, ends: list[int]) -> AppraisalFinding:
    end = allowed.get(actual)
    ok = actual in allowed and (end is None or now <= end)
    if ok and end is not None:
        ends.append(end)
    over = f"; its grace period expired at {moment(end)}" if end is not None and not ok else ""
    return finding(
        ok,
        field,
        Reason.TCB,
        f"the {what} version is not in the allowlist{over}",
        expected=", ".join(
            sorted(
                f"{version}" + ("" if until is None else f" until {moment(until)}")
                for version, until in allowed.items()
            )
        )[:400],
        actual=actual,
    )


def _revocable(devices: Iterable[CertifiedDevice], rims: Sequence[Rim]) -> list[NvidiaCertificate]:
    """The certificates for which NVIDIA provides OCSP responses. These are all except the roots and the firmware's
    certificates, which the GPUs issue themselves."""
    return [
        *(certificate for device in devices for certificate in device.chain[1:-1]),
        *(certificate for rim in rims for certificate in rim.chain[:-1]),
    ]
