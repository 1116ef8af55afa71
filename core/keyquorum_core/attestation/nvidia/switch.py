"""Verifies the reports of NVSwitches, and that switches and GPUs form one machine (docs/spec/evidence-nvidia.md).

In protected PCIe mode, the links between the GPUs are not encrypted. So every device on these links must be attested.
A switch's report and chain have the form of a GPU's, with other opaque fields.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass

from keyquorum_core.attestation.findings import AppraisalFinding, finding
from keyquorum_core.attestation.nvidia.certificates import CertifiedDevice
from keyquorum_core.attestation.nvidia.report import PDI_BYTES, Exchange, Field, parse_exchange, pdis
from keyquorum_core.attestation.nvidia.rim import Rim
from keyquorum_core.attestation.nvidia.verify import VerifiedGpu, compare_blocks, compare_svns, signer
from keyquorum_core.errors import MalformedError, Reason, RefusedError

_GPUS, _SWITCHES = 8, 4  # the only board that has this mode
_CHIP, _PRODUCT = "LS_10", "LS10"  # in certificates, and in RIMs
_BIOS = re.compile(rb"[0-9A-F]{2}(?:\.[0-9A-F]{2}){4}")


@dataclass(frozen=True, slots=True)
class VerifiedSwitch:
    """A genuine report of a switch."""

    report: Exchange
    device: CertifiedDevice
    bios_version: str
    locked: bool
    """Whether the switch's configuration cannot be changed any more."""
    gpus: frozenset[str]
    """The PDIs of the GPUs at the ends of its links."""

    def is_described_by(self, rim: Rim) -> bool:
        return (rim.product, rim.version.upper()) == (_PRODUCT, self.bios_version)

    def claims(self) -> dict[str, object]:
        """What the report and its chain say, for people and ``--json``."""
        return {
            "chip": _PRODUCT,
            "hardware_id": self.device.serial,
            "device_info": self.device.device_info,
            "root": self.device.root,
            "development": self.device.development,
            "nonce": self.report.nonce.hex(),
            "bios_version": self.bios_version,
            "fwid": self.device.fwid.hex(),
            "locked": self.locked,
            "linked_gpus": sorted(self.gpus),
            "measurements": {str(index): block.value.hex() for index, block in self.report.blocks.items()},
        }


def verify_switch(report: bytes, chain: Sequence[bytes], *, pinned_roots: Collection[str], now: int) -> VerifiedSwitch:
    """Verify a switch's report, with the arguments and errors of :func:`~.verify.verify`."""
    parsed = parse_exchange(report)
    version, own, linked, lock, fwid = (
        parsed.opaque.fields.get(each, b"")
        for each in (Field.VBIOS_VERSION, Field.SWITCH_PDI, Field.GPU_PDIS, Field.LOCK_SWITCH_STATUS, Field.FWID)
    )
    version = version.rstrip(b"\0").upper()
    if not _BIOS.fullmatch(version) or len(own) != PDI_BYTES or len(linked) < _GPUS * PDI_BYTES or not lock:
        raise MalformedError(
            Reason.MALFORMED,
            "NVIDIA report: it is not the report of a switch",
            expected="a BIOS version as text, the PDIs of the switch and of its GPUs, and a lock status",
            actual=", ".join(each.name for each in parsed.opaque.fields),
        )
    device = signer(parsed, fwid, chain, pinned_roots, now)
    if (device.chip, device.pdi) != (_CHIP, own.hex()):
        raise RefusedError(
            Reason.CHAIN,
            "the report and the certificates belong to different devices",
            expected=f"{_CHIP} {own.hex()}",
            actual=f"{device.chip} {device.pdi}",
        )
    locked = int.from_bytes(lock, "little") == 1
    return VerifiedSwitch(parsed, device, version.decode(), locked, pdis(linked[: _GPUS * PDI_BYTES]))


def check_locked(switch: VerifiedSwitch) -> AppraisalFinding:
    return finding(
        switch.locked,
        "locked",
        Reason.PLATFORM,
        "a switch is not locked, so the host can change where it sends data",
        expected="locked",
        actual="locked" if switch.locked else "not locked",
    )


def compare_bios(switch: VerifiedSwitch, rims: Sequence[Rim]) -> list[AppraisalFinding]:
    """Check that one of the RIMs is for the switch's BIOS, and that the switch matches all of its golden values."""
    own = [each for each in rims if switch.is_described_by(each)]
    findings = [
        finding(
            len(own) == 1,
            "rim",
            Reason.MEASUREMENT,
            "a switch needs exactly one RIM for its BIOS",
            expected=f"{_PRODUCT} {switch.bios_version}",
            actual=", ".join(f"{each.product} {each.version}" for each in own or rims) or "none",
        )
    ]
    golden = {index: ("switch's BIOS", value) for rim in own for index, value in rim.golden.items()}
    compare_blocks(switch.report.blocks, golden, findings)
    findings += compare_svns(switch.report.opaque.svns, own)
    return findings


def check_links(gpus: Sequence[VerifiedGpu], switches: Sequence[VerifiedSwitch]) -> Iterator[AppraisalFinding]:
    """Check that each GPU is linked to exactly these switches, and each switch to exactly these GPUs."""
    gpu_ids, switch_ids = {each.device.pdi for each in gpus}, {each.device.pdi for each in switches}
    yield finding(
        (len(gpu_ids), len(switch_ids)) == (_GPUS, _SWITCHES),
        "devices",
        Reason.PROVENANCE,
        "protected PCIe mode needs evidence of all GPUs and switches of one machine",
        expected=f"{_GPUS} GPUs and {_SWITCHES} switches",
        actual=f"{len(gpu_ids)} GPUs and {len(switch_ids)} switches",
    )
    for name, linked, shown in (
        *((f"gpu {number}", each.report.switches, switch_ids) for number, each in enumerate(gpus)),
        *((f"switch {number}", each.gpus, gpu_ids) for number, each in enumerate(switches)),
    ):
        yield finding(
            linked == shown,
            f"{name}.links",
            Reason.PROVENANCE,
            f"{name} is linked to other devices than those in the evidence",
            expected=", ".join(sorted(linked)) or "no devices",
            actual=", ".join(sorted(shown)),
        )
