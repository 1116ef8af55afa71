"""Issues and reads TLS certificates. It uses no network and no files.

Each certificate has one name, ``spiffe://<cluster>/<role>/<name>`` (SPIFFE-ID §2). gRPC clients check DNS names and not
URIs, so the certificate also has the same name as a DNS name: ``<name>.<role>.<cluster>.keyquorum``.

There are two kinds of authorities:

- Each custodian and coordinator has its own, which rosters pin. It can only certify its owner's name. Its owner issues
  itself a certificate for 90 days at a time (:func:`issue_own`).
- A coordinator has one for its callers: owners, workers and operators (:class:`CertificateAuthority`).
"""

from __future__ import annotations

import datetime
import hashlib
import secrets
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_runtime.tls.pairs import (
    DAY,
    TlsIdentity,
    dates_of,
    dns_name,
    encoded_key,
    private_key,
    spiffe_id,
    unmatched,
    unreadable,
)

OWN_DAYS: Final = 90
"""Lifetime of the certificates that a custodian or coordinator issues itself."""
LONGEST_DAYS: Final = 825
"""The longest lifetime of a caller's certificate."""
AUTHORITY_DAYS: Final = 3650
RENEW_BEFORE: Final = 425 * DAY
"""A certificate in the roster gets its successor this early, so that the next yearly roster can include it."""
EARLY: Final = 300
"""Certificates are valid from this many seconds before they are issued, because clocks differ."""
_MAX_SINGLE: Final = 16 << 10
_MAX_COMMON_NAME: Final = 64  # RFC 5280, appendix A.1
_MAX_LABEL: Final = 63  # RFC 1035 §2.3.4
_UNUSABLE: Final = (
    ValueError,
    TypeError,
    InvalidSignature,
    UnsupportedAlgorithm,
    x509.DuplicateExtension,
    x509.UnsupportedGeneralNameType,
)


# -- certificates of custodians and coordinators -----------------------------------------------------------------------


def self_signed(cluster: str, role: str, name: str, *, now: int, days: int = AUTHORITY_DAYS) -> TlsIdentity:
    """Create a self-signed P-256 certificate, which peers pin through the roster. ``now`` is in Unix seconds.

    It is an authority for its own name and for no other (RFC 5280 §4.2.1.10). Releases before 0.2 use it directly in
    their connections, so it has the extensions of a server's and client's certificate, too. Raises
    :class:`MalformedError` for a cluster whose name TLS cannot use.
    """
    key = ec.generate_private_key(ec.SECP256R1())
    subject = _subject(role, name)
    own = x509.NameConstraints([x509.DNSName(dns_name(cluster, role, name)), _uri(cluster)], None)
    builder = _builder(_names(cluster, role, name), subject, key.public_key(), now, now + days * DAY, authority=True)
    return _pem(builder.add_extension(own, critical=True).issuer_name(subject).sign(key, hashes.SHA256()), key)


def is_authority(certificate: bytes) -> bool:
    """Whether a certificate (PEM) may issue others. Certificates that 0.1 created may not. Raises
    :class:`MalformedError`."""
    try:
        return _load(certificate).extensions.get_extension_for_class(x509.BasicConstraints).value.ca
    except x509.ExtensionNotFound:
        return False


def issue_own(authority: TlsIdentity, *, now: int, days: int = OWN_DAYS) -> TlsIdentity:
    """Issue a certificate with a new key and the authority's own name. It ends no later than the authority.

    It begins no later than the authority, and at least a day early. So peers still connect if this clock is ahead or
    theirs is behind, and can say which one is wrong."""
    issuer = _load(authority.certificate)
    names = issuer.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    common = str(issuer.subject.get_attributes_for_oid(NameOID.COMMON_NAME)[0].value)
    key = ec.generate_private_key(ec.SECP256R1())
    end = min(now + days * DAY, _end(issuer))
    start = min(now, end) - DAY  # a node whose authority has expired must still start, to say so and offer a new one
    start = min(start, int(issuer.not_valid_before_utc.timestamp()))
    builder = _builder(names, _subject(*common.split(" ", 1)), key.public_key(), start, end)
    return _pem(builder.issuer_name(issuer.subject).sign(private_key(authority.key), hashes.SHA256()), key)


