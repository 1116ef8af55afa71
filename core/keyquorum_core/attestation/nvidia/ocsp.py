"""Verifies OCSP responses (RFC 6960), which show that the certificates of GPUs and RIMs are not revoked.

The responses come with the evidence, so nothing is fetched. The caller decides which certificates need a response. If a
response is present, it is always verified. :func:`verify_revocation` makes these checks:

1. each response is successful, and about one certificate                                   ``MALFORMED``
2. its certificate is in the chains, by serial number and the issuer's name and key; each certificate has at most one
   response                                                                                 ``PROVENANCE``
3. the certificate's issuer signed it, or a responder that the issuer certified directly, with the extended key usage
   OCSP signing; the responder's certificate is valid at ``now``, and not a CA              ``SIGNATURE``
4. ``now`` is between the response's update and its next update, and the update is not older than ``max_age``; without a
   next update, a response is valid for an hour, as in NVIDIA's verifier ``NOT_YET_VALID``, ``STALE``
5. the certificate's status is good                                       ``REVOKED``, ``PROVENANCE``

The nonce in a response is ignored, because custodians do not send requests: the times limit the response's age. The
certificate ids can use SHA-1, as RFC 5019 requires, because they only select the certificate. Whether a responder's own
certificate is revoked is not checked. Such certificates are valid for a short time instead, as RFC 6960 §4.2.2.2.1
allows.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from cryptography.x509 import ocsp
from cryptography.x509.oid import ExtendedKeyUsageOID, SignatureAlgorithmOID

from keyquorum_core.attestation.formats.collateral_files import MAX_OCSP_AGE
from keyquorum_core.attestation.formats.x509_guard import x509_guard
from keyquorum_core.attestation.nvidia.certificates import NvidiaCertificate
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.times import moment

_MAX_BYTES = 16 << 10
_MAX_RESPONSES = 128
_ASSUMED_NEXT_UPDATE = 3600
_FOREVER = 253402300799  # 9999-12-31T23:59:59Z, which means "no end" in certificates
_SIGNATURE_TAG = b"\x03"  # BIT STRING
_HASHES = (hashes.SHA1, hashes.SHA256, hashes.SHA384)


@dataclass(frozen=True, slots=True)
class OcspStatus:
    """The certificates that are not revoked according to the responses."""

    good: frozenset[bytes]
    """The certificates in DER."""
    not_before: int
    not_after: int
    """Unix seconds: the time in which all responses are valid. Unlimited if there are no responses."""


def looks_like_ocsp(data: bytes) -> bool:
    """Whether DER starts like an OCSP response, with a status. Use it only to sort files: it verifies nothing."""
    header = 4 if data[1:2] == b"\x82" else 3 if data[1:2] == b"\x81" else 2
    return data[:1] == b"\x30" and data[header : header + 2] == b"\x0a\x01"


def verify_revocation(
    responses: Sequence[bytes],
    chains: Iterable[Sequence[NvidiaCertificate]],
    *,
    now: int,
    max_age: int = MAX_OCSP_AGE,
) -> OcspStatus:
    """Verify responses (DER) about the certificates in these chains at ``now`` (unix seconds). Each chain ends with its
    root.

    Raises :class:`MalformedError` and :class:`RefusedError` with the reasons in the module's list.
    """
    if len(responses) > _MAX_RESPONSES:
        raise _malformed(f"at most {_MAX_RESPONSES} responses", len(responses))
    pairs: dict[bytes, tuple[NvidiaCertificate, NvidiaCertificate]] = {
        certificate.x509.public_bytes(Encoding.DER): (certificate, issuer)
        for chain in chains
        for certificate, issuer in pairwise(chain)
    }
    good: set[bytes] = set()
    not_before, not_after = 0, _FOREVER
    for data in responses:
        response, der = _parse(data, pairs)
        if der in good:
            raise RefusedError(
                Reason.PROVENANCE,
                "two OCSP responses are about the same certificate",
                expected="one response for each certificate",
                actual=pairs[der][0].common_name,
            )
        certificate, issuer = pairs[der]
        _check_signature(response, issuer, now)
        start, end = _check_times(response, certificate, now, max_age)
        _check_status(response, certificate)
        good.add(der)
        not_before, not_after = max(not_before, start), min(not_after, end)
    return OcspStatus(frozenset(good), not_before, not_after)


def require_responses(revocation: OcspStatus, certificates: Iterable[NvidiaCertificate]) -> None:
    """Raises :class:`RefusedError` ``PROVENANCE`` if a certificate has no good response."""
    for each in certificates:
        if each.x509.public_bytes(Encoding.DER) not in revocation.good:
            raise RefusedError(
                Reason.PROVENANCE,
                "the reference values require OCSP responses, but a certificate has none",
                expected="a response for every certificate except the firmware's and the root's",
                actual=f"none for {each.common_name}",
                next_step="fetch the OCSP responses, and add them to the endorsements",
            )


def _parse(
    data: bytes, pairs: Mapping[bytes, tuple[NvidiaCertificate, NvidiaCertificate]]
) -> tuple[ocsp.OCSPResponse, bytes]:
    """Checks 1 and 2."""
    if len(data) > _MAX_BYTES:
        raise _malformed(f"at most {_MAX_BYTES} bytes", f"{len(data)} bytes")
    with x509_guard(lambda error: _malformed("an OCSP response in DER", error)):
        response = ocsp.load_der_ocsp_response(data)
        if response.response_status is not ocsp.OCSPResponseStatus.SUCCESSFUL:
            raise _malformed("a successful response", response.response_status.name)
        if len(list(response.responses)) != 1:
            raise _malformed("a response about one certificate", "about several")
        algorithm = response.hash_algorithm
        if not isinstance(algorithm, _HASHES):
            raise _malformed("a certificate id with SHA-1, SHA-256 or SHA-384", algorithm.name)
        named = (response.serial_number, response.issuer_name_hash, response.issuer_key_hash)
        unknown_critical = any(each.critical for each in (*response.extensions, *response.single_extensions))
        # The number of unused bits in the signature's BIT STRING is not signed, and the parser accepts several
        # numbers if the last bits are zero. In DER (X.690 §11.2), only 0 is correct for whole bytes.
        whole = _SIGNATURE_TAG + bytes([len(response.signature) + 1, 0]) + response.signature
    if unknown_critical:
        raise _malformed("no critical extensions", "a critical extension")
    if whole not in data:
        raise _malformed("a signature of whole bytes", "another encoding")
    for der, (certificate, issuer) in pairs.items():
        if named == (certificate.x509.serial_number, *_issuer_hashes(issuer, algorithm)):
            return response, der
    raise RefusedError(
        Reason.PROVENANCE,
        "an OCSP response is about a certificate that is not in the chains",
        expected="a certificate of the evidence or of a RIM",
        actual=f"serial number {named[0]:x}",
    )


def _issuer_hashes(issuer: NvidiaCertificate, algorithm: hashes.HashAlgorithm) -> tuple[bytes, bytes]:
    """The digests of the issuer's name, and of the key bits in its SubjectPublicKeyInfo (RFC 6960 §4.1.1)."""
    digests = []
    for value in (
        issuer.x509.subject.public_bytes(),
        issuer.key.public_bytes(Encoding.X962, PublicFormat.UncompressedPoint),
    ):
        digest = hashes.Hash(algorithm)
        digest.update(value)
        digests.append(digest.finalize())
    return digests[0], digests[1]


