"""Computes MRTD and RTMRs of a TD from its firmware image, kernel and initrd (TDX module ABI, 348551; TDVF design
guide, §11).

**MRTD** is SHA-384 over the hypervisor's steps before the TD starts:

- For each page that the hypervisor adds (TDH.MEM.PAGE.ADD), 128 bytes are hashed: ``MEM.PAGE.ADD``, the guest physical
  address at offset 16 (u64, little-endian), and zeros.
- If the page's section has the attribute MR.EXTEND, its contents are measured too (TDH.MR.EXTEND). For each 256 bytes,
  128 such bytes with ``MR.EXTEND`` are hashed, and then the 256 bytes themselves.
- Sections with the attribute PAGE.AUG are not added, because the TD accepts them later.

The order depends on the hypervisor. KVM adds and measures page by page (from Linux 6.16). Older hypervisors added all
pages of a section first, and then measured them (``two_passes``).

**RTMR1 and RTMR2** are computed for a direct boot by QEMU and edk2 of a Linux kernel with an EFI stub. RTMR1 contains
the kernel's Authenticode digest and four events of fixed text. RTMR2 contains the load options (``initrd=initrd`` and
the command line) and the initrd. **RTMR3** stays zero.

RTMR0 cannot be computed: it depends on the memory map, ACPI tables and variables that the hypervisor makes for the
machine. Boot loaders and other firmware also measure differently. In these cases, take the registers from the event log
of a machine that you trust (:func:`tdx_rtmrs`), and compare each digest in the log with the files that you ship.
"""

from __future__ import annotations

import hashlib

from keyquorum_core.attestation.tdx.event_log import RtmrEvent, parse_event_log, replay
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.offline.measure.direct_boot import CALLING, SEPARATOR, extended, load_options
from keyquorum_core.offline.measure.disk_boot import boot_events, partition_event, register_after
from keyquorum_core.offline.measure.firmware_image import PAGE_BYTES, TdvfSection, parse_firmware
from keyquorum_core.offline.measure.pe_image import authenticode_sha384

_CHUNK_BYTES = 256
_EXTEND, _LATER = 1, 2  # section attributes: MR.EXTEND, PAGE.AUG
_BOOT_FIRMWARE = 0
_BOOT_EVENTS = (CALLING, SEPARATOR, b"Exit Boot Services Invocation", b"Exit Boot Services Returned with Success")


def tdx_mrtd(image: bytes, *, two_passes: bool = False) -> bytes:
    """MRTD, 48 bytes. Raises :class:`MalformedError` if the image is not a TDVF image."""
    sections = parse_firmware(image).tdvf_sections()
    if not any(each.kind == _BOOT_FIRMWARE and each.attributes & _EXTEND for each in sections):
        raise MalformedError(
            Reason.MALFORMED,
            "firmware image: it does not have a measured boot firmware volume",
            expected="a section of type 0 with the attribute MR.EXTEND",
            actual=f"{len(sections)} sections",
        )
    digest = hashlib.sha384()
    for section in sections:
        if section.attributes & _LATER:
            continue
        pages = range(0, section.size, PAGE_BYTES)
        for passes in ((True, False), (False, True)) if two_passes else ((True, True),):
            for offset in pages:
                if passes[0]:
                    digest.update(_record(b"MEM.PAGE.ADD", section.address + offset))
                if passes[1] and section.attributes & _EXTEND:
                    for at in range(offset, offset + PAGE_BYTES, _CHUNK_BYTES):
                        digest.update(_record(b"MR.EXTEND", section.address + at) + _chunk(section, at))
    return digest.digest()


def direct_boot_rtmrs(kernel: bytes, initrd: bytes, cmdline: str, firmware: bytes = b"") -> tuple[bytes, bytes]:
    """RTMR1 and RTMR2 of a direct boot. Raises :class:`MalformedError` if the kernel is not a PE image."""
    return (
        extended("sha384", *_BOOT_EVENTS, first_digest=authenticode_sha384(kernel)),
        extended("sha384", load_options(firmware, cmdline), initrd),
    )


def disk_boot_rtmrs(image: bytes, disk: bytes) -> tuple[bytes, bytes]:
    """RTMR1 and RTMR2 after a disk has booted a unified kernel image. ``disk`` is the start of the disk.

    RTMR1 gets the events of PCR 2 to 6, and RTMR2 those of PCR 8 to 15. Raises :class:`MalformedError`."""
    events = boot_events(image, "sha384", partition_event(disk))
    return register_after(events, "sha384", 4, 5), register_after(events, "sha384", 9, 11)


def tdx_rtmrs(event_log: bytes) -> tuple[tuple[bytes, bytes, bytes, bytes], tuple[RtmrEvent, ...]]:
    """RTMR0–3 after the events of a log, and the events.

    Raises the errors of :func:`~keyquorum_core.attestation.tdx.event_log.parse_event_log`.
    """
    events = parse_event_log(event_log)
    return replay(events), events


def _record(name: bytes, address: int) -> bytes:
    return (name.ljust(16, b"\0") + address.to_bytes(8, "little")).ljust(128, b"\0")


def _chunk(section: TdvfSection, at: int) -> bytes:
    return section.data[at : at + _CHUNK_BYTES].ljust(_CHUNK_BYTES, b"\0")
