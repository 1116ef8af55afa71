"""The section ``tpm2`` of the reference values (docs/spec/evidence-tpm2.md)."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from types import MappingProxyType

from keyquorum_core.attestation.formats.reference_fields import bad, hex_values, unique
from keyquorum_core.attestation.roles import AcceptedImage, Roles, end_of, read_roles
from keyquorum_core.attestation.tpm2.structures import HashAlgorithm, hash_by_name
from keyquorum_core.encoding.strict_json import Fields

_WHAT = "TPM reference values"
_MAX_VALUES = 256
_MAX_VERSIONS = 256
_MAX_GRACE = 256
_MAX_IMAGES = 1024
_PCRS = 24
_PCR_INDEX = re.compile(r"0|[1-9]|1[0-9]|2[0-3]", re.ASCII)
_VERSION_BYTES = 8

Until = int | None
"""The last unix second of a grace period. ``None`` if there is no end."""


@dataclass(frozen=True, slots=True)
class Tpm2Image:
    """A name and roles for one combination of accepted PCR values."""

    name: str
    pcrs: Mapping[int, bytes]
    roles: Roles


@dataclass(frozen=True, slots=True)
class Tpm2ReferenceValues:
    """Checked reference values for TPMs, read by :meth:`parse`."""

    bank: HashAlgorithm
    pcrs: Mapping[int, Mapping[bytes, Until]]
    """The PCRs that a quote must select, and no others, with the accepted values of each."""
    firmware_versions: Mapping[int, Until]
    event_log_required: bool
    secure_boot_required: bool
    images: tuple[Tpm2Image, ...] = ()
    """If there are any, a quote must also match one of them."""

    def accepted_images(self, kind: str) -> list[AcceptedImage]:
        """An image ends with the first grace period of its PCRs. Without images, there is one without a name."""
        found = []
        accepted = {f"pcr{index}": frozenset(values) for index, values in self.pcrs.items()}
        for each in self.images:
            registers = accepted | {f"pcr{index}": frozenset([value]) for index, value in each.pcrs.items()}
            end = min((end_of(self.pcrs[index][value]) for index, value in each.pcrs.items()), default=end_of(None))
            found.append(AcceptedImage(kind, each.name, each.roles, "", end, registers=registers))
        return found or [AcceptedImage(kind, "", None, "", end_of(None), registers=accepted)]

    @classmethod
    def parse(cls, value: object) -> Tpm2ReferenceValues:
        """Read the section from parsed JSON.

        Raises :class:`MalformedError` that names the wrong or missing member. A PCR value of all zeros or ones is
        refused too, because nothing was measured into such a PCR.
        """
        fields = Fields(value, _WHAT)
        name = fields.text("bank", max_length=16)
        bank = hash_by_name(name)
        if bank is None or not bank.strong:
            raise bad(_WHAT, "bank", "sha256, sha384 or sha512", name)
        listed = fields.object("pcrs")
        pcrs: dict[int, dict[bytes, Until]] = {}
        for index in listed.names():
            if not _PCR_INDEX.fullmatch(index):
                raise bad(_WHAT, "pcrs", f"PCRs 0 … {_PCRS - 1} in decimal", index[:20])
            values = hex_values(listed, _WHAT, index, bank.size, minimum=1, maximum=_MAX_VALUES)
            pcrs[int(index)] = dict.fromkeys(map(_measured, values))
        if not pcrs:
            raise bad(_WHAT, "pcrs", "at least one PCR", "none")
        versions: dict[int, Until] = dict.fromkeys(
            int.from_bytes(each, "big")
            for each in hex_values(fields, _WHAT, "firmware_versions", _VERSION_BYTES, minimum=1, maximum=_MAX_VERSIONS)
        )
        for each in fields.list("grace", max_items=_MAX_GRACE):
            _grace(each, bank, pcrs, versions)
        event_log = fields.boolean("event_log_required")
        secure_boot = fields.boolean("secure_boot_required")
        images = _images(fields, bank, pcrs) if "images" in fields else ()
        fields.done()
        if secure_boot and not (event_log and 7 in pcrs):
            raise bad(_WHAT, "secure_boot_required", "true only with event_log_required and PCR 7 in pcrs", "true")
        return cls(
            bank=bank,
            pcrs=MappingProxyType({index: MappingProxyType(values) for index, values in pcrs.items()}),
            firmware_versions=MappingProxyType(versions),
            event_log_required=event_log,
            secure_boot_required=secure_boot,
            images=images,
        )


def _images(fields: Fields, bank: HashAlgorithm, pcrs: Mapping[int, Mapping[bytes, Until]]) -> tuple[Tpm2Image, ...]:
    """Read ``images``. No quote can match two of them, so a quote never has the roles of another image."""
    images = tuple(_image(each, bank, pcrs) for each in fields.list("images", min_items=1, max_items=_MAX_IMAGES))
    unique(_WHAT, "images", [each.name for each in images])
    for each in images:
        if each.pcrs.keys() != images[0].pcrs.keys():
            raise bad(_WHAT, "images", f"the same PCRs in every image: {sorted(images[0].pcrs)}", sorted(each.pcrs))
    unique(_WHAT, "images", [tuple(sorted(each.pcrs.items())) for each in images])
    return images


def _image(value: object, bank: HashAlgorithm, accepted: Mapping[int, Mapping[bytes, Until]]) -> Tpm2Image:
    what = f"{_WHAT}.images"
    fields = Fields(value, what)
    name = fields.text("name", max_length=128)
    roles = read_roles(fields, what)
    given = fields.object("pcrs")
    pcrs = {index: given.hex(str(index), bank.size) for index in accepted if str(index) in given}
    given.done()
    fields.done()
    if not pcrs:
        raise bad(what, "pcrs", "at least one PCR", "none")
    for index, measured in pcrs.items():
        if measured not in accepted[index]:
            raise bad(what, "pcrs", f"a value of PCR {index} that is in the section's pcrs or grace", measured.hex())
    return Tpm2Image(name, MappingProxyType(pcrs), roles)


def _measured(value: bytes) -> bytes:
    if value.strip(value[:1]) == b"" and value[0] in (0x00, 0xFF):
        raise bad(_WHAT, "pcrs", "values that are not all zeros or all ones", value.hex())
    return value


def _grace(value: object, bank: HashAlgorithm, pcrs: dict[int, dict[bytes, Until]], versions: dict[int, Until]) -> None:
    """Add one entry of ``grace``: an older PCR value or firmware version, with the end of its grace period."""
    what = f"{_WHAT}.grace"
    fields = Fields(value, what)
    end = fields.integer("until", 1)
    if "firmware_version" in fields:
        known: dict[int, Until] | dict[bytes, Until] = versions
        entry: int | bytes = int.from_bytes(fields.hex("firmware_version", _VERSION_BYTES), "big")
    else:
        index = fields.integer("pcr", 0, _PCRS - 1)
        if index not in pcrs:
            raise bad(what, "pcr", "a PCR that is in pcrs", index)
        known, entry = pcrs[index], _measured(fields.hex("value", bank.size))
    fields.done()
    if entry in known:
        raise bad(_WHAT, "grace", "values that are not listed elsewhere", "a repeated value")
    known[entry] = end  # type: ignore[index]
