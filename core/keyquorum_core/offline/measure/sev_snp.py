"""Computes the launch measurement of an SEV-SNP guest from its firmware image and configuration (SEV-SNP firmware ABI,
56860, §8.17).

The SEV firmware keeps a digest of 48 bytes, which starts as zeros. For each page that the hypervisor adds before the
guest starts, the new digest is SHA-384 of PAGE_INFO, 112 bytes, little-endian::

    digest 48 ‖ contents 48 ‖ u16 112 ‖ u8 page type ‖ u8 IMI page ‖ u8 reserved ‖ 3 × u8 VMPL permissions ‖ u64 address

The field "contents" is SHA-384 of the page for types 1 (normal) and 2 (VMSA). It is zero for types 3 (zero),
4 (unmeasured), 5 (secrets) and 6 (CPUID). Hypervisors set the permissions and the IMI flag to zero.

Pages are measured in this order: the firmware image, the sections of its SEV metadata (which include the kernel
hashes), and one VMSA for each virtual CPU.

These guests are not supported: guests under an SVSM, guests from an IGVM file (including those of Hyper-V), guests to
which the hypervisor adds other memory, and hypervisors that are not in :data:`HYPERVISORS`.
"""

from __future__ import annotations

import hashlib
import struct
import uuid
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from types import MappingProxyType

from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.offline.measure.firmware_image import (
    PAGE_BYTES,
    SEV_ES_RESET,
    SEV_HASH_TABLE,
    Firmware,
    SevSection,
    parse_firmware,
)
from keyquorum_core.offline.measure.firmware_volumes import packed_volumes
from keyquorum_core.offline.measure.vmsa import HYPERVISORS, RESET_ADDRESS, vmsa_page

_PAGE_INFO = struct.Struct("<48s48sHB5xQ")
_ZEROS = bytes(48)
_VMSA_ADDRESS = 0xFFFFFFFFF000
_NORMAL, _VMSA, _ZERO, _UNMEASURED, _SECRETS, _CPUID = range(1, 7)
_SEC_MEM, _SECRETS_SECTION, _CPUID_SECTION, _SVSM_CAA, _KERNEL_HASHES = 1, 2, 3, 4, 0x10
_MAX_CPUS = 4096

_TABLE = uuid.UUID("9438d606-4f22-4cc9-b479-a793d411fd21")
_CMDLINE = uuid.UUID("97d02dd8-bd20-4c94-aa78-e7714d36ab2a")
_INITRD = uuid.UUID("44baf731-3a2f-4bd7-9af1-41e29169781d")
_KERNEL = uuid.UUID("4de79437-abd2-427f-b835-d5b172d2045b")

CPU_MODELS: Mapping[str, tuple[int, int, int]] = MappingProxyType(
    {
        "EPYC": (0x17, 1, 2),
        "EPYC-Rome": (0x17, 49, 0),
        "EPYC-Milan": (0x19, 1, 1),
        "EPYC-Genoa": (0x19, 17, 0),
        "EPYC-Turin": (0x1A, 0, 0),
    }
)
"""Family, model and stepping of QEMU's CPU models. Versions of a model, such as ``-v2``, have the same values."""


