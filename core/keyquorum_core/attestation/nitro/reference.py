"""The sections ``nitro`` and ``nitro-tpm`` of the reference values, for AWS (docs/spec/evidence-nitro.md)."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from types import MappingProxyType

from keyquorum_core.attestation.formats.reference_fields import bad, pinned_roots, unique, until
from keyquorum_core.attestation.roles import Roles, read_roles
from keyquorum_core.attestation.roots import AWS_NITRO_ROOTS
from keyquorum_core.encoding.strict_json import Fields

REQUIRED_PCRS = (0, 1, 2)

_WHAT = "Nitro reference values"
_PCR_BYTES = 48
_COMMAND_LINE = 12
_REQUIRED_OF_TPM = (4, 7, _COMMAND_LINE)
"""Boot code, Secure Boot, and additions to the kernel's command line. The last is zero if there are none."""
_MAX_IMAGES = 1024
_MAX_DOCUMENT_AGE = 3 * 3600


@dataclass(frozen=True, slots=True)
class NitroImage:
    """An accepted image and its PCRs, 48 bytes each."""

    name: str
    pcrs: Mapping[int, bytes]
    until: int | None
    """The last unix second of the image's grace period. ``None`` if it has no end."""
    roles: Roles = None


@dataclass(frozen=True, slots=True)
class NitroReferenceValues:
    """Checked reference values for Nitro Enclaves, read by :meth:`parse`."""

    roots: frozenset[str]
    """AWS roots, as SHA-256 of SubjectPublicKeyInfo in hex."""
    development_roots: frozenset[str]
    images: tuple[NitroImage, ...]
    max_document_age: int
    """Seconds."""
    tpm: bool = False
    """Whether the values are for instances with a NitroTPM instead of enclaves."""

    @property
    def pinned_roots(self) -> frozenset[str]:
        return self.roots | self.development_roots

    @property
    def trusts_development(self) -> bool:
        """Whether a development root is trusted, so that evidence not made by hardware can be accepted."""
        return bool(self.development_roots)

    @classmethod
    def parse(cls, value: object, *, tpm: bool = False) -> NitroReferenceValues:
        """Read the section from parsed JSON. Raises :class:`MalformedError` that names the wrong or missing member."""
        fields = Fields(value, _WHAT)
        lists, development = pinned_roots(fields, _WHAT, "AWS", roots=AWS_NITRO_ROOTS)
        images = tuple(_image(each, tpm) for each in fields.list("images", min_items=1, max_items=_MAX_IMAGES))
        max_document_age = fields.integer("max_document_age", 1, _MAX_DOCUMENT_AGE)
        fields.done()
        unique(_WHAT, "images", [each.name for each in images])
        return cls(lists["roots"], development, images, max_document_age, tpm)


def _image(value: object, tpm: bool) -> NitroImage:
    what = f"{_WHAT}.images"
    fields = Fields(value, what)
    name = fields.text("name", max_length=128)
    given = fields.object("pcrs")
    end = until(fields)
    roles = read_roles(fields, what)
    fields.done()
    required = _REQUIRED_OF_TPM if tpm else REQUIRED_PCRS
    pcrs = {index: given.hex(str(index), _PCR_BYTES) for index in range(32) if index in required or str(index) in given}
    given.done()
    if not all(any(value) or (tpm and index == _COMMAND_LINE) for index, value in pcrs.items()):
        raise bad(what, "pcrs", "values that are not all zeros", "zeros")
    return NitroImage(name, MappingProxyType(pcrs), end, roles)
