"""The optional second encryption layer of :mod:`~keyquorum_core.crypto.hpke`: a KEM from liboqs.

Its algorithm is not from the family of ML-KEM, so an attack on ML-KEM does not break both layers. liboqs is a native
library that users install themselves. If it is missing, the error says what to install. Tests implement
:class:`OuterKEM` with a KEM of their own, so they cover nested suites without liboqs.
"""

from __future__ import annotations

import importlib
import logging
from collections.abc import Callable
from functools import lru_cache
from typing import Any, Final, Protocol

from keyquorum_core.errors import Reason, RefusedError, UnavailableError

__all__ = ["OuterKEM", "OuterKEMs", "liboqs_kem"]

# No KEM of the ML-KEM family: an attack on it would break both layers.
_OUTER_FAMILIES: Final = ("FrodoKEM-", "HQC-", "Classic-McEliece-")


class OuterKEM(Protocol):
    """A KEM for the outer layer of a nested suite. Sizes are in bytes. Failures raise a :class:`KeyquorumError`."""

    public_size: int
    private_size: int
    ciphertext_size: int

    def generate(self) -> tuple[bytes, bytes]:
        """Create a key pair: ``(public, private)``."""

    def encapsulate(self, public: bytes) -> tuple[bytes, bytes]:
        """Create a shared secret for a public key: ``(shared secret, ciphertext)``."""

    def decapsulate(self, private: bytes, ciphertext: bytes) -> bytes:
        """Recover the shared secret. A wrong ciphertext can give a pseudorandom one (implicit rejection)."""


OuterKEMs = Callable[[str], OuterKEM]
"""A function that returns the outer KEM with a given name, or raises. It is :func:`liboqs_kem`, except in tests."""


class _LibOQS:
    """One KEM of liboqs, called through liboqs-python."""

    def __init__(self, oqs: Any, name: str) -> None:
        self._oqs = oqs
        self._name = name
        with oqs.KeyEncapsulation(name) as kem:
            self.public_size: int = kem.details["length_public_key"]
            self.private_size: int = kem.details["length_secret_key"]
            self.ciphertext_size: int = kem.details["length_ciphertext"]

    def generate(self) -> tuple[bytes, bytes]:
        with self._oqs.KeyEncapsulation(self._name) as kem:
            public = kem.generate_keypair()
            return self._checked(public), self._checked(kem.export_secret_key())

    def encapsulate(self, public: bytes) -> tuple[bytes, bytes]:
        with self._oqs.KeyEncapsulation(self._name) as kem:
            ciphertext, secret = kem.encap_secret(public)
            return self._checked(secret), self._checked(ciphertext)

    def decapsulate(self, private: bytes, ciphertext: bytes) -> bytes:
        with self._oqs.KeyEncapsulation(self._name, private) as kem:
            return self._checked(kem.decap_secret(ciphertext))

    def _checked(self, value: object) -> bytes:
        # Older versions of liboqs-python return 0 if the C library reports an error.
        if not isinstance(value, bytes) or not value:
            raise UnavailableError(Reason.UNAVAILABLE, f"liboqs failed in {self._name}")
        return value


@lru_cache(maxsize=1)
def _load_oqs() -> Any:
    """The ``oqs`` module, or None if it is missing. The result is cached, so requests cannot trigger repeated
    searches."""
    import ctypes.util

    # `import oqs` downloads and compiles the C library if it is missing. So check first that the library is installed.
    path = ctypes.util.find_library("oqs")
    if not path:
        return None
    # The module logs to standard output when it is imported. That would break the output of `--json`.
    logging.getLogger("oqs.oqs").disabled = True
    try:
        ctypes.CDLL(path)
        module = importlib.import_module("oqs")
        # An unrelated package has the same import name.
        return module if hasattr(module, "KeyEncapsulation") else None
    except (ImportError, OSError, RuntimeError, KeyError, SystemExit, Warning):
        return None


def liboqs_kem(name: str) -> OuterKEM:
    """The KEM of liboqs with this name.

    Raises :class:`UnavailableError` if liboqs is missing, and :class:`RefusedError` if the KEM is not accepted or not
    enabled. The reason is always ``UNSUPPORTED``.
    """
    if not name.startswith(_OUTER_FAMILIES):
        raise RefusedError(
            Reason.UNSUPPORTED,
            "this KEM is not accepted as an outer layer",
            expected="a name starting with " + ", ".join(_OUTER_FAMILIES),
            actual=name[:64],
        )
    oqs = _load_oqs()
    if oqs is None:
        raise UnavailableError(
            Reason.UNSUPPORTED,
            "a nested suite needs liboqs, which is not installed",
            expected="the liboqs C library and the liboqs-python package",
            actual="at least one of them is missing",
            next_step="Install the liboqs C library and liboqs-python, or choose a suite without '+'.",
        )
    if name not in oqs.get_enabled_kem_mechanisms():
        raise RefusedError(
            Reason.UNSUPPORTED,
            "the installed liboqs does not offer this KEM",
            expected="a KEM enabled in liboqs",
            actual=name[:64],
            next_step="Use a liboqs build that enables it, or choose another outer KEM.",
        )
    return _LibOQS(oqs, name)
