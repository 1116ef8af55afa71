"""Verifies that an AWS Nitro Enclaves attestation document is genuine (docs/spec/evidence-nitro.md).

:func:`verify` makes these checks in this order, and refuses at the first one that fails:

1. form: exactly one COSE_Sign1 structure with ES384, whose payload has exactly AWS's nine members within their size
   limits, with SHA-384, PCR0, PCR1 and PCR2 (:mod:`~keyquorum_core.attestation.nitro.document`) ``MALFORMED``
2. the root, which comes first in the bundle, is pinned by SHA-256 of its SubjectPublicKeyInfo
                                                                                           ``ROOT_NOT_PINNED``
3. each key is on P-384, or the refusal is ``MALFORMED``; the root signed itself, and each other certificate was signed
   by the one before it, with ECDSA and SHA-384; names, CA flag, path length, key usage and critical extensions fit the
   certificate's place in the chain                                                                  ``CHAIN``
4. all certificates are valid at the document's own time                      ``NOT_YET_VALID``, ``EXPIRED``
5. the key of the last certificate signed the document                                             ``SIGNATURE``
6. the document's time is at most a minute after ``now``                                       ``NOT_YET_VALID``
7. all certificates are valid at ``now``; the last one is valid for three hours      ``NOT_YET_VALID``, ``EXPIRED``

:mod:`~keyquorum_core.attestation.nitro.appraisal` decides whether a genuine document is acceptable.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection
from dataclasses import dataclass
from functools import lru_cache

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.utils import encode_dss_signature
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from cryptography.x509.oid import SignatureAlgorithmOID

from keyquorum_core.attestation.formats.x509_guard import x509_guard
from keyquorum_core.attestation.nitro.document import NitroDocument, parse_document
from keyquorum_core.attestation.roots import AWS_NITRO_ROOTS
from keyquorum_core.encoding.names import within
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.times import between, moment

CLOCK_SKEW = 60
"""How many seconds a document's time can be ahead of this clock."""

_SCALAR_BYTES = 48


@dataclass(frozen=True, slots=True)
class VerifiedDocument:
    """A genuine document, with the facts from its certificates."""

    document: NitroDocument
    root: str
    """SHA-256 of the root's SubjectPublicKeyInfo, hex."""
    development: bool
    """The root is not AWS's."""
    not_before: int
    not_after: int
    """Unix seconds: the time in which all certificates are valid."""

    def claims(self) -> dict[str, object]:
        """What the document says, for people and ``--json``."""
        document = self.document
        return {
            "root": self.root,
            "development": self.development,
            "module_id": document.module_id,
            "instance_id": document.instance_id,
            "timestamp": document.timestamp,
            "debug": not any(document.pcrs[0]),
            "measurement": document.measurement.hex(),
            "pcrs": {str(index): value.hex() for index, value in sorted(document.pcrs.items()) if any(value)},
            "public_key": _shown(document.public_key),
            "user_data": _shown(document.user_data),
            "nonce": _shown(document.nonce),
            "certificates_not_after": self.not_after,
        }


def verify(document: bytes, *, pinned_roots: Collection[str], now: int) -> VerifiedDocument:
    """Verify a COSE_Sign1 structure at ``now`` (unix seconds).

    ``pinned_roots`` are SHA-256 digests of SubjectPublicKeyInfo in lower-case hex.
    Raises :class:`MalformedError` and :class:`RefusedError` with the reasons in the module's list.
    """
    within(now, "moment of verification")
    parsed = parse_document(document)
    chain = _verify_chain((*parsed.cabundle, parsed.certificate), frozenset(pinned_roots))
    _check_validity(chain, parsed.timestamp, "when the document was made")
    r = int.from_bytes(parsed.signature[:_SCALAR_BYTES], "big")
    s = int.from_bytes(parsed.signature[_SCALAR_BYTES:], "big")
    try:
        chain.key.verify(encode_dss_signature(r, s), parsed.to_be_signed(), ec.ECDSA(hashes.SHA384()))
    except (InvalidSignature, ValueError):
        raise RefusedError(
            Reason.SIGNATURE, "the document's signature does not verify with the key of its certificate"
        ) from None
    if parsed.timestamp > now + CLOCK_SKEW:
        raise RefusedError(
            Reason.NOT_YET_VALID,
            "the document's time is in the future",
            expected=f"at or before {moment(now + CLOCK_SKEW)}",
            actual=moment(parsed.timestamp),
        )
    _check_validity(chain, max(now, parsed.timestamp), "now")
    return VerifiedDocument(parsed, chain.root, chain.root not in AWS_NITRO_ROOTS, chain.not_before, chain.not_after)


