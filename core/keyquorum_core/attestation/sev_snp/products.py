"""The differences between the processors that support SEV-SNP: Milan, Genoa (with Bergamo and Siena), and Turin.

Three things depend on the product: the meaning of the 8 bytes of ``TCB_VERSION`` (SEV-SNP firmware ABI, 56860, §2.2),
and in a VCEK or VLEK certificate the size of the hardware id and the set of patch-level extensions (KDS interface,
57230, §3.1).
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from enum import StrEnum
from types import MappingProxyType


class Product(StrEnum):
    """A product line of AMD processors. Each has its own root key, and one layout of the TCB."""

    MILAN = "Milan"
    GENOA = "Genoa"
    TURIN = "Turin"

    @classmethod
    def from_certificate(cls, product_name: str) -> Product | None:
        """The product line for the product name extension of a certificate, for example ``Milan-B0`` or ``Turin``.
        ``None`` if it is unknown."""
        match = _PRODUCT_NAME.fullmatch(product_name)
        return cls(match[1]) if match else None

    @classmethod
    def from_cpuid(cls, family: int, model: int) -> Product | None:
        """The product line for the combined family and model of CPUID leaf 1, which reports contain from version 3 on.
        ``None`` if it is unknown."""
        return next((line for line, known in CPUID_MODELS.items() if model in known.get(family, ())), None)

    @property
    def layout(self) -> Mapping[str, int]:
        """The byte index of each named component in ``TCB_VERSION``."""
        return _TURIN_LAYOUT if self is Product.TURIN else _MILAN_LAYOUT

    @property
    def patch_level_arcs(self) -> Mapping[int, int]:
        """The byte index in ``TCB_VERSION`` of each patch-level extension 1.3.6.1.4.1.3704.1.3.x, by its last arc x.
        Reserved bytes are included."""
        return _TURIN_ARCS if self is Product.TURIN else _MILAN_ARCS

    @property
    def structure_version(self) -> int:
        """The structure version in certificates of this product."""
        return 1 if self is Product.TURIN else 0

    @property
    def hardware_id_bytes(self) -> int:
        """Length of the hwID extension. The 64-byte chip id in reports is the hwID, followed by zeros."""
        return 8 if self is Product.TURIN else 64

    def components(self, tcb: bytes) -> dict[str, int]:
        """The named patch levels of an 8-byte ``TCB_VERSION``."""
        return {name: tcb[index] for name, index in self.layout.items()}

    def pack(self, components: Mapping[str, int]) -> bytes:
        """The 8 bytes of ``TCB_VERSION`` with these patch levels (0 … 255 each), reserved bytes zero."""
        tcb = bytearray(8)
        for name, index in self.layout.items():
            tcb[index] = components[name]
        return bytes(tcb)


_PRODUCT_NAME = re.compile(r"(Milan|Genoa|Turin)(?:-[A-Z][0-9])?")
_MILAN_LAYOUT: Mapping[str, int] = MappingProxyType({"bootloader": 0, "tee": 1, "snp": 6, "microcode": 7})
_TURIN_LAYOUT: Mapping[str, int] = MappingProxyType({"fmc": 0, "bootloader": 1, "tee": 2, "snp": 3, "microcode": 7})
_MILAN_ARCS: Mapping[int, int] = MappingProxyType({1: 0, 2: 1, 4: 2, 5: 3, 6: 4, 7: 5, 3: 6, 8: 7})
_TURIN_ARCS: Mapping[int, int] = MappingProxyType({9: 0, 1: 1, 2: 2, 3: 3, 5: 4, 6: 5, 7: 6, 8: 7})

CPUID_MODELS: Mapping[Product, Mapping[int, tuple[int, ...]]] = MappingProxyType(
    {
        Product.MILAN: {0x19: tuple(range(0x10))},
        Product.GENOA: {0x19: (*range(0x10, 0x20), *range(0xA0, 0xB0))},
        Product.TURIN: {0x1A: tuple(range(0x12))},
    }
)
"""The models of each product, by combined CPUID family."""
