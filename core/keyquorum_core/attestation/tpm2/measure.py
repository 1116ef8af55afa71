"""Computes the PCRs of a virtual machine that QEMU boots directly with OVMF and Linux 6.1 or newer.

These PCRs cover the code that the firmware starts: the absence of option ROMs (2), the kernel (4), and the command line
with the initrd (9). PCR 0 covers the firmware. It cannot be computed, because OVMF measures its first volume in memory,
where it differs from the file.
"""

from __future__ import annotations

from keyquorum_core.attestation.formats.direct_boot import CALLING, SEPARATOR, extended, load_options
from keyquorum_core.attestation.formats.firmware_volumes import packed_volumes
from keyquorum_core.attestation.formats.pe_image import authenticode
from keyquorum_core.errors import MalformedError, Reason

__all__ = ["direct_boot_pcrs"]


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
