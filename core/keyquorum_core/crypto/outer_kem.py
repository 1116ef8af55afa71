"""The optional second encryption layer of :mod:`~keyquorum_core.crypto.hpke`: a KEM from liboqs.

Its algorithm is not from the family of ML-KEM, so an attack on ML-KEM does not break both layers. liboqs is a native
library that users install themselves. If it is missing, the error says what to install.

liboqs has given some names to different algorithms in different releases. A name in a suite therefore stands for an
entry of :data:`~keyquorum_core.crypto.outer_algorithms.ALGORITHMS`, and a mechanism of liboqs is used only if it has
that algorithm's sizes.
"""

from __future__ import annotations

import importlib
import logging
import os
import sys
import warnings
from collections.abc import Callable, Iterator
from functools import lru_cache
from typing import Any, Final, Protocol

from keyquorum_core.crypto.outer_algorithms import ALGORITHMS, Sizes
from keyquorum_core.errors import Reason, RefusedError, UnavailableError

_GUIDE: Final = "docs/guides/setup/liboqs.md"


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
        self.name = name
        with oqs.KeyEncapsulation(name) as kem:
            self.public_size: int = kem.details["length_public_key"]
            self.private_size: int = kem.details["length_secret_key"]
            self.ciphertext_size: int = kem.details["length_ciphertext"]
            secret_size: int = kem.details["length_shared_secret"]
        self.sizes = Sizes(self.public_size, self.private_size, self.ciphertext_size, secret_size)

    def generate(self) -> tuple[bytes, bytes]:
        with self._oqs.KeyEncapsulation(self.name) as kem:
            public = kem.generate_keypair()
            return self._checked(public), self._checked(kem.export_secret_key())

    def encapsulate(self, public: bytes) -> tuple[bytes, bytes]:
        with self._oqs.KeyEncapsulation(self.name) as kem:
            ciphertext, secret = kem.encap_secret(public)
            return self._checked(secret), self._checked(ciphertext)

    def decapsulate(self, private: bytes, ciphertext: bytes) -> bytes:
        with self._oqs.KeyEncapsulation(self.name, private) as kem:
            return self._checked(kem.decap_secret(ciphertext))

    def _checked(self, value: object) -> bytes:
        # Older versions of liboqs-python return 0 if the C library reports an error.
        if not isinstance(value, bytes) or not value:
            raise UnavailableError(Reason.UNAVAILABLE, f"liboqs failed in {self.name}")
        return value


def _library_candidates() -> Iterator[str]:
    """The C library's possible names, in the order in which liboqs-python tries them."""
    import ctypes.util

    yield from filter(None, map(ctypes.util.find_library, ("liboqs", "oqs")))
    prefix = os.path.abspath(os.environ.get("OQS_INSTALL_PATH", os.path.expanduser("~/_oqs")))
    for folder in ("lib", "lib64"):
        yield f"{prefix}/{folder}/liboqs.{'dylib' if sys.platform == 'darwin' else 'so'}"


def _loads(library: str) -> bool:
    import ctypes

    try:
        ctypes.CDLL(library)
    except OSError:
        return False
    return True


@lru_cache(maxsize=1)
def _load_oqs() -> Any:
    """The ``oqs`` module, or None if it is missing. The result is cached, so requests cannot trigger repeated
    searches."""
    # The module logs to standard output when it is imported. That would break the output of `--json`.
    logging.getLogger("oqs.oqs").disabled = True
    try:
        # `import oqs` downloads and compiles the C library if it cannot load one.
        if not any(map(_loads, _library_candidates())):
            return None
        # It warns if its version is not the library's. That does not matter, because each mechanism is checked.
        with warnings.catch_warnings(action="ignore"):
            module = importlib.import_module("oqs")
    except (ImportError, OSError, RuntimeError, KeyError, SystemExit):
        return None
    # An unrelated package has the same import name.
    return module if hasattr(module, "KeyEncapsulation") else None


def liboqs_kem(name: str) -> OuterKEM:
    """The outer KEM with this name, from the installed liboqs. Raises the errors of :func:`find_kem`."""
    return find_kem(name, _load_oqs)


def find_kem(name: str, load: Callable[[], Any]) -> OuterKEM:
    """The outer KEM with this name, from the liboqs-python module that ``load`` returns (None if it is missing).

    Raises :class:`UnavailableError` if liboqs is missing or lacks the algorithm, and :class:`RefusedError` if no outer
    KEM has this name. The reason is always ``UNSUPPORTED``.
    """
    algorithm = ALGORITHMS.get(name)
    if algorithm is None:
        raise RefusedError(
            Reason.UNSUPPORTED,
            "this KEM is not accepted as an outer layer",
            expected="a variant of FrodoKEM or HQC that docs/spec/sealing.md lists",
            actual=name[:64],
        )
    oqs = load()
    if oqs is None:
        raise UnavailableError(
            Reason.UNSUPPORTED,
            "a nested suite needs liboqs, which is not installed",
            expected="liboqs-python, and the C library on the system's path, in $OQS_INSTALL_PATH or in ~/_oqs",
            actual="at least one of them is missing",
            next_step=f"Install both as {_GUIDE} describes, or choose a suite without '+'.",
        )
    enabled = oqs.get_enabled_kem_mechanisms()
    candidates = [_LibOQS(oqs, mechanism) for mechanism in algorithm.mechanisms if mechanism in enabled]
    for candidate in candidates:
        if candidate.sizes == algorithm.sizes:
            return candidate
    raise UnavailableError(
        Reason.UNSUPPORTED,
        f"the installed liboqs does not provide the algorithm that {name} stands for",
        expected=f"{' or '.join(algorithm.mechanisms)} with {algorithm.sizes}",
        actual="; ".join(f"another algorithm named {kem.name}, with {kem.sizes}" for kem in candidates)
        or "no such mechanism is enabled",
        next_step=f"Install liboqs {algorithm.releases} with this mechanism enabled ({_GUIDE})."
        + (f" With liboqs 0.17 or later, give a new key +{algorithm.successor}." if algorithm.successor else ""),
    )
