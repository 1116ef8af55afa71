"""Computes the PCRs of a virtual machine with Linux 6.1 or newer, which QEMU boots directly or UEFI from a disk.

These PCRs cover the code that the firmware starts: the absence of option ROMs (2), the kernel (4), and the command line
with the initrd (9). PCR 0 covers the firmware. It cannot be computed, because OVMF measures its first volume in memory,
where it differs from the file.
"""

from __future__ import annotations

from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.offline.measure.direct_boot import CALLING, SEPARATOR, extended, load_options
from keyquorum_core.offline.measure.disk_boot import boot_events, register_after
from keyquorum_core.offline.measure.firmware_volumes import packed_volumes
from keyquorum_core.offline.measure.pe_image import authenticode


def disk_boot_pcrs(image: bytes, bank: str = "sha256") -> dict[int, bytes]:
    """PCR 2, 4, 9, 11 and 12 after the boot of a unified kernel image. Raises :class:`MalformedError`.

    PCR 11 has the image's sections. PCR 12 has what the host adds to them, so it stays zero."""
    events = boot_events(image, bank)
    return {2: extended(bank, SEPARATOR)} | {pcr: register_after(events, bank, pcr) for pcr in (4, 9, 11, 12)}


def direct_boot_pcrs(ovmf: bytes, kernel: bytes, initrd: bytes, cmdline: str, bank: str = "sha256") -> dict[int, bytes]:
    """PCR 2, 4 and 9. Raises :class:`MalformedError` for another firmware, or if the kernel is not a PE image."""
    volumes = packed_volumes(ovmf)
    if len(volumes) != 2:
        raise MalformedError(
            Reason.MALFORMED,
            "firmware image: it is not OVMF",
            expected="two compressed volumes, for PEI and DXE",
            actual=len(volumes),
            next_step="For other firmware, take the PCRs from a machine that you trust.",
        )
    return {
        2: extended(bank, SEPARATOR),
        4: extended(bank, CALLING, SEPARATOR, first_digest=authenticode(kernel, bank)),
        9: extended(bank, load_options(ovmf, cmdline), initrd),
    }
