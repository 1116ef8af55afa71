"""Reads DER (X.690) strictly: tags of one byte, lengths in their shortest form, and no bytes left over.

The one rule that it does not check is the order of the members of a SET, which some makers' certificates break.
All functions raise :class:`MalformedError`.
"""

from __future__ import annotations

from typing import NamedTuple

from keyquorum_core.errors import MalformedError, Reason

BOOLEAN, INTEGER, BITS, OCTETS, OID, SEQUENCE, SET = 0x01, 0x02, 0x03, 0x04, 0x06, 0x30, 0x31
_MAX_NUMBER_BYTES = 64


class Element(NamedTuple):
    """One element. ``raw`` is its whole encoding, with tag and length."""

    tag: int
    content: bytes
    raw: bytes

    def of(self, tag: int) -> bytes:
        """The content, if the element has this tag."""
        if self.tag != tag:
            raise invalid(f"tag {tag:#04x}", f"tag {self.tag:#04x}")
        return self.content

    def members(self, tag: int = SEQUENCE, *, least: int = 0, most: int = 64) -> list[Element]:
        """The elements inside this one."""
        content, at = self.of(tag), 0
        found: list[Element] = []
        while at < len(content) and len(found) <= most:
            found.append(first(content, at))
            at += len(found[-1].raw)
        if not least <= len(found) <= most:
            raise invalid(f"{least} … {most} members", len(found))
        return found

    def boolean(self) -> bool:
        if self.of(BOOLEAN) not in (b"\0", b"\xff"):
            raise invalid("a boolean", self.content[:8].hex())
        return self.content == b"\xff"

    def natural(self) -> int:
        """The value of an INTEGER that is not negative."""
        value = int.from_bytes(self.of(INTEGER)[:_MAX_NUMBER_BYTES], "big")
        if self.content != value.to_bytes(value.bit_length() // 8 + 1, "big"):
            raise invalid("a number from 0 in its shortest form", self.content[:8].hex())
        return value

    def oid(self) -> str:
        """An OBJECT IDENTIFIER with dots."""
        content = self.of(OID)
        if not 0 < len(content) <= _MAX_NUMBER_BYTES or content[-1] & 0x80:
            raise invalid("an object identifier", content[:16].hex())
        arcs, value = [], 0
        for byte in content:
            if byte == 0x80 and not value:
                raise invalid("an object identifier in its shortest form", content[:16].hex())
            value = value << 7 | byte & 0x7F
            if not byte & 0x80:
                arcs.append(value)
                value = 0
        top = min(arcs[0] // 40, 2)
        return ".".join(map(str, (top, arcs[0] - 40 * top, *arcs[1:])))

    def text(self) -> str:
        """The content of a string, for people. Characters that cannot be printed are left out."""
        return "".join(filter(str.isprintable, self.content.decode("utf-8", "replace")))


def first(data: bytes, start: int = 0) -> Element:
    """The element that begins at ``start``. It must be smaller than 64 KiB."""
    at = start + 2
    if len(data) < at or data[start] & 0x1F == 0x1F:
        raise invalid("a tag of one byte and a length", data[start:at].hex())
    size = data[at - 1]
    if size & 0x80:
        count = size & 0x7F
        size = int.from_bytes(data[at : at + count], "big")
        if count not in (1, 2) or size < 0x80 * count:
            raise invalid("a length below 65536 in its shortest form", data[at - 1 : at + 2].hex())
        at += count
    if at + size > len(data):
        raise invalid(f"{at + size} bytes", f"{len(data)} bytes")
    return Element(data[start], data[at : at + size], data[start : at + size])


def one(data: bytes) -> Element:
    """The only element in ``data``."""
    element = first(data)
    if len(element.raw) != len(data):
        raise invalid(f"{len(element.raw)} bytes", f"{len(data)} bytes")
    return element


def invalid(expected: str, actual: object) -> MalformedError:
    return MalformedError(Reason.MALFORMED, "a certificate cannot be read", expected=expected, actual=actual)