@dataclass(frozen=True, slots=True)
class _Chain:
    key: ec.EllipticCurvePublicKey
    root: str
    not_before: int
    not_after: int


@dataclass(frozen=True, slots=True)
class _Certificate:
    parsed: x509.Certificate
    key: ec.EllipticCurvePublicKey
    is_ca: bool
    path_length: int | None
    may_sign_certificates: bool
    may_sign_data: bool
    unknown_critical: bool


# An enclave uses its certificate for hours. Without the cache, each document would need five more P-384 verifications.
@lru_cache(maxsize=128)
def _verify_chain(certificates: tuple[bytes, ...], pinned_roots: frozenset[str]) -> _Chain:
    """Checks 2 and 3. ``certificates`` start with the root."""
    with x509_guard(_unreadable):
        chain = [_facts(each) for each in certificates]
    spki = chain[0].key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    root = hashlib.sha256(spki).hexdigest()
    if root not in pinned_roots:
        raise RefusedError(
            Reason.ROOT_NOT_PINNED,
            "the document chains to a root that is not pinned",
            expected=", ".join(sorted(pinned_roots)) or "no root is pinned",
            actual=root,
        )
    below = len(chain) - 1
    for depth, certificate in enumerate(chain):
        issuer = chain[max(depth - 1, 0)]
        leaf = depth == below
        # Intermediates between a certificate and the leaf count against its path length (RFC 5280 §4.2.1.9).
        too_long = certificate.path_length is not None and certificate.path_length < below - depth - 1
        if certificate.unknown_critical or certificate.is_ca is leaf or (not leaf and too_long):
            raise _broken(
                depth,
                "a certificate that is not a CA" if leaf else "a CA within its path length",
                "another certificate, or an unknown critical extension",
            )
        if not (certificate.may_sign_data if leaf else certificate.may_sign_certificates):
            raise _broken(depth, f"a key usage for signing {'data' if leaf else 'certificates'}", "another key usage")
        if certificate.parsed.signature_algorithm_oid != SignatureAlgorithmOID.ECDSA_WITH_SHA384:
            raise _broken(depth, "ECDSA with SHA-384", "another signature algorithm")
        try:
            certificate.parsed.verify_directly_issued_by(issuer.parsed)
        except (InvalidSignature, ValueError, TypeError):
            raise _broken(
                depth, "the name and signature of the certificate before it", "another name or signature"
            ) from None
    return _Chain(
        key=chain[-1].key,
        root=root,
        not_before=max(int(each.parsed.not_valid_before_utc.timestamp()) for each in chain),
        not_after=min(int(each.parsed.not_valid_after_utc.timestamp()) for each in chain),
    )


def _unreadable(error: str) -> MalformedError:
    return MalformedError(
        Reason.MALFORMED,
        "a certificate in the document cannot be read",
        expected="X.509 in DER, with a key on P-384",
        actual=error,
    )


def _facts(der: bytes) -> _Certificate:
    certificate = x509.load_der_x509_certificate(der)
    key = certificate.public_key()
    if not isinstance(key, ec.EllipticCurvePublicKey) or key.curve.name != "secp384r1":
        raise ValueError
    is_ca = may_sign_certificates = may_sign_data = unknown_critical = False
    path_length = None
    for extension in certificate.extensions:
        value = extension.value
        if isinstance(value, x509.BasicConstraints):
            is_ca, path_length = value.ca, value.path_length
        elif isinstance(value, x509.KeyUsage):
            may_sign_certificates, may_sign_data = value.key_cert_sign, value.digital_signature
        else:
            unknown_critical |= extension.critical
    return _Certificate(certificate, key, is_ca, path_length, may_sign_certificates, may_sign_data, unknown_critical)


def _check_validity(chain: _Chain, at: int, when: str) -> None:
    if not chain.not_before <= at <= chain.not_after:
        early = at < chain.not_before
        raise RefusedError(
            Reason.NOT_YET_VALID if early else Reason.EXPIRED,
            f"a certificate of the document {'is not valid yet' if early else 'has expired'}, {when}",
            expected=f"a time {between(chain.not_before, chain.not_after)}",
            actual=moment(at),
            next_step="" if early else "request a new document from the enclave",
        )


def _broken(depth: int, expected: str, actual: str) -> RefusedError:
    return RefusedError(
        Reason.CHAIN, f"certificate {depth} below the root does not fit there", expected=expected, actual=actual
    )


def _shown(value: bytes | None) -> str | None:
    return None if value is None else value.hex()
