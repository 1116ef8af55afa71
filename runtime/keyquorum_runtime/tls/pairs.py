"""A certificate with its key: its dates, and whether the two belong together. Every connection needs this.

Importing ``cryptography.x509`` would be a tenth of the time of a quick command. So this module decodes only the outer
members of a certificate (RFC 5280 §4.1). It trusts nothing: the TLS library verifies certificates.
"""

import base64
import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Annotated, Final, Protocol

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat import asn1
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa

from keyquorum_core.errors import MalformedError, Reason

DAY: Final = 86400
_SINGLE: Final = re.compile(rb"-----BEGIN CERTIFICATE-----\n([A-Za-z0-9+/=\n]+)-----END CERTIFICATE-----\n")


def spiffe_id(cluster: str, role: str, name: str) -> str:
    return f"spiffe://{cluster}/{role}/{name}"


def dns_name(cluster: str, role: str, name: str) -> str:
    return f"{name}.{role}.{cluster}.keyquorum"


class TlsSource(Protocol):
    """Something that knows which certificate to use for a new connection."""

    def current(self) -> "TlsIdentity": ...


@dataclass(frozen=True, slots=True)
class TlsIdentity:
    """A certificate and its private key, both in PEM format."""

    certificate: bytes
    key: bytes = field(repr=False)

    def current(self) -> "TlsIdentity":
        """Returns this identity, so that it can serve as a :class:`TlsSource` that never changes."""
        return self


@asn1.sequence
class _Validity:
    """Validity of RFC 5280."""

    begins: asn1.UTCTime
    ends: asn1.UTCTime


@asn1.sequence
class _Signed:
    """TBSCertificate of RFC 5280, without the members that keyquorum never writes."""

    version: Annotated[int, asn1.Explicit(0)]
    serial_number: int
    algorithm: asn1.TLV
    issuer: asn1.TLV
    validity: _Validity
    subject: asn1.TLV
    key: asn1.TLV
    extensions: Annotated[list[asn1.TLV], asn1.Explicit(3)]


@asn1.sequence
class _Certificate:
    """Certificate of RFC 5280."""

    signed: _Signed
    algorithm: asn1.TLV
    signature: asn1.BitString


def _usual(certificate: bytes) -> _Signed | None:
    """The members of a file with one certificate in the form that keyquorum writes. None for any other."""
    found = _SINGLE.fullmatch(certificate)
    if found is None:
        return None
    try:
        signed = asn1.decode_der(_Certificate, base64.b64decode(found[1].replace(b"\n", b""), validate=True)).signed
    except ValueError:
        return None
    return signed if signed.version == 2 else None


def _outline(certificate: bytes, what: str) -> tuple[int, int, bytes]:
    """The two dates and the encoded public key of the first certificate in a PEM file."""
    if (usual := _usual(certificate)) is not None:
        begins, ends = usual.validity.begins.as_datetime(), usual.validity.ends.as_datetime()
        return int(begins.timestamp()), int(ends.timestamp()), asn1.encode_der(usual.key)

    from cryptography import x509

    try:
        first = x509.load_pem_x509_certificates(certificate)[0]
        key = encoded_key(first.public_key())
    except (ValueError, x509.InvalidVersion, UnsupportedAlgorithm):
        raise unreadable(what) from None
    return int(first.not_valid_before_utc.timestamp()), int(first.not_valid_after_utc.timestamp()), key


def dates_of(certificate: bytes, what: str = "the peer") -> tuple[int, int]:
    """First and last moment of a certificate (PEM), in Unix seconds. Raises :class:`MalformedError`. ``what`` names the
    owner in errors."""
    return _outline(certificate, what)[:2]


def is_one_of(certificate: bytes, named: Iterable[str]) -> bool:
    """Whether a certificate has the DER of one of ``named``. All are PEM, whose lines can have any length."""
    wanted = _rewritten(certificate)
    return any(_rewritten(each.encode()) == wanted for each in named)


def _rewritten(pem: bytes) -> bytes:
    """The same text for every PEM form of one certificate. Any other file stays as it is."""
    found = _SINGLE.fullmatch(pem.rstrip(b"\n") + b"\n")
    if found is None:
        return pem
    try:
        der = base64.b64decode(found[1].replace(b"\n", b""), validate=True)
    except ValueError:
        return pem
    return b"-----BEGIN CERTIFICATE-----\n%b-----END CERTIFICATE-----\n" % base64.encodebytes(der)


def check_pair(identity: TlsIdentity, what: str) -> None:
    """Raises :class:`MalformedError` unless the certificate can be read and the key belongs to it. ``what`` names the
    owner in errors, for example "the coordinator"."""
    if _outline(identity.certificate, what)[2] != encoded_key(private_key(identity.key, what).public_key()):
        raise unmatched(what)


def private_key(key: bytes, what: str = "the authority") -> ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey:
    try:
        found = serialization.load_pem_private_key(key, None)
    except (ValueError, TypeError):
        found = None
    if not isinstance(found, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey):
        raise MalformedError(
            Reason.MALFORMED,
            f"the TLS key of {what} cannot be read",
            expected="a complete PEM file with an elliptic-curve or RSA key, without a passphrase",
        )
    return found


def encoded_key(key: object) -> bytes:
    return key.public_bytes(  # type: ignore[attr-defined, no-any-return]
        serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
    )


def unmatched(what: str) -> MalformedError:
    return MalformedError(
        Reason.MALFORMED,
        f"the TLS certificate and the TLS key of {what} do not belong together",
        next_step="Put back both files of one pair.",
    )


def unreadable(what: str) -> MalformedError:
    return MalformedError(
        Reason.MALFORMED, f"the TLS certificate of {what} cannot be read", expected="a complete PEM file"
    )
