"""The folder of ``keyquorum collateral``. It contains no secret, so it can be carried across an air gap."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Annotated, Final

from keyquorum_core.encoding.names import check
from keyquorum_core.encoding.setting_fields import (
    INTEGER,
    TEXT,
    TEXTS,
    SettingsTable,
    bad_setting,
    declared,
    either,
    inline,
    read_table,
)
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.encoding.text_files import parse_toml
from keyquorum_runtime.disk.atomic import make_folder
from keyquorum_runtime.disk.files import read_bytes

STANDARD: Final = "standard"
"""Intel's default set of TCB data. It follows the set ``early`` after twelve months."""
_URL: Final = re.compile(r"https?://[\w.:\[\]-]+(/[\w./~%-]*)?", re.ASCII)


def _url(fields: Fields, name: str) -> str:
    url = fields.text(name).rstrip("/")
    check(_URL, url, f"address {name}")
    return url


def _roots(fields: Fields, name: str) -> frozenset[str]:
    return frozenset(digest.hex() for digest in fields.hexes(name, 32, max_items=16))


def _intel_tcb(fields: Fields, name: str) -> str | int:
    value = fields.raw(name)
    if isinstance(value, str) and value in ("early", STANDARD):
        return value
    if type(value) is int and 0 < value < 1 << 32:
        return value
    expected = '"early", "standard", or a TCB evaluation data number without quotation marks'
    raise bad_setting(fields, name, expected, value)


class _Addresses(SettingsTable):
    amd: Annotated[str, TEXT.read_by(_url)] = "https://kdsintf.amd.com"
    """The URL of AMD's key distribution service, or of a mirror."""
    intel: Annotated[str, TEXT.read_by(_url)] = "https://api.trustedservices.intel.com"
    """The URL of Intel's provisioning certification service, or of a mirror."""
    intel_root_crl: Annotated[str, TEXT.read_by(_url)] = (
        "https://certificates.trustedservices.intel.com/IntelSGXRootCA.der"
    )
    """The URL of the CRL of Intel's root, or of a mirror."""
    nvidia_rim: Annotated[str, TEXT.read_by(_url)] = "https://rim.attestation.nvidia.com"
    """The URL of NVIDIA's RIM service, or of a mirror."""
    nvidia_ocsp: Annotated[str, TEXT.read_by(_url)] = "https://ocsp.ndis.nvidia.com"
    """The URL of NVIDIA's OCSP service, or of a mirror."""


ADDRESSES: Final[dict[str, str]] = {setting.key: setting.default for setting in declared(_Addresses)}


class CollateralFile(SettingsTable):
    """The settings in collateral.toml."""

    addresses: Annotated[dict[str, str], inline(_Addresses).then(vars)]
    intel_tcb: Annotated[str | int, either(TEXT, INTEGER).read_by(_intel_tcb)] = STANDARD
    """Which of Intel's TCB data to fetch: ``"early"``, ``"standard"``, or an evaluation data number."""
    development_roots: Annotated[frozenset[str], TEXTS.read_by(_roots)] = frozenset()
    """The SHA-256 of further roots, for tests."""


class CollateralFolder:
    """Reads ``signer.json`` and, if it exists, ``collateral.toml``. Raises :class:`KeyquorumError`."""

    def __init__(self, path: Path) -> None:
        self.appointment = read_bytes(path / "signer.json", "the bulletin of kind collateral-signer")
        file = path / "collateral.toml"
        fields = parse_toml(read_bytes(file, "the settings") if file.exists() else b"", file.name)
        settings = read_table(CollateralFile, fields)
        self.addresses = settings.addresses
        self.development_roots = settings.development_roots
        self.intel_tcb = settings.intel_tcb
        self.workers, self.files, self.bundles, self.pauses, self.choices = (
            path / each for each in ("workers", "files", "bundles", "pauses", "choices")
        )
        for each in (self.workers, self.files, self.bundles, self.pauses, self.choices):
            make_folder(each)
