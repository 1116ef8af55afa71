"""The digests that UEFI firmware, systemd's stub and Linux measure when a disk boots a unified kernel image.

This holds without Secure Boot, if the disk is the first that the firmware tries, and if the host adds nothing. The stub
also accepts load options, SMBIOS strings, add-ons and credentials. Linux measures the command line and the initrd that
it finally gets, so each of these changes PCR 9. An add-on is a program, which changes PCR 2 or 4 too.
"""

from __future__ import annotations

import hashlib
import re
import struct

from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.offline.measure.direct_boot import CALLING, SEPARATOR
from keyquorum_core.offline.measure.pe_image import authenticode, sections

_SECTOR = 512
TABLE_BYTES = 34 * _SECTOR
"""The start of a disk that contains its partition table."""
_HEADER_BYTES, _ENTRY_BYTES, _ENTRIES = 92, 128, 128
_MEASURED = (".linux", ".cmdline", ".initrd", ".sbat")  # in the stub's order
_OF_THE_STUB = (".text", ".rodata", ".data", ".sdmagic", ".reloc")
_STUB = b"#### LoaderInfo: systemd-stub 257"  # the next version starts the kernel without the firmware
_PLAIN_WORDS = re.compile(rb"[!-~]+( [!-~]+)*")  # the stub rewrites other spaces


def boot_events(image: bytes, algorithm: str, partitions: bytes = b"") -> list[tuple[int, bytes]]:
    """Each event's PCR and digest, in the order of the boot, from the firmware's choice of the disk on.

    The firmware's separators are listed only for PCR 4. ``partitions`` is the result of :func:`partition_event`.
    Raises :class:`MalformedError` for an image that is not like those of ``make guest``.
    """
    found = _unified(image)

    def digest(data: bytes) -> bytes:
        return hashlib.new(algorithm, data).digest()

    events = [(4, digest(CALLING)), (4, digest(SEPARATOR)), (5, digest(partitions))]
    events.append((4, authenticode(image, algorithm)))
    for name in _MEASURED:
        events += [(11, digest(name.encode() + b"\0")), (11, digest(found[name]))]
    events.append((4, authenticode(found[".linux"], algorithm)))
    events.append((9, digest(f"{found['.cmdline'].decode()}\0".encode("utf-16-le"))))
    events.append((9, digest(found[".initrd"])))
    events.append((5, digest(b"Exit Boot Services Invocation")))
    events.append((5, digest(b"Exit Boot Services Returned with Success")))
    return events


def register_after(events: list[tuple[int, bytes]], algorithm: str, *pcrs: int) -> bytes:
    """A register that starts as zeros and gets the events of these PCRs."""
    register = bytes(hashlib.new(algorithm).digest_size)
    for pcr, digest in events:
        if pcr in pcrs:
            register = hashlib.new(algorithm, register + digest).digest()
    return register


def partition_event(disk: bytes) -> bytes:
    """What firmware measures of a GUID partition table: its header, the number of used entries, and these entries.

    ``disk`` is at least the first :data:`TABLE_BYTES` of the disk. Raises :class:`MalformedError`.
    """
    header = disk[_SECTOR : _SECTOR + _HEADER_BYTES]
    if len(disk) < TABLE_BYTES or not header.startswith(b"EFI PART"):
        raise _malformed("the disk has no GUID partition table")
    if struct.unpack_from("<QII", header, 72) != (2, _ENTRIES, _ENTRY_BYTES):
        raise _malformed("the partition table does not have 128 entries after its header")
    entries = [disk[at : at + _ENTRY_BYTES] for at in range(2 * _SECTOR, TABLE_BYTES, _ENTRY_BYTES)]
    used = [each for each in entries if any(each[:16])]
    return header + len(used).to_bytes(8, "little") + b"".join(used)


def _unified(image: bytes) -> dict[str, bytes]:
    found = sections(image)
    # Another section would add events or files, and the prediction would be wrong.
    if found.keys() != {*_MEASURED, *_OF_THE_STUB}:
        raise _malformed(f"the unified kernel image must have the sections {' '.join(_MEASURED)}, and the stub's")
    if not found[".sdmagic"].startswith(_STUB):
        raise _malformed("the unified kernel image does not have version 257 of systemd's stub")
    if not _PLAIN_WORDS.fullmatch(found[".cmdline"]):
        raise _malformed("the command line is not ASCII words with single spaces")
    return found


def _malformed(what: str) -> MalformedError:
    return MalformedError(
        Reason.MALFORMED, what, next_step="Use the output of `make guest`, or take the values from a trusted machine."
    )
