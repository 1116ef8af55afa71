"""Finds certificates and vendors' roots in evidence, without verifying anything."""

from __future__ import annotations

import base64
import binascii
import hashlib
import re
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from keyquorum_core.attestation.formats.x509_guard import x509_guard
from keyquorum_core.errors import MalformedError, Reason

_PEM = re.compile(rb"-----BEGIN CERTIFICATE-----([A-Za-z0-9+/=\s]+)-----END CERTIFICATE-----")


def pem_certificates(data: bytes) -> list[bytes]:
    """The PEM certificates anywhere in ``data``, as DER."""
    return list(decoded(_PEM.findall(data)))


def certificates_of(data: bytes) -> list[bytes]:
    """The PEM certificates in ``data`` as DER. If there are none, ``data`` itself is taken as DER."""
    return pem_certificates(data) or [data]


def decoded(texts: Iterable[bytes]) -> Iterator[bytes]:
    for text in texts:
        with suppress(binascii.Error):
            yield base64.b64decode(b"".join(text.split()), validate=True)


def any_root(certificates: Iterable[bytes], roots: Collection[str]) -> bool:
    for der in certificates:
        try:
            with x509_guard(_unreadable):
                key = x509.load_der_x509_certificate(der).public_key()
        except MalformedError:
            continue
        spki = key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
        if hashlib.sha256(spki).hexdigest() in roots:
            return True
    return False


def _unreadable(error: str) -> MalformedError:
    return MalformedError(Reason.MALFORMED, "a certificate cannot be read", expected="X.509 in DER", actual=error)
