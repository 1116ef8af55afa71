"""The names of the bits in a SEV-SNP report's platform info and guest policy (firmware ABI, 56860, revision 1.59)."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType

PLATFORM_INFO: Mapping[str, int] = MappingProxyType(
    {
        "SMT_EN": 1 << 0,
        "TSME_EN": 1 << 1,
        "ECC_EN": 1 << 2,
        "RAPL_DIS": 1 << 3,
        "CIPHERTEXT_HIDING_DRAM_EN": 1 << 4,
        "ALIAS_CHECK_COMPLETE": 1 << 5,
        "IOMMU_WRITE_SAFE": 1 << 6,
        "TIO_EN": 1 << 7,
    }
)
"""How the machine is configured."""

GUEST_POLICY: Mapping[str, int] = MappingProxyType(
    {
        "SMT": 1 << 16,
        "MIGRATE_MA": 1 << 18,
        "DEBUG": 1 << 19,
        "SINGLE_SOCKET": 1 << 20,
        "CXL_ALLOW": 1 << 21,
        "MEM_AES_256_XTS": 1 << 22,
        "RAPL_DIS": 1 << 23,
        "CIPHERTEXT_HIDING_DRAM": 1 << 24,
        "PAGE_SWAP_DISABLE": 1 << 25,
    }
)
"""What the firmware allows or enforces for this guest. The host chooses the policy at launch."""

POLICY_FLAGS = ~(0xFFFF | 1 << 17)
"""A mask without the policy's minimum ABI version (bits 0 to 15) and without bit 17, which is always one."""


def names_of(value: int, names: Mapping[str, int] = MappingProxyType({})) -> list[str]:
    """The name of each bit that is set in ``value``. A bit without a name is given by its number, such as ``bit 8``."""
    by_mask = {mask: name for name, mask in names.items()}
    return [by_mask.get(1 << bit, f"bit {bit}") for bit in range(64) if value >> bit & 1]


def describe(value: int, names: Mapping[str, int] = MappingProxyType({})) -> str:
    """:func:`names_of` as part of a message."""
    return ", ".join(names_of(value, names)) or "none"