@dataclass(frozen=True, slots=True)
class DirectBoot:
    """A kernel that the hypervisor boots without a boot loader, with ``kernel-hashes=on``."""

    kernel: bytes
    initrd: bytes = b""
    cmdline: str = ""

    def table(self) -> bytes:
        """The table of SHA-256 digests with which the firmware checks the kernel, initrd and command line. It is padded
        to a multiple of 16 bytes."""
        entries = b"".join(
            guid.bytes_le + (50).to_bytes(2, "little") + hashlib.sha256(data).digest()
            for guid, data in (
                (_CMDLINE, self.cmdline.encode() + b"\0"),
                (_INITRD, self.initrd),
                (_KERNEL, self.kernel),
            )
        )
        table = _TABLE.bytes_le + (18 + len(entries)).to_bytes(2, "little") + entries
        return table.ljust(-(-len(table) // 16) * 16, b"\0")


def cpu_signature(family: int, model: int, stepping: int) -> int:
    """EAX of CPUID leaf 1 (AMD 25481), which a virtual CPU has in RDX when it starts. Raises
    :class:`MalformedError`."""
    if not (0 <= family <= 0xF + 0xFF and 0 <= model <= 0xFF and 0 <= stepping <= 0xF):
        raise MalformedError(
            Reason.MALFORMED,
            "this CPU cannot exist",
            expected="family 0 … 270, model 0 … 255, stepping 0 … 15",
            actual=f"family {family}, model {model}, stepping {stepping}",
        )
    extended = max(family - 0xF, 0)
    return extended << 20 | model >> 4 << 16 | min(family, 0xF) << 8 | (model & 0xF) << 4 | stepping


def takes_unchecked_files(image: bytes) -> bool:
    """Whether this firmware takes files ``etc/boot/*`` from the host, of which the kernel hashes cover only some."""
    return any(b"etc/boot/\0" in each for each in (image, *packed_volumes(image)))


def snp_measurement(
    image: bytes,
    *,
    cpus: int,
    signature: int,
    guest_features: int = 1,
    hypervisor: str = "qemu",
    boot: DirectBoot | None = None,
) -> bytes:
    """The measurement in this guest's reports, 48 bytes.

    ``signature`` is the result of :func:`cpu_signature`. ``guest_features`` is SEV_FEATURES in each VMSA; bit 0 means
    SEV-SNP. Raises :class:`MalformedError` if the image does not support SEV-SNP, or if ``boot`` is given and the image
    does not measure the kernel.
    """
    if not 1 <= cpus <= _MAX_CPUS or hypervisor not in HYPERVISORS:
        raise MalformedError(
            Reason.MALFORMED,
            "this guest is not supported",
            expected=f"1 … {_MAX_CPUS} CPUs under {', '.join(HYPERVISORS)}",
            actual=f"{cpus} under {hypervisor}",
        )
    firmware = parse_firmware(image)
    sections = firmware.sev_sections()
    if boot is not None and not any(each.kind == _KERNEL_HASHES for each in sections):
        raise MalformedError(
            Reason.UNSUPPORTED,
            "this firmware does not measure kernel, initrd and command line",
            expected="a section for kernel hashes in its SEV metadata",
            actual="none",
            next_step="use OVMF's AmdSev build, or start the kernel with a boot loader inside the measured image",
        )
    digest = _Digest()
    digest.normal(firmware.address, image)
    for section in sections:
        if section.kind != _CPUID_SECTION or hypervisor != "ec2":
            _section(digest, firmware, section, boot, hypervisor)
    for section in sections:
        if section.kind == _CPUID_SECTION and hypervisor == "ec2":  # EC2 adds this page last
            _section(digest, firmware, section, boot, hypervisor)
    reset = (
        int.from_bytes(firmware.entry(SEV_ES_RESET, 4, "the start address of further CPUs"), "little")
        if cpus > 1
        else 0
    )
    for number in range(cpus):
        page = vmsa_page(RESET_ADDRESS if number == 0 else reset, signature, guest_features, hypervisor)
        digest.page(_VMSA, _VMSA_ADDRESS, hashlib.sha384(page).digest())
    return digest.value


class _Digest:
    """The launch digest of the pages added so far."""

    def __init__(self) -> None:
        self.value = _ZEROS

    def page(self, kind: int, address: int, contents: bytes = _ZEROS) -> None:
        self.value = hashlib.sha384(_PAGE_INFO.pack(self.value, contents, _PAGE_INFO.size, kind, address)).digest()

    def normal(self, address: int, data: bytes) -> None:
        for offset in range(0, len(data), PAGE_BYTES):
            self.page(_NORMAL, address + offset, hashlib.sha384(data[offset : offset + PAGE_BYTES]).digest())

    def pages(self, kind: int, section: SevSection) -> None:
        for address in _addresses(section):
            self.page(kind, address)


def _addresses(section: SevSection) -> Iterator[int]:
    yield from range(section.address, section.address + section.size, PAGE_BYTES)


def _section(
    digest: _Digest, firmware: Firmware, section: SevSection, boot: DirectBoot | None, hypervisor: str
) -> None:
    if section.kind == _SEC_MEM:
        digest.pages(_UNMEASURED if hypervisor == "gce" else _ZERO, section)
    elif section.kind == _SECRETS_SECTION:
        digest.page(_SECRETS, section.address)
    elif section.kind == _CPUID_SECTION:
        digest.page(_CPUID, section.address)
    elif section.kind == _SVSM_CAA or (section.kind == _KERNEL_HASHES and boot is None):
        digest.pages(_ZERO, section)
    elif section.kind == _KERNEL_HASHES and boot is not None:
        base = int.from_bytes(firmware.entry(SEV_HASH_TABLE, 4, "the address of the kernel hashes"), "little")
        table = boot.table()
        offset = base % PAGE_BYTES
        if section.size != PAGE_BYTES or offset + len(table) > PAGE_BYTES:
            raise MalformedError(
                Reason.MALFORMED,
                "firmware image: the section for kernel hashes has the wrong size",
                expected="one page that contains all hashes",
                actual=f"{section.size} bytes, with the hashes at offset {offset}",
            )
        digest.normal(section.address, (bytes(offset) + table).ljust(PAGE_BYTES, b"\0"))
    else:
        raise MalformedError(
            Reason.UNSUPPORTED,
            "firmware image: a section of the SEV metadata has an unknown type",
            expected="1, 2, 3, 4 or 16",
            actual=section.kind,
        )
