"""The folder of ``keyquorum collateral``. It contains no secret, so it can be carried across an air gap."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

from keyquorum_core.encoding.names import check
from keyquorum_protos.wire.atomic import make_folder
from keyquorum_protos.wire.files import parse_toml, read_bytes

__all__ = ["ADDRESSES", "Folder"]

ADDRESSES: Final = {
    "amd": "https://kdsintf.amd.com",
    "intel": "https://api.trustedservices.intel.com",
    "intel_root_crl": "https://certificates.trustedservices.intel.com/IntelSGXRootCA.der",
    "nvidia_rim": "https://rim.attestation.nvidia.com",
    "nvidia_ocsp": "https://ocsp.ndis.nvidia.com",
}
_URL: Final = re.compile(r"https?://[\w.:\[\]-]+(/[\w./~%-]*)?", re.ASCII)


class Folder:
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
        fields.done()
        self.workers, self.files, self.bundles, self.pauses = (
            path / each for each in ("workers", "files", "bundles", "pauses")
        )
        for each in (self.workers, self.files, self.bundles, self.pauses):
            make_folder(each)
