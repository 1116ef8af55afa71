"""The folder of ``keyquorum collateral``. It contains no secret, so it can be carried across an air gap."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

from keyquorum_core.encoding.names import check
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.encoding.text_files import parse_toml
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_runtime.disk.atomic import make_folder
from keyquorum_runtime.disk.files import read_bytes

ADDRESSES: Final = {
    "amd": "https://kdsintf.amd.com",
    "intel": "https://api.trustedservices.intel.com",
    "intel_root_crl": "https://certificates.trustedservices.intel.com/IntelSGXRootCA.der",
    "nvidia_rim": "https://rim.attestation.nvidia.com",
    "nvidia_ocsp": "https://ocsp.ndis.nvidia.com",
}
STANDARD: Final = "standard"
"""Intel's default set of TCB data. It follows the set ``early`` after twelve months."""
_URL: Final = re.compile(r"https?://[\w.:\[\]-]+(/[\w./~%-]*)?", re.ASCII)


def _intel_tcb(fields: Fields) -> str | int:
    value = fields.raw("intel_tcb")
    if isinstance(value, str) and value in ("early", STANDARD):
        return value
    if type(value) is int and 0 < value < 1 << 32:
        return value
    raise MalformedError(
        Reason.MALFORMED,
        "collateral.toml: bad field 'intel_tcb'",
        expected='"early", "standard", or a TCB evaluation data number without quotation marks',
        actual=ascii(value)[:80],
    )


class CollateralFolder:
    """Reads ``signer.json`` and, if it exists, ``collateral.toml``. Raises :class:`KeyquorumError`."""

    def __init__(self, path: Path) -> None:
        self.appointment = read_bytes(path / "signer.json", "the bulletin of kind collateral-signer")
        file = path / "collateral.toml"
        fields = parse_toml(read_bytes(file, "the settings") if file.exists() else b"", file.name)
        self.addresses = {
            name: fields.text(name).rstrip("/") if name in fields else url for name, url in ADDRESSES.items()
        }
        for name, url in self.addresses.items():
            check(_URL, url, f"address {name}")
        roots = fields.hexes("development_roots", 32, max_items=16) if "development_roots" in fields else ()
        self.development_roots = frozenset(each.hex() for each in roots)
        self.intel_tcb = _intel_tcb(fields) if "intel_tcb" in fields else STANDARD
        fields.done()
        self.workers, self.files, self.bundles, self.pauses, self.choices = (
            path / each for each in ("workers", "files", "bundles", "pauses", "choices")
        )
        for each in (self.workers, self.files, self.bundles, self.pauses, self.choices):
            make_folder(each)
