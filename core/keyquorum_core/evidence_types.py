"""The table of all types of evidence (docs/spec/evidence.md). It has names only, and loads no vendor's code.

The table is fixed: no setting and no installed package can add a type.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final, NamedTuple


class EvidenceTypeEntry(NamedTuple):
    """Where the code for one type of evidence is."""

    package: str
    """The vendor's package in ``keyquorum_core.attestation``, and its module in ``keyquorum_gpu_worker.evidence``."""
    hardware: Mapping[str, str]
    """The kinds of hardware identity that this type brings, each with the pattern of its ids. An inventory can list
    them although the type is not accepted. Empty for a cloud's type that wraps another type."""


_SERIAL: Final = r"(?:[0-9a-f]{2}){1,20}"
_PROVIDER: Final = r"[!-~](?:[ -~]{0,125}[!-~])?"

EVIDENCE_TYPES: Final[Mapping[str, EvidenceTypeEntry]] = MappingProxyType(
    {
        "sev-snp": EvidenceTypeEntry("sev_snp", {"sev-snp": r"[0-9a-f]{128}", "sev-snp-vlek": _PROVIDER}),
        "tdx": EvidenceTypeEntry("tdx", {"tdx": r"[0-9a-f]{32}"}),
        "nitro": EvidenceTypeEntry("nitro", {"nitro": r"i-[0-9a-f]{8,17}"}),
        "nitro-tpm": EvidenceTypeEntry("nitro", {}),
        "tpm2": EvidenceTypeEntry("tpm2", {"tpm2": r"[0-9a-f]{64}"}),
        "nvidia-gpu": EvidenceTypeEntry("nvidia", {"nvidia-gpu": _SERIAL, "nvidia-switch": _SERIAL}),
        "az-snp-vtpm": EvidenceTypeEntry("azure", {}),
        "az-tdx-vtpm": EvidenceTypeEntry("azure", {}),
    }
)
