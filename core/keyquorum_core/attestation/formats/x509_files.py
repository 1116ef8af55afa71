"""Loads X.509 certificates and revocation lists from files that are PEM or DER.

Call these functions inside :func:`~keyquorum_core.attestation.formats.x509_guard.x509_guard`: they raise the parser's
own exceptions. A file is PEM if it begins with ``pem_start`` after white space. All other files are DER.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

PEM: Final = b"-----BEGIN"
PEM_CRL: Final = b"-----BEGIN X509 CRL"


def is_pem(file: bytes, pem_start: bytes = PEM) -> bool:
    return file.lstrip().startswith(pem_start)


def load_certificates(file: bytes, pem_start: bytes = PEM) -> list[x509.Certificate]:
    """The certificates in a file: one in DER, or one or more in PEM."""
    return x509.load_pem_x509_certificates(file) if is_pem(file, pem_start) else [x509.load_der_x509_certificate(file)]


def as_der(files: Iterable[bytes]) -> list[bytes]:
    """The DER of each certificate in these files, in order. DER files are returned without being parsed."""
    ders = []
    for file in files:
        ders += [each.public_bytes(Encoding.DER) for each in load_certificates(file)] if is_pem(file) else [file]
    return ders


def load_crl(file: bytes, pem_start: bytes = PEM_CRL) -> x509.CertificateRevocationList:
    """The revocation list in a file."""
    return x509.load_pem_x509_crl(file) if is_pem(file, pem_start) else x509.load_der_x509_crl(file)
