"""Unpacks the compressed firmware volumes of an OVMF image (UEFI Platform Initialization, volume 3, §3.2.4)."""

from __future__ import annotations

import lzma
import uuid

from keyquorum_core.errors import MalformedError, Reason

_LZMA_SECTION = uuid.UUID("ee4e5898-3914-4259-9d6e-dc7bd79403cf").bytes_le + b"\x18\0\x01\0"  # data offset, attributes
_VOLUME_SECTION = 0x17
_LONG_SECTION = 0xFFFFFF
_MAX_UNPACKED = 64 << 20


def packed_volumes(image: bytes) -> list[bytes]:
    """The volumes in the image's LZMA section, or none without that section. Raises :class:`MalformedError`."""
    _, found, packed = image.partition(_LZMA_SECTION)
    if not found:
        return []
    decompressor = lzma.LZMADecompressor(lzma.FORMAT_ALONE, memlimit=2 * _MAX_UNPACKED)
    try:
        sections = decompressor.decompress(packed, _MAX_UNPACKED)
    except lzma.LZMAError:
        raise _malformed() from None
    if not decompressor.eof:
        raise _malformed()
    volumes, at = [], 0
    while at < len(sections):
        header, size = 4, int.from_bytes(sections[at : at + 3], "little")
        if size == _LONG_SECTION:
            header, size = 8, int.from_bytes(sections[at + 4 : at + 8], "little")
        if not header <= size <= len(sections) - at:
            raise _malformed()
        if sections[at + 3] == _VOLUME_SECTION:
            volumes.append(sections[at + header : at + size])
        at += size + -size % 4
    return volumes


def _malformed() -> MalformedError:
    return MalformedError(Reason.MALFORMED, "firmware image: its compressed volumes are damaged or too large")
