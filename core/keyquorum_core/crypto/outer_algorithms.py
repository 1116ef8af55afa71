"""The algorithms that the outer layer of a nested suite can use, by their name in the suite (docs/spec/sealing.md).

These names belong to keyquorum, and their meaning never changes: a new algorithm gets a new name here, whatever liboqs
calls it. No algorithm is from the family of ML-KEM, because an attack on that family would break both layers.

The sizes are those in the headers ``src/kem/*/kem_*.h`` of liboqs 0.10 to 0.17.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Final


@dataclass(frozen=True, slots=True)
class Sizes:
    """A KEM's sizes in bytes. They differ between any two algorithms that have shared a name in liboqs."""

    public_key: int
    private_key: int
    ciphertext: int
    shared_secret: int

    def __str__(self) -> str:
        return (
            f"keys of {self.public_key} and {self.private_key} bytes, ciphertexts of {self.ciphertext} bytes and"
            f" secrets of {self.shared_secret} bytes"
        )


@dataclass(frozen=True, slots=True)
class Algorithm:
    """An outer KEM, and where liboqs has it."""

    sizes: Sizes
    mechanisms: tuple[str, ...]
    """The names that it has had in liboqs."""
    releases: str
    """The releases of liboqs that have it."""
    level: int
    """NIST's security category, as the algorithm's authors state it."""
    withdrawn: str = ""
    """Why new keys cannot use it. Empty if they can."""
    successor: str = ""
    """The name of the algorithm that later releases of liboqs have instead."""
    also_decrypts: str = ""
    """The name of another algorithm with the same key pairs, which keyquorum 0.4 and earlier may have used instead."""


def _frodokem() -> Iterator[tuple[str, Algorithm]]:
    """liboqs 0.16 renamed FrodoKEM to eFrodoKEM, and gave the old name to a variant whose ciphertexts have a salt."""
    for dimension, level, sizes, salt_size in (
        (640, 1, Sizes(9616, 19888, 9720, 16), 32),
        (976, 3, Sizes(15632, 31296, 15744, 24), 48),
        (1344, 5, Sizes(21520, 43088, 21632, 32), 64),
    ):
        for generator in ("AES", "SHAKE"):
            name = f"FrodoKEM-{dimension}-{generator}"
            unsalted = Algorithm(sizes, (f"e{name}", name), "0.10 or later", level)
            salted = Algorithm(replace(sizes, ciphertext=sizes.ciphertext + salt_size), (name,), "0.16 or later", level)
            yield name, replace(unsalted, also_decrypts=f"{name}-salted")
            yield f"e{name}", unsalted
            yield f"{name}-salted", salted


def _hqc() -> Iterator[tuple[str, Algorithm]]:
    """liboqs 0.15, 0.16 and 0.17 have three versions of HQC. None decrypts what another one has encrypted."""
    for level, bits, sizes_2023, sizes_2025 in (
        (1, 128, Sizes(2249, 2305, 4433, 64), Sizes(2241, 2321, 4433, 32)),
        (3, 192, Sizes(4522, 4586, 8978, 64), Sizes(4514, 4602, 8978, 32)),
        (5, 256, Sizes(7245, 7317, 14421, 64), Sizes(7237, 7333, 14421, 32)),
    ):
        name, newest = f"HQC-{level}", f"HQC-{level}-v51"
        yield f"HQC-{bits}", Algorithm(sizes_2023, (f"HQC-{bits}",), "0.10 to 0.15", level, successor=newest)
        yield name, Algorithm(sizes_2025, (name,), "0.16 only", level, successor=newest)
        yield newest, Algorithm(replace(sizes_2025, private_key=32), (name,), "0.17 or later", level)


def _classic_mceliece() -> Iterator[tuple[str, Algorithm]]:
    withdrawn = "recent cryptanalysis has weakened Classic McEliece, and liboqs 0.18 removes it"
    for parameters, level, sizes in (
        ("348864", 1, Sizes(261120, 6492, 96, 32)),
        ("460896", 3, Sizes(524160, 13608, 156, 32)),
        ("6688128", 5, Sizes(1044992, 13932, 208, 32)),
        ("6960119", 5, Sizes(1047319, 13948, 194, 32)),
        ("8192128", 5, Sizes(1357824, 14120, 208, 32)),
    ):
        for name in (f"Classic-McEliece-{parameters}", f"Classic-McEliece-{parameters}f"):
            yield name, Algorithm(sizes, (name,), "0.10 to 0.17", level, withdrawn)


ALGORITHMS: Final[Mapping[str, Algorithm]] = dict((*_frodokem(), *_hqc(), *_classic_mceliece()))