# -- certificates of callers -------------------------------------------------------------------------------------------


class CertificateAuthority:
    """Issues certificates for the callers of a coordinator: owners, workers and operators.

    ``identity.certificate`` can also contain earlier authorities, whose certificates are still accepted.
    """

    def __init__(self, identity: TlsIdentity) -> None:
        self._key = private_key(identity.key)
        public = encoded_key(self._key.public_key())
        found = [each for each in _load_all(identity.certificate) if encoded_key(each.public_key()) == public]
        if not found:
            raise unmatched("the callers' authority")
        self._certificate = found[0]
        self.identity = identity

    @classmethod
    def create(cls, cluster: str, *, now: int, days: int = AUTHORITY_DAYS) -> CertificateAuthority:
        key = ec.generate_private_key(ec.SECP256R1())
        # BoringSSL looks at one trusted certificate with each subject, and a successor is trusted together with this.
        name = _subject(cluster, "callers")
        certificate = (
            x509.CertificateBuilder()
            .subject_name(name)
            .issuer_name(name)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(_time(now - EARLY))
            .not_valid_after(_time(now + days * DAY))
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .sign(key, hashes.SHA256())
        )
        return cls(_pem(certificate, key))

    @property
    def expires_at(self) -> int:
        """The end of the authority that issues new certificates, in Unix seconds."""
        return _end(self._certificate)

    def successor(self, cluster: str, *, now: int) -> CertificateAuthority:
        """A new authority. Its ``identity`` also contains the authorities that have not ended yet."""
        made = CertificateAuthority.create(cluster, now=now).identity
        kept = [each for each in _load_all(self.identity.certificate) if _end(each) > now]
        pems = [made.certificate, *(each.public_bytes(serialization.Encoding.PEM) for each in kept)]
        return CertificateAuthority(TlsIdentity(b"".join(pems), made.key))

    def issue(self, cluster: str, role: str, name: str, *, now: int, days: float = 365) -> TlsIdentity:
        """Create a key and a certificate for it. Raises as :meth:`certify`."""
        key = ec.generate_private_key(ec.SECP256R1())
        certificate = self._certify(cluster, role, name, key.public_key(), now, now + round(days * DAY))
        return _pem(certificate, key)

    def certify(self, cluster: str, role: str, name: str, request: bytes, *, now: int, days: float = 365) -> bytes:
        """The certificate (PEM) for a signing request (PKCS #10, PEM). Only the request's key is used.

        Raises :class:`MalformedError`, and :class:`RefusedError` (``EXPIRED``) if the authority has ended.
        """
        made = self._certify(cluster, role, name, _key_of(request), now, now + round(days * DAY))
        return made.public_bytes(serialization.Encoding.PEM)

    def certify_briefly(self, cluster: str, role: str, name: str, request: bytes, now: int, seconds: int) -> bytes:
        """As :meth:`certify`, for some seconds."""
        made = self._certify(cluster, role, name, _key_of(request), now, now + seconds)
        return made.public_bytes(serialization.Encoding.PEM)

    def renew(self, cluster: str, role: str, name: str, certificate: bytes, *, now: int) -> bytes:
        """A certificate (PEM) for the key of an earlier ``certificate``, with the same lifetime. Raises as
        :meth:`certify`."""
        old = _load(certificate)
        start, end = dates_of(certificate)
        seconds = min(end - start, LONGEST_DAYS * DAY)
        made = self._certify(cluster, role, name, _checked(old.public_key()), now, now + seconds - EARLY)
        return made.public_bytes(serialization.Encoding.PEM)

    def _certify(self, cluster: str, role: str, name: str, key: _PublicKey, now: int, end: int) -> x509.Certificate:
        if now >= self.expires_at:
            raise RefusedError(
                Reason.EXPIRED,
                "the authority for callers' certificates has expired",
                expected=f"a date before {_time(self.expires_at):%Y-%m-%d}",
                actual=f"{_time(now):%Y-%m-%d}, by this machine's clock",
                next_step="Run `keyquorum-coordinator renew-authority`, then issue the certificate again.",
            )
        builder = _builder(_names(cluster, role, name), _subject(role, name), key, now, min(end, self.expires_at))
        return builder.issuer_name(self._certificate.subject).sign(self._key, hashes.SHA256())


