"""Verifies that an NVIDIA GPU's report is genuine, and compares it with NVIDIA's manifests
(docs/spec/evidence-nvidia.md).

:func:`verify` makes these checks. None of them can be turned off:

1. the report is exactly one SPDM 1.1 exchange                   ``MALFORMED``, ``TOO_LARGE``, ``UNSUPPORTED``
2. five certificates lead from the firmware's key to a pinned root
   (:mod:`~keyquorum_core.attestation.nvidia.certificates`)
                          ``MALFORMED``, ``CHAIN``, ``ROOT_NOT_PINNED``, ``PROVENANCE``, ``DEBUG_ENABLED``
3. all five certificates are valid at ``now``                              ``NOT_YET_VALID``, ``EXPIRED``
4. the firmware's key signed request and response; r and s have 48 bytes each, big-endian     ``SIGNATURE``
5. if the report contains a digest of the firmware (FWID), it equals the one in the firmware's certificate
                                                                                            ``MEASUREMENT``
6. the report's architecture is known, and belongs to the chip in the certificates    ``UNSUPPORTED``, ``CHAIN``

:func:`check_golden` makes these checks on a genuine report and genuine RIMs (reference integrity manifests):

7. there is at least one RIM                                                                ``MEASUREMENT``
8. each RIM is for this chip, and for the driver or the VBIOS in the report, with at most one RIM for each
                                                                                            ``MEASUREMENT``
9. the driver's RIM and the VBIOS's RIM do not have active values for the same index        ``MEASUREMENT``
10. for each active golden value, the report contains a SHA-384 digest that equals one of the alternatives; index i of
    the RIM is block i + 1 of the report; for each minimum in a RIM, the report has a security version number (SVN)
    that is not lower                                                                       ``MEASUREMENT``

Each VBIOS version belongs to one board, and nothing else in a RIM identifies the board. The name of a RIM in NVIDIA's
service contains project, SKUs and version (:attr:`~keyquorum_core.attestation.nvidia.report.GpuReport.vbios_rim_id`),
but this name is not signed. Measurement 35, of the firmware of the NVDEC0 engine, is skipped if the report says that
this engine is disabled. NVIDIA's verifier does the same.

The other functions make one check each:

11. :func:`check_mode`: the report's mode is known; it is protected PCIe exactly if there are switches, because this
    mode does not encrypt the links between the GPUs                                         ``UNSUPPORTED``
12. :func:`check_nonce`: the report contains the expected nonce, 32 bytes that are not all zero   ``BINDING``
13. :func:`check_distinct`: each GPU occurs only once                                          ``PROVENANCE``

A report does not say whether developer tools are off. NVIDIA's verifier considers them off if *all* golden values of
driver and VBIOS match (its claims ``dbgstat`` and ``secboot``), and also asks the driver. For a release,
:mod:`~keyquorum_core.attestation.nvidia.appraisal` requires both.
"""

from __future__ import annotations

import hmac
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType
from typing import Protocol

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.utils import encode_dss_signature

from keyquorum_core.attestation.findings import AppraisalFinding, finding, require
from keyquorum_core.attestation.nvidia.certificates import (
    CertifiedDevice,
    check_validity,
    read_certificates,
    verify_device,
)
from keyquorum_core.attestation.nvidia.report import NONCE_BYTES, Exchange, GpuReport, MeasurementBlock, parse_report
from keyquorum_core.attestation.nvidia.rim import Golden, Rim
from keyquorum_core.errors import MalformedError, Reason, RefusedError

NVDEC0_INDEX = 35

_ARCHITECTURES = {0x180: "GH1", 0x1A0: "GB1", 0x1B0: "GB2"}  # the start of the chips' names
_MODES = {None: "not in the report", 0: "single GPU", 1: "several GPUs", 2: "protected PCIe"}
_PROTECTED_PCIE = 2


class VerifiedDevice(Protocol):
    """A GPU or a switch with a genuine report."""

    @property
    def report(self) -> GpuReport | Exchange: ...

    @property
    def device(self) -> CertifiedDevice: ...