def _check_signature(response: ocsp.OCSPResponse, issuer: NvidiaCertificate, now: int) -> None:
    """Check 3."""
    refusal = RefusedError(
        Reason.SIGNATURE,
        "an OCSP response is not signed by an authorised responder",
        expected=f"a signature by {issuer.common_name}, or by a responder that it certified for OCSP signing",
        actual="another signature",
    )
    if response.signature_algorithm_oid != SignatureAlgorithmOID.ECDSA_WITH_SHA384:
        raise refusal
    keys = [issuer.key]
    with x509_guard(lambda _: refusal):
        responders = response.certificates
        keys += [key for each in responders if (key := _responder_key(each, issuer, now)) is not None]
    for key in keys:
        try:
            key.verify(response.signature, response.tbs_response_bytes, ec.ECDSA(hashes.SHA384()))
        except InvalidSignature:
            continue
        return
    raise refusal


def _responder_key(
    responder: x509.Certificate, issuer: NvidiaCertificate, now: int
) -> ec.EllipticCurvePublicKey | None:
    """The key of a delegated responder (RFC 6960 §4.2.2.2), or ``None`` if the certificate does not authorise it."""
    try:
        responder.verify_directly_issued_by(issuer.x509)
        usage = responder.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
        key = responder.public_key()
    except (InvalidSignature, x509.ExtensionNotFound, ValueError, TypeError, UnsupportedAlgorithm):
        return None
    try:
        is_ca = responder.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
    except x509.ExtensionNotFound:
        is_ca = False
    in_time = responder.not_valid_before_utc.timestamp() <= now <= responder.not_valid_after_utc.timestamp()
    if ExtendedKeyUsageOID.OCSP_SIGNING not in usage or is_ca or not in_time:
        return None
    return key if isinstance(key, ec.EllipticCurvePublicKey) and key.curve.name == "secp384r1" else None


def _check_times(
    response: ocsp.OCSPResponse, certificate: NvidiaCertificate, now: int, max_age: int
) -> tuple[int, int]:
    """Check 4. Returns the start and end of the time in which the response is valid."""
    start = int(response.this_update_utc.timestamp())
    next_update = response.next_update_utc
    end = int(next_update.timestamp()) if next_update is not None else start + _ASSUMED_NEXT_UPDATE
    end = min(end, start + max_age)
    if now < start:
        raise RefusedError(
            Reason.NOT_YET_VALID,
            f"the OCSP response for {certificate.common_name} is not valid yet",
            expected=f"an update at or before {moment(now)}",
            actual=moment(start),
        )
    if now > end:
        raise RefusedError(
            Reason.STALE,
            f"the OCSP response for {certificate.common_name} is too old",
            expected=f"a time at or before {moment(end)}",
            actual=moment(now),
            next_step="fetch new OCSP responses",
        )
    return start, end


def _check_status(response: ocsp.OCSPResponse, certificate: NvidiaCertificate) -> None:
    """Check 5."""
    status = response.certificate_status
    if status is ocsp.OCSPCertStatus.REVOKED:
        because = response.revocation_reason
        raise RefusedError(
            Reason.REVOKED,
            f"the certificate {certificate.common_name!r} is revoked",
            expected="good",
            actual=f"revoked, {because.name if because is not None else 'no reason given'}",
        )
    if status is not ocsp.OCSPCertStatus.GOOD:
        raise RefusedError(
            Reason.PROVENANCE,
            f"the responder does not know the certificate {certificate.common_name!r}",
            expected="good",
            actual=status.name.lower(),
        )


def _malformed(expected: str, actual: object) -> MalformedError:
    return MalformedError(Reason.MALFORMED, "an OCSP response cannot be used", expected=expected, actual=actual)