def new_request(role: str, name: str, existing: bytes = b"") -> tuple[bytes, bytes]:
    """A new private key, or the ``existing`` one, and a signing request for it (PKCS #10), all in PEM format."""
    key = private_key(existing, f"{role} {name}") if existing else ec.generate_private_key(ec.SECP256R1())
    request = x509.CertificateSigningRequestBuilder().subject_name(_subject(role, name)).sign(key, hashes.SHA256())
    return _private_pem(key), request.public_bytes(serialization.Encoding.PEM)


# -- reading -----------------------------------------------------------------------------------------------------------


def is_later(offered: str, present: str) -> bool:
    """Whether a certificate (PEM) is at least as new as the present one. Raises :class:`MalformedError`."""
    return dates_of(offered.encode())[0] >= dates_of(present.encode())[0]


def name_of(certificate: bytes) -> str:
    """The name of the custodian, coordinator or caller in a certificate (PEM). Raises :class:`MalformedError`."""
    try:
        names = _load(certificate).extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        return names.get_values_for_type(x509.DNSName)[0].partition(".")[0]
    except (x509.ExtensionNotFound, IndexError, *_UNUSABLE):
        raise unreadable("the peer") from None


def is_root_of(certificate: bytes, role: str, name: str) -> bool:
    """Whether a certificate (PEM) is well formed, signs itself, and has the common name of that member."""
    try:
        found = _load(certificate)
        found.verify_directly_issued_by(found)
        common = [each.value for each in found.subject.get_attributes_for_oid(NameOID.COMMON_NAME)]
        return found.version is x509.Version.v3 and len(found.extensions) > 0 and common == [_common(role, name)]
    except (MalformedError, *_UNUSABLE):
        return False


def is_single(certificate: bytes) -> bool:
    """Whether a PEM file has one certificate of a usual size, and nothing else. Raises :class:`MalformedError`."""
    return (
        len(certificate) <= _MAX_SINGLE and _load(certificate).public_bytes(serialization.Encoding.PEM) == certificate
    )


def same_subject(one: bytes, two: bytes) -> bool:
    """Whether TLS could take two certificates (PEM) for the same issuer. Raises :class:`MalformedError`."""
    texts = ["".join(_load(each).subject.rfc4514_string().replace("\\", "").lower().split()) for each in (one, two)]
    return texts[0] == texts[1]


def is_issued_by(certificate: bytes, issuers: Iterable[bytes]) -> bool:
    """Whether one of ``issuers`` has signed a certificate directly (all PEM). Dates are not checked. Raises
    :class:`MalformedError`."""
    found = _load(certificate)
    for issuer in (each for pem in issuers for each in _load_all(pem)):
        with suppress(*_UNUSABLE):
            found.verify_directly_issued_by(issuer)
            return True
    return False


def same_names(one: bytes, two: bytes) -> bool:
    """Whether two certificates (PEM) are for the same names. Raises :class:`MalformedError`."""
    kind = x509.SubjectAlternativeName
    try:
        names = [_load(each).extensions.get_extension_for_class(kind).value for each in (one, two)]
    except (x509.ExtensionNotFound, *_UNUSABLE):
        return False
    return names[0] == names[1]