@dataclass(frozen=True, slots=True)
class VerifiedGpu:
    """A genuine report, with the facts from its certificate chain."""

    report: GpuReport
    device: CertifiedDevice

    @property
    def not_before(self) -> int:
        return max(each.not_before for each in self.device.chain)

    @property
    def not_after(self) -> int:
        """Unix seconds: the last second in which all certificates are valid."""
        return min(each.not_after for each in self.device.chain)

    @property
    def rim_products(self) -> frozenset[str]:
        """The names that RIMs can have for this chip.

        Certificates can name a family, such as ``GB20X``. Only then may the report name a chip, and only one of it."""
        certified = self.device.chip
        reported = self.report.chip_info
        in_family = certified.endswith("X") and reported[:-1] == certified[:-1]
        return frozenset({certified, reported} if in_family else {certified})

    def is_described_by(self, rim: Rim) -> bool:
        """Whether the RIM is for this GPU's driver or VBIOS."""
        versions = (self.report.driver_version, self.report.vbios_version)
        return rim.product in self.rim_products and rim.version in versions

    def claims(self) -> dict[str, object]:
        """What the report and its chain say, for people and ``--json``."""
        report, device = self.report, self.device
        return {
            "chip": device.chip,
            "hardware_id": device.serial,
            "device_info": device.device_info,
            "root": device.root,
            "development": device.development,
            "nonce": report.nonce.hex(),
            "driver_version": report.driver_version,
            "vbios_version": report.vbios_version,
            "driver_rim_id": report.driver_rim_id,
            "vbios_rim_id": report.vbios_rim_id,
            "architecture": f"{report.architecture:#x}",
            "project": report.project,
            "project_sku": report.project_sku,
            "chip_sku": report.chip_sku,
            "board_id": f"{report.board_id:#x}",
            "fwid": device.fwid.hex(),
            "fwid_in_report": bool(report.fwid),
            "mode": _MODES.get(report.feature_flag, f"unknown, {report.feature_flag}"),
            "protected_pcie": report.protected_pcie,
            "measurements": {str(index): block.value.hex() for index, block in report.blocks.items()},
        }


@dataclass(frozen=True, slots=True)
class GoldenMatch:
    """The golden values that the report matches, and their RIMs."""

    driver: Rim | None
    vbios: Rim | None
    compared: Mapping[int, str]
    """The names of the measurements that match, by their index in the RIM."""

    @property
    def complete(self) -> bool:
        """Whether there were RIMs for both driver and VBIOS, which shows that debugging is disabled."""
        return self.driver is not None and self.vbios is not None


def verify(report: bytes, chain: Sequence[bytes], *, pinned_roots: Collection[str], now: int) -> VerifiedGpu:
    """Verify a raw report with its certificate chain at ``now`` (unix seconds).

    The chain starts with the firmware's certificate, in DER or PEM. ``pinned_roots`` are SHA-256 digests of
    SubjectPublicKeyInfo in lower-case hex.

    Raises :class:`MalformedError` and :class:`RefusedError` with the reasons in the module's list.
    """
    parsed = parse_report(report)
    device = signer(parsed, parsed.fwid, chain, pinned_roots, now)
    family = _ARCHITECTURES.get(parsed.architecture)
    if family is None and not device.chip.startswith(tuple(_ARCHITECTURES.values())):
        raise RefusedError(
            Reason.UNSUPPORTED,
            "the report is genuine, but this release cannot appraise GPUs of its architecture",
            expected="Hopper or Blackwell",
            actual=f"chip {device.chip}, architecture {parsed.architecture:#x}",
            next_step="Use a Hopper or Blackwell GPU.",
            details={"verified": "true"},
        )
    if family is None or not device.chip.startswith(family):
        raise RefusedError(
            Reason.CHAIN,
            "the report and the certificates belong to chips of different architectures",
            expected=f"the architecture of {device.chip}",
            actual=f"{parsed.architecture:#x}, {family or 'unknown'}",
        )
    return VerifiedGpu(parsed, device)


