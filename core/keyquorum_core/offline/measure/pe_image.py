"""Computes the Authenticode digest of a PE/COFF image, which firmware measures before it starts the program.

The algorithm is that of edk2, after Microsoft, "Windows Authenticode Portable Executable Signature Format" (2008). The
digest covers the headers without the checksum and the directory entry for certificates, then the sections in the order
of the file, then the rest of the file without the certificates. A Linux kernel (bzImage) is such an image.
"""

from __future__ import annotations

import hashlib

from keyquorum_core.errors import MalformedError, Reason

_MAX_IMAGE = 1 << 30
_MAX_SECTIONS = 96
_PE_OFFSET = 0x3C
_COFF_BYTES, _SECTION_BYTES = 20, 40
_PE32, _PE32_PLUS = 0x10B, 0x20B
_CERTIFICATES = 4  # index of the directory entry for certificates
_CHECKSUM, _SIZE_OF_HEADERS = 64, 60  # offsets in the optional header
_COUNT_OF_DIRECTORIES = {_PE32: 92, _PE32_PLUS: 108}


def authenticode_sha384(image: bytes) -> bytes:
    """The digest with SHA-384, 48 bytes."""
    return authenticode(image, "sha384")


def authenticode(image: bytes, algorithm: str) -> bytes:
    """The digest with a hash of :mod:`hashlib`. Raises :class:`MalformedError` if the image is not a PE image."""
    coff = _coff(image)
    count, optional_bytes = _number(image, coff + 2, 2), _number(image, coff + 16, 2)
    optional = coff + _COFF_BYTES
    magic = _number(image, optional, 2)
    if magic not in _COUNT_OF_DIRECTORIES:
        raise _malformed("unknown optional header", "PE32 or PE32+", f"{magic:#x}")
    headers = _number(image, optional + _SIZE_OF_HEADERS, 4)
    checksum = optional + _CHECKSUM
    directories = optional + _COUNT_OF_DIRECTORIES[magic]
    certificates, certificate_bytes = checksum + 4, 0
    holes = [(checksum, checksum + 4)]
    if _number(image, directories, 4) > _CERTIFICATES:
        certificates = directories + 4 + 8 * _CERTIFICATES
        certificate_bytes = _number(image, certificates + 4, 4)
        holes.append((certificates, certificates + 8))
    if not holes[-1][1] <= headers <= len(image):
        raise _malformed("wrong size of the headers", "all headers inside the image", f"{headers} bytes")
    digest = hashlib.new(algorithm)
    at = 0
    for start, end in holes:
        digest.update(image[at:start])
        at = end
    digest.update(image[at:headers])
    hashed = headers
    table = optional + optional_bytes
    parts = []
    for number in range(count):
        size, start = (_number(image, table + number * _SECTION_BYTES + field, 4) for field in (16, 20))
        if size:
            parts.append((start, size))
    for start, size in sorted(parts, key=lambda part: part[0]):
        if start + size > len(image):
            raise _malformed("a section is outside the image", "inside the image", f"{size} bytes at {start}")
        digest.update(image[start : start + size])
        hashed += size
    if len(image) > hashed:
        if len(image) - hashed < certificate_bytes:
            raise _malformed(
                "the certificates are too large", f"at most {len(image) - hashed} bytes", f"{certificate_bytes} bytes"
            )
        digest.update(image[hashed : len(image) - certificate_bytes])
    return digest.digest()


def sections(image: bytes) -> dict[str, bytes]:
    """Each section's contents in memory, by its name. Raises :class:`MalformedError`, also for a repeated name."""
    coff = _coff(image)
    table = coff + _COFF_BYTES + _number(image, coff + 16, 2)
    count = _number(image, coff + 2, 2)
    if count > _MAX_SECTIONS:
        raise _malformed("too many sections", f"at most {_MAX_SECTIONS}", count)
    found: dict[str, bytes] = {}
    for entry in range(table, table + count * _SECTION_BYTES, _SECTION_BYTES):
        name = image[entry : entry + 8].rstrip(b"\0").decode("latin-1")
        size, stored, start = (_number(image, entry + field, 4) for field in (8, 16, 20))
        if size > stored or start + stored > len(image):
            raise _malformed("a section is outside the image", "inside the image", f"{size} bytes at {start}")
        if name in found:
            raise _malformed("two sections have one name", "different names", ascii(name))
        found[name] = image[start : start + size]
    return found


def _coff(image: bytes) -> int:
    """The offset of the COFF header."""
    if len(image) > _MAX_IMAGE:
        raise _malformed("too large", f"at most {_MAX_IMAGE} bytes", f"{len(image)} bytes")
    pe = _number(image, _PE_OFFSET, 4)
    if image[:2] != b"MZ" or image[pe : pe + 4] != b"PE\0\0":
        raise _malformed("wrong signature", "MZ, and PE at the offset in the header", image[:2].hex())
    return pe + 4


def _number(image: bytes, at: int, size: int) -> int:
    part = image[at : at + size]
    if len(part) != size:
        raise _malformed("a header is cut off", f"{size} bytes at {at:#x}", f"{len(part)} bytes")
    return int.from_bytes(part, "little")


def _malformed(what: str, expected: str, actual: object) -> MalformedError:
    return MalformedError(Reason.MALFORMED, f"PE image: {what}", expected=expected, actual=actual)
