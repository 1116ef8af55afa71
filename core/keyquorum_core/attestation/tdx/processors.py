"""The generations of processors that evidence can prove (docs/reference/controls.md).

A generation always comes from a certificate that the vendor signed, never from the report. An attacker who extracts a
chip's key can sign any report, but cannot get a certificate that gives this key another generation.
"""

from __future__ import annotations

from types import MappingProxyType
from typing import Final

INTEL_MODELS: Final = MappingProxyType(
    {
        "806f": "SapphireRapids",
        "c06f": "EmeraldRapids",
        "a06d": "GraniteRapids",
        "a06e": "GraniteRapids",
        "a06f": "SierraForest",
    }
)
"""By bytes 1 and 2 of the FMSPC, which are the extended model, the family and the model of CPUID leaf 1."""


def intel_generation(fmspc: bytes) -> str:
    """The generation for the FMSPC in a verified PCK certificate. Empty if this release does not know it."""
    return INTEL_MODELS.get(fmspc[1:3].hex(), "")
