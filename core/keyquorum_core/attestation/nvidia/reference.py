"""The section ``nvidia-gpu`` of the reference values (docs/spec/evidence-nvidia.md)."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from types import MappingProxyType

from keyquorum_core.attestation.formats.reference_fields import bad, one_of, pinned_roots, unique
from keyquorum_core.attestation.roots import NVIDIA_DEVICE_ROOTS, NVIDIA_RIM_ROOTS
from keyquorum_core.encoding.strict_json import Fields

_WHAT = "NVIDIA reference values"
_MAX_VERSIONS = 1024
_MAX_GRACE = 256
_MAX_REVOCATION_AGE = 7 * 86400
_CHIP = re.compile(r"G[A-Z][0-9]{3}|G[A-Z][0-9A-Z]{3}", re.ASCII)
_DRIVER = re.compile(r"[0-9]{1,4}(?:\.[0-9]{1,4}){1,3}", re.ASCII)
_VBIOS = re.compile(r"[0-9A-F]{2}(?:\.[0-9A-F]{2}){4}", re.ASCII)

Versions = Mapping[str, int | None]
"""Accepted versions in the form of the reports, each with the last unix second of its grace period, or ``None``."""


@dataclass(frozen=True, slots=True)
class NvidiaReferenceValues:
    """Checked reference values for NVIDIA GPUs, read by :meth:`parse`."""

    roots: frozenset[str]
    """NVIDIA's roots for device certificates, as SHA-256 of SubjectPublicKeyInfo in hex."""
    rim_roots: frozenset[str]
    """NVIDIA's roots for RIMs, in the same form."""
    development_roots: frozenset[str]
    """Other roots, for device certificates and RIMs."""
    chips: frozenset[str]
    driver_versions: Versions
    vbios_versions: Versions
    switch_bios_versions: Versions
    """Empty if protected PCIe mode is not accepted."""
    require_revocation: bool
    max_revocation_age: int
    """Seconds since the update of an OCSP response."""

    @property
    def pinned_roots(self) -> frozenset[str]:
        return self.roots | self.development_roots

    @property
    def pinned_rim_roots(self) -> frozenset[str]:
        return self.rim_roots | self.development_roots

    @property
    def trusts_development(self) -> bool:
        """Whether a development root is trusted, so that evidence not made by hardware can be accepted."""
        return bool(self.development_roots)

    @classmethod
    def parse(cls, value: object) -> NvidiaReferenceValues:
        """Read the section from parsed JSON. Raises :class:`MalformedError` that names the wrong or missing member."""
        fields = Fields(value, _WHAT)
        lists, development = pinned_roots(
            fields, _WHAT, "NVIDIA", roots=NVIDIA_DEVICE_ROOTS, rim_roots=NVIDIA_RIM_ROOTS
        )
        chips = frozenset(_versions(fields, "chips", _CHIP))
        versions: dict[str, dict[str, int | None]] = {
            "driver_version": dict.fromkeys(_versions(fields, "driver_versions", _DRIVER)),
            "vbios_version": dict.fromkeys(_versions(fields, "vbios_versions", _VBIOS)),
        }
        if "switch_bios_versions" in fields:
            versions["switch_bios_version"] = dict.fromkeys(_versions(fields, "switch_bios_versions", _VBIOS))
        for each in fields.list("grace", max_items=_MAX_GRACE):
            _grace(each, versions)
        revocation = one_of(fields, _WHAT, "revocation", "required", "when-given")
        max_revocation_age = fields.integer("max_revocation_age", 60, _MAX_REVOCATION_AGE)
        fields.done()
        return cls(
            roots=lists["roots"],
            rim_roots=lists["rim_roots"],
            development_roots=development,
            chips=chips,
            driver_versions=MappingProxyType(versions["driver_version"]),
            vbios_versions=MappingProxyType(versions["vbios_version"]),
            switch_bios_versions=MappingProxyType(versions.get("switch_bios_version", {})),
            require_revocation=revocation == "required",
            max_revocation_age=max_revocation_age,
        )


def _versions(fields: Fields, name: str, pattern: re.Pattern[str]) -> tuple[str, ...]:
    values = fields.texts(name, min_items=1, max_items=_MAX_VERSIONS, max_length=32)
    unique(_WHAT, name, values)
    return tuple(_checked(name, each, pattern) for each in values)


def _checked(name: str, value: str, pattern: re.Pattern[str]) -> str:
    if not pattern.fullmatch(value):
        raise bad(_WHAT, name, "values in the form of the reports", ascii(value))
    return value


def _grace(value: object, versions: dict[str, dict[str, int | None]]) -> None:
    """Add one entry of ``grace``: an older version of driver or BIOS, with the end of its grace period."""
    fields = Fields(value, f"{_WHAT}.grace")
    name = next((each for each in versions if each in fields), "driver_version")
    version = _checked(name, fields.text(name, max_length=32), _DRIVER if name == "driver_version" else _VBIOS)
    end = fields.integer("until", 1)
    fields.done()
    if version in versions[name]:
        raise bad(_WHAT, "grace", "versions that are not listed elsewhere", "a repeated version")
    versions[name][version] = end