def signer(
    parsed: GpuReport | Exchange, fwid: bytes, chain: Sequence[bytes], pinned_roots: Collection[str], now: int
) -> CertifiedDevice:
    """Checks 2 to 5, for GPUs and switches. Returns the device that signed the report."""
    device = verify_device(read_certificates(chain), pinned_roots)
    check_validity(device.chain, now)
    try:
        device.public_key.verify(encode_dss_signature(*parsed.signature), parsed.signed, ec.ECDSA(hashes.SHA384()))
    except (InvalidSignature, ValueError):
        raise RefusedError(
            Reason.SIGNATURE,
            f"the report's signature does not verify with the key of {device.device_info}",
            next_step="check that the chain belongs to this device and to its current firmware",
        ) from None
    if fwid and not hmac.compare_digest(fwid, device.fwid):
        raise RefusedError(
            Reason.MEASUREMENT,
            "the report and its signing key belong to different firmware",
            expected=f"FWID {device.fwid.hex()}",
            actual=fwid.hex(),
        )
    return device


def check_golden(verified: VerifiedGpu, rims: Sequence[Rim]) -> GoldenMatch:
    """Checks 7 to 10. Raises :class:`RefusedError` ``MEASUREMENT``."""
    findings, match = compare_golden(verified, rims)
    require(findings)
    return match


def compare_golden(verified: VerifiedGpu, rims: Sequence[Rim]) -> tuple[list[AppraisalFinding], GoldenMatch]:
    """Checks 7 to 10, with one finding for each golden value."""
    roles, findings = _roles(verified, rims)
    golden: dict[int, tuple[str, Golden]] = {}
    for role, rim in roles.items():
        for index, value in rim.golden.items():
            if index in golden:
                findings.append(_mismatch(index, f"{index} is in both RIMs", "only one of driver and VBIOS", "both"))
            golden[index] = (role, value)
    if not verified.report.nvdec0_enabled:
        golden.pop(NVDEC0_INDEX, None)
    compared = compare_blocks(verified.report.blocks, golden, findings)
    findings += compare_svns(verified.report.svns, roles.values())
    return findings, GoldenMatch(roles.get("driver"), roles.get("VBIOS"), compared)


def compare_blocks(
    blocks: Mapping[int, MeasurementBlock], golden: Mapping[int, tuple[str, Golden]], findings: list[AppraisalFinding]
) -> Mapping[int, str]:
    """Check 10, for golden values with the role of their RIM. Adds to ``findings``, and returns the matches' names."""
    compared: dict[int, str] = {}
    for index, (role, value) in sorted(golden.items()):
        block = blocks.get(index + 1)
        if block is None or not block.is_digest:
            shown = "none" if block is None else f"type {block.value_type:#x}, {len(block.value)} bytes"
            message = f"{index} of the {role} is not in the report as a SHA-384 digest"
            findings.append(_mismatch(index, message, f"block {index + 1}", shown))
            continue
        met = any(hmac.compare_digest(block.value, each) for each in value.alternatives)
        findings.append(
            finding(
                met,
                f"measurement.{index}",
                Reason.MEASUREMENT,
                f"measurement {index} of the {role} ({value.name}) does not match a golden value",
                expected=" or ".join(each.hex() for each in value.alternatives),
                actual=block.value.hex(),
            )
        )
        if met:
            compared[index] = value.name
    if not compared and all(each.ok for each in findings):
        findings.append(
            finding(
                False,
                "measurements",
                Reason.MEASUREMENT,
                "no measurement could be compared",
                expected="at least one",
                actual="none",
            )
        )
    return MappingProxyType(compared)


def compare_svns(svns: Mapping[int, int], rims: Iterable[Rim]) -> Iterator[AppraisalFinding]:
    """Check 10, for the minimums of all RIMs. A number that the report does not have meets no minimum."""
    for rim in rims:
        for number, required in rim.minimum_svns.items():
            yield finding(
                number in svns and svns[number] >= required.minimum,
                f"svn.{number}",
                Reason.MEASUREMENT,
                f"the security version {required.name} does not meet the minimum in the RIM of {rim.version}",
                expected=f"at least {required.minimum}",
                actual=str(svns.get(number, "none")),
            )


