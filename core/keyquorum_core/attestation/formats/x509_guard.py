"""Guards code that parses untrusted X.509 certificates, revocation lists and OCSP responses with ``cryptography``."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm

from keyquorum_core.errors import KeyquorumError

_ERRORS = (
    ValueError,
    TypeError,
    OverflowError,
    UnsupportedAlgorithm,
    x509.DuplicateExtension,
    x509.InvalidVersion,
    x509.UnsupportedGeneralNameType,
)


@contextmanager
def x509_guard(malformed: Callable[[str], KeyquorumError]) -> Iterator[None]:
    """Raise ``malformed(name of the exception)`` instead of the parser's exceptions, and ignore its warnings.

    The parser is lazy and can raise whenever a field is read, so all reading must be inside the guard. Other
    exceptions, such as ``InvalidSignature``, are not changed.

    The parser warns about some genuine certificates, which must not fail if warnings are errors. Signatures and
    fingerprints decide instead. The warning filter applies to the whole process for some microseconds.
    """
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            yield
    except _ERRORS as error:
        raise malformed(type(error).__name__) from None
