"""Makes a unified kernel image: systemd's stub, with the kernel, its command line and the initrd as more PE sections.

The format is "Unified Kernel Image" of the UAPI Group. The image has no section ``.osrel``, because the stub would
append that to the initrd.
"""

from __future__ import annotations

import struct

from keyquorum_core.errors import MalformedError, Reason

_SECTION = struct.Struct("<8sIIII12xI")  # name, size and address in memory, size and offset in the file, flags
_READ_ONLY_DATA = 0x40000040
_ALIGNMENTS, _SIZE_OF_IMAGE = 32, 56  # offsets in the optional header; the size of the headers follows the last


def unify(stub: bytes, *, kernel: bytes, initrd: bytes, cmdline: bytes) -> bytes:
    """Raises :class:`MalformedError` if the stub's header has no room for the sections."""
    image = bytearray(stub)
    (pe,) = struct.unpack_from("<I", image, 0x3C)
    count, optional_bytes = struct.unpack_from("<H12xH", image, pe + 6)
    optional = pe + 24
    in_memory, in_file = struct.unpack_from("<II", image, optional + _ALIGNMENTS)
    address, headers = struct.unpack_from("<II", image, optional + _SIZE_OF_IMAGE)
    for name, data in ((b".cmdline", cmdline), (b".initrd", initrd), (b".linux", kernel)):
        entry = optional + optional_bytes + count * _SECTION.size
        if entry + _SECTION.size > headers:
            raise MalformedError(Reason.MALFORMED, "the stub has no room for another section")
        padded = data + bytes(-len(data) % in_file)
        _SECTION.pack_into(image, entry, name, len(data), address, len(padded), len(image), _READ_ONLY_DATA)
        image += padded
        address += len(data) + -len(data) % in_memory
        count += 1
    struct.pack_into("<H", image, pe + 6, count)
    struct.pack_into("<I", image, optional + _SIZE_OF_IMAGE, address)
    return bytes(image)