def check_mode(verified: VerifiedGpu, *, with_switches: bool = False) -> None:
    """Check 11. Raises :class:`RefusedError` ``UNSUPPORTED``."""
    report = verified.report
    protected = report.protected_pcie or report.feature_flag == _PROTECTED_PCIE
    if protected and not with_switches:
        raise RefusedError(
            Reason.UNSUPPORTED,
            "the GPU is in protected PCIe mode, which is acceptable only together with the machine's switches",
            expected="evidence of all GPUs and switches of the machine",
            actual="protected PCIe without switches",
        )
    if with_switches and not protected:
        raise RefusedError(
            Reason.UNSUPPORTED,
            "a GPU is not in the mode of the machine's switches",
            expected="protected PCIe",
            actual=verified.claims()["mode"],
        )
    if report.feature_flag not in _MODES:
        raise RefusedError(
            Reason.UNSUPPORTED, "the GPU is in an unknown mode", expected="0, 1 or 2", actual=report.feature_flag
        )


def check_has_nonce(verified: VerifiedDevice) -> None:
    """Check only that the nonce is not zero. Raises :class:`RefusedError` ``BINDING``."""
    if not any(verified.report.nonce):
        raise RefusedError(
            Reason.BINDING,
            "the report's nonce is zero, so the report is not bound to a challenge",
            expected=f"a nonce of {NONCE_BYTES} bytes",
            actual="zeros",
        )


def check_nonce(verified: VerifiedDevice, expected: bytes) -> None:
    """Check 12. Raises :class:`RefusedError` ``BINDING``, and :class:`MalformedError` if ``expected`` is not a valid
    nonce."""
    if len(expected) != NONCE_BYTES or not any(expected):
        raise MalformedError(
            Reason.MALFORMED,
            "the expected nonce is not valid",
            expected=f"{NONCE_BYTES} bytes that are not all zero",
            actual=f"{len(expected)} bytes",
        )
    check_has_nonce(verified)
    if not hmac.compare_digest(verified.report.nonce, expected):
        raise RefusedError(
            Reason.BINDING,
            "the report is not bound to this challenge",
            expected=f"nonce {expected.hex()}",
            actual=verified.report.nonce.hex(),
        )


def check_distinct(gpus: Sequence[VerifiedDevice]) -> None:
    """Check 13. Compares the devices' serial numbers, keys and identifiers, because each of them belongs to only one
    GPU.

    Raises :class:`RefusedError` ``PROVENANCE``.
    """
    seen: dict[str, int] = {}
    for position, gpu in enumerate(gpus):
        for identity in (gpu.device.serial, gpu.device.device_key, gpu.device.device_info):
            if seen.setdefault(identity, position) != position:
                raise RefusedError(
                    Reason.PROVENANCE,
                    f"reports {seen[identity]} and {position} come from the same GPU or switch",
                    expected="each device once",
                    actual=gpu.device.device_info,
                )


def _roles(verified: VerifiedGpu, rims: Sequence[Rim]) -> tuple[dict[str, Rim], list[AppraisalFinding]]:
    """Checks 7 and 8. Returns the RIMs for ``driver`` and ``VBIOS``."""
    report = verified.report
    chip = " or ".join(sorted(verified.rim_products))
    versions = {report.driver_version: "driver", report.vbios_version: "VBIOS"}
    roles: dict[str, Rim] = {}
    findings = [
        finding(
            bool(rims),
            "golden_values",
            Reason.MEASUREMENT,
            "there is no RIM for this GPU",
            expected="a RIM with golden values",
            actual=f"{len(rims)} RIMs",
        )
    ]
    for rim in rims:
        role = versions.get(rim.version) if rim.product in verified.rim_products else None
        if role is None:
            message = "a RIM is for another board or driver"
            expected, actual = f"{chip} with {' or '.join(versions)}", f"{rim.product} with {rim.version}"
        elif role in roles:
            message, expected, actual = f"there are two RIMs for the {role}", "one", rim.version
        else:
            roles[role] = rim
            continue
        findings.append(finding(False, "rim", Reason.MEASUREMENT, message, expected=expected, actual=actual))
    return roles, findings


def _mismatch(index: int, message: str, expected: str, actual: str) -> AppraisalFinding:
    return finding(
        False,
        f"measurement.{index}",
        Reason.MEASUREMENT,
        f"measurement {message}",
        expected=expected,
        actual=actual,
    )