_PublicKey = ec.EllipticCurvePublicKey | rsa.RSAPublicKey


def _load(certificate: bytes) -> x509.Certificate:
    return _load_all(certificate)[0]


def _load_all(certificates: bytes) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(certificates)
    except (ValueError, x509.InvalidVersion):
        raise unreadable("the peer") from None


def _key_of(request: bytes) -> _PublicKey:
    try:
        found = x509.load_pem_x509_csr(request)
        valid = found.is_signature_valid
    except ValueError:
        valid = False
    if not valid:
        raise MalformedError(
            Reason.MALFORMED,
            "the signing request cannot be read, or its signature is not valid",
            expected="a PKCS #10 request in PEM format, signed with its own key",
            next_step="Make one with `keyquorum identity request`.",
        )
    return _checked(found.public_key())


def _checked(key: object) -> _PublicKey:
    strong = isinstance(key, rsa.RSAPublicKey) and key.key_size >= 2048
    if strong or (isinstance(key, ec.EllipticCurvePublicKey) and key.curve.name in ("secp256r1", "secp384r1")):
        return key  # type: ignore[return-value]
    raise MalformedError(
        Reason.MALFORMED, "this kind of key cannot be used in TLS here", expected="P-256, P-384, or RSA from 2048 bits"
    )


# -- building ----------------------------------------------------------------------------------------------------------


def _names(cluster: str, role: str, name: str) -> x509.SubjectAlternativeName:
    uri = x509.UniformResourceIdentifier(spiffe_id(cluster, role, name))
    return x509.SubjectAlternativeName([uri, x509.DNSName(dns_name(cluster, role, name))])


def _uri(cluster: str) -> x509.UniformResourceIdentifier:
    if any(len(label) > _MAX_LABEL for label in cluster.split(".")):  # every handshake would fail
        raise MalformedError(
            Reason.MALFORMED,
            "the cluster's name is too long for a TLS certificate",
            expected=f"at most {_MAX_LABEL} characters without a dot",
            actual=len(cluster),
            next_step="Choose a shorter name.",
        )
    return x509.UniformResourceIdentifier(cluster)  # in a constraint: the host, which is all that can be limited


def _common(role: str, name: str) -> str:
    """The common name. One that is too long ends with a digest, so that no two members have the same one.

    The alternative names are complete, and they identify a peer."""
    whole = f"{role} {name}"
    if len(whole) <= _MAX_COMMON_NAME:
        return whole
    end = f" {hashlib.sha256(whole.encode()).hexdigest()[:32]}"  # no name has a space
    return whole[: _MAX_COMMON_NAME - len(end)] + end


def _subject(role: str, name: str) -> x509.Name:
    """The subject of a certificate. It is always unique.

    If several trusted certificates have the same subject, BoringSSL only tries the first one.
    """
    return x509.Name(
        [
            x509.NameAttribute(NameOID.COMMON_NAME, _common(role, name)),
            x509.NameAttribute(NameOID.SERIAL_NUMBER, secrets.token_hex(8)),
        ]
    )


def _builder(
    names: x509.SubjectAlternativeName,
    subject: x509.Name,
    key: _PublicKey,
    now: int,
    end: int,
    *,
    authority: bool = False,
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(_time(now - EARLY))
        .not_valid_after(_time(end))
        .add_extension(names, critical=False)
        .add_extension(x509.BasicConstraints(ca=authority, path_length=0 if authority else None), critical=True)
        .add_extension(
            x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]), critical=False
        )
    )


def _time(seconds: int) -> datetime.datetime:
    return datetime.datetime.fromtimestamp(seconds, datetime.UTC)


def _end(certificate: x509.Certificate) -> int:
    return int(certificate.not_valid_after_utc.timestamp())


def _private_pem(key: ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def _pem(certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> TlsIdentity:
    return TlsIdentity(certificate.public_bytes(serialization.Encoding.PEM), _private_pem(key))
