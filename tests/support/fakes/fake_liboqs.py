"""A stand-in for the module of liboqs-python, with the names and sizes of liboqs 0.15 to 0.17. It is not secure.

As in the real library, the two variants of FrodoKEM have the same key pairs but different ciphertexts and secrets, and
a wrong ciphertext gives a wrong secret instead of an error.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple, Self

from keyquorum_core.crypto.outer_kem import OuterKEM, find_kem


class Mechanism(NamedTuple):
    algorithm: bytes
    public_key: int
    secret_key: int
    ciphertext: int
    shared_secret: int


UNSALTED = Mechanism(b"unsalted FrodoKEM", 15632, 31296, 15744, 24)
SALTED = Mechanism(b"salted FrodoKEM", 15632, 31296, 15792, 24)
RELEASE_0_15 = {"FrodoKEM-976-SHAKE": UNSALTED, "HQC-128": Mechanism(b"HQC 2023", 2249, 2305, 4433, 64)}
RELEASE_0_16 = {
    "FrodoKEM-976-SHAKE": SALTED,
    "eFrodoKEM-976-SHAKE": UNSALTED,
    "HQC-1": Mechanism(b"HQC 2025", 2241, 2321, 4433, 32),
}
RELEASE_0_17 = RELEASE_0_16 | {
    "HQC-1": Mechanism(b"HQC 5.1", 2241, 32, 4433, 32),
    "Classic-McEliece-348864f": Mechanism(b"McEliece", 261120, 6492, 96, 32),
}


@dataclass(eq=False)
class FakeLibOQS:
    """One installation. ``encapsulated`` lists the algorithm of each encapsulation."""

    mechanisms: Mapping[str, Mechanism]
    encapsulated: list[bytes] = field(default_factory=list)

    def get_enabled_kem_mechanisms(self) -> tuple[str, ...]:
        return tuple(self.mechanisms)

    def KeyEncapsulation(self, name: str, secret_key: bytes = b"") -> _KeyEncapsulation:
        return _KeyEncapsulation(self, self.mechanisms[name], secret_key)

    def kems(self, name: str) -> OuterKEM:
        """The outer KEMs of a machine with this installation."""
        return find_kem(name, lambda: self)


class _KeyEncapsulation:
    def __init__(self, library: FakeLibOQS, mechanism: Mechanism, secret_key: bytes) -> None:
        self._library = library
        self._mechanism = mechanism
        self._secret_key = secret_key
        self.details = {f"length_{name}": getattr(mechanism, name) for name in Mechanism._fields[1:]}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self._secret_key = b""

    def generate_keypair(self) -> bytes:
        self._secret_key = os.urandom(self._mechanism.secret_key)
        return self._public_key()

    def export_secret_key(self) -> bytes:
        return self._secret_key

    def encap_secret(self, public_key: bytes) -> tuple[bytes, bytes]:
        self._library.encapsulated.append(self._mechanism.algorithm)
        ciphertext = os.urandom(self._mechanism.ciphertext)
        return ciphertext, self._secret(public_key, ciphertext)

    def decap_secret(self, ciphertext: bytes) -> bytes:
        return self._secret(self._public_key(), ciphertext)

    def _public_key(self) -> bytes:
        return hashlib.shake_256(self._secret_key).digest(self._mechanism.public_key)

    def _secret(self, public_key: bytes, ciphertext: bytes) -> bytes:
        digest = hashlib.shake_256(self._mechanism.algorithm + public_key + ciphertext)
        return digest.digest(self._mechanism.shared_secret)
