"""Verifies the manufacturer's certificate for a TPM's endorsement key, the EK (TCG EK Credential Profile 2.5; RFC
5280).

:func:`verify_ek_certificates` makes these checks. None of them can be turned off:

1. there are 2 … 8 valid certificates, and exactly one of them, the EK's, is not a CA   ``MALFORMED``, ``CHAIN``
2. they form one chain from the EK's certificate to a root, which another CA may have issued      ``CHAIN``
3. the root's key is pinned, by SHA-256 of its SubjectPublicKeyInfo                               ``ROOT_NOT_PINNED``
4. all signatures are valid, with SHA-256 or better, and keys of at least RSA-2048 or P-256       ``CHAIN``
5. the issuers are CAs that may sign certificates, the path lengths are met, and all critical extensions are known
                                                                                                  ``CHAIN``
6. the EK's certificate allows key encipherment or key agreement, has the extended key usage ``tcg-kp-EKCertificate``,
   and names the TPM's manufacturer, model and version in its subject alternative name            ``CHAIN``
7. all certificates are valid at ``now``                                                ``NOT_YET_VALID``, ``EXPIRED``

A root is trusted for its pinned key, so it may have signed itself with SHA-1. Every certificate policy is accepted, and
extensions that restrict policies are unknown ones. The manufacturers' revocation lists are not checked.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from itertools import pairwise

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from cryptography.hazmat.primitives.serialization import load_der_public_key

from keyquorum_core.attestation.formats import der
from keyquorum_core.attestation.formats.x509_guard import x509_guard
from keyquorum_core.attestation.tpm2.certificate import (
    BASIC_CONSTRAINTS,
    KEY_USAGE,
    TpmCertificate,
    attributes,
    read_certificates,
)
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.times import between, moment

_MAX_CERTIFICATES = 8
_MAX_BYTES = 64 << 10
_RSA, _ECDSA = "1.2.840.113549.1.1", "1.2.840.10045.4"
_PSS = f"{_RSA}.10"
_HASHES: dict[str, hashes.HashAlgorithm] = {
    oid: algorithm
    for number, algorithm in enumerate((hashes.SHA256(), hashes.SHA384(), hashes.SHA512()))
    for oid in (f"{_RSA}.{11 + number}", f"{_ECDSA}.3.{2 + number}", f"2.16.840.1.101.3.4.2.{1 + number}")
}
_OF_ROOTS = _HASHES | dict.fromkeys((f"{_RSA}.5", f"{_ECDSA}.1"), hashes.SHA1())  # noqa: S303
_EXTENDED_USAGE, _OTHER_NAMES, _POLICIES = "2.5.29.37", "2.5.29.17", "2.5.29.32"
_DIRECTORY_NAME, _PSS_HASH = 0xA4, 0xA0
_EK_USAGE = "2.23.133.8.1"
_TPM_ATTRIBUTES = {"2.23.133.2.1": "manufacturer", "2.23.133.2.2": "model", "2.23.133.2.3": "version"}
_UNDERSTOOD = {BASIC_CONSTRAINTS, KEY_USAGE, _EXTENDED_USAGE, _OTHER_NAMES, _POLICIES}


@dataclass(frozen=True, slots=True)
class EkCertificate:
    """A verified EK certificate."""

    spki: bytes
    """SubjectPublicKeyInfo of the EK, DER."""
    fingerprint: str
    """SHA-256 of ``spki``, hex."""
    root: str
    """SHA-256 of the root's SubjectPublicKeyInfo, hex."""
    manufacturer: str
    """As in the certificate: ``id:`` and the manufacturer's TCG vendor id in hex."""
    model: str
    version: str
    not_before: int
    not_after: int
    """Unix seconds: the time in which all certificates are valid."""


def verify_ek_certificates(
    certificates: Sequence[bytes], *, pinned_roots: Collection[str], now: int, known: Sequence[bytes] = ()
) -> EkCertificate:
    """Verify that an EK certificate and its issuers lead to a pinned root. The arguments are those of
    :func:`verify_chain`.

    Raises :class:`MalformedError` and :class:`RefusedError` with the reasons in the module's list.
    """
    path = verify_chain(certificates, pinned_roots=pinned_roots, now=now, known=known)
    return EkCertificate(
        spki=path[0].spki,
        fingerprint=path[0].fingerprint,
        root=path[-1].fingerprint,
        not_before=max(each.not_before for each in path),
        not_after=min(each.not_after for each in path),
        **_check_ek(path[0]),
    )


def verify_chain(
    certificates: Sequence[bytes], *, pinned_roots: Collection[str], now: int, known: Sequence[bytes] = ()
) -> list[TpmCertificate]:
    """Make all checks except check 6. Returns the chain from the key's certificate to the root.

    The certificates can be in any order, in DER or PEM. One PEM file can contain several. All of ``certificates`` must
    be in the chain. Missing issuers are taken from ``known``, the operator's files, which can contain other CAs too.
    """
    if sum(len(each) for each in certificates) > _MAX_BYTES:
        raise MalformedError(
            Reason.TOO_LARGE, "the TPM's certificates are too large", expected=f"at most {_MAX_BYTES} bytes"
        )
    path = _path(_read(certificates), _read(known), pinned_roots)
    root = path[-1]
    if root.fingerprint not in pinned_roots:
        raise RefusedError(
            Reason.ROOT_NOT_PINNED,
            "the TPM's certificates chain to a root that is not pinned",
            expected=", ".join(sorted(pinned_roots)) or "no root is pinned",
            actual=root.fingerprint,
        )
    for below, (certificate, issuer) in enumerate(pairwise(path)):
        _check_signature(certificate, issuer, _HASHES)
        _check_authority(issuer, below)
    if root.issuer == root.subject:
        _check_signature(root, root, _OF_ROOTS)
    for each in path:
        if unknown := each.critical - _UNDERSTOOD:
            raise _broken("unknown critical extension", "only known ones", min(unknown))
        if not each.not_before <= now <= each.not_after:
            early = now < each.not_before
            raise RefusedError(
                Reason.NOT_YET_VALID if early else Reason.EXPIRED,
                f"a certificate of the TPM {'is not valid yet' if early else 'has expired'}",
                expected=f"a time {between(each.not_before, each.not_after)}",
                actual=moment(now),
            )
    return path


def root_fingerprint(certificate: bytes) -> str:
    """The value for ``pinned_roots`` of a root certificate (DER or PEM): SHA-256 of its SubjectPublicKeyInfo in hex.

    Raises :class:`MalformedError`, also if there is more than one certificate.
    """
    found = read_certificates(certificate)
    if len(found) != 1:
        raise der.invalid("one root certificate", f"{len(found)} certificates")
    return found[0].fingerprint


def _read(files: Sequence[bytes]) -> list[TpmCertificate]:
    return [each for file in files for each in read_certificates(file)]


def _named(name: bytes) -> str:
    return ", ".join(attributes(name).values())[:160]


def _path(given: list[TpmCertificate], known: list[TpmCertificate], pinned: Collection[str]) -> list[TpmCertificate]:
    """Checks 1 and 2: the chain by names. Signatures are checked later."""
    path = [each for each in given if not each.is_ca]
    if len(path) != 1:
        raise _broken("certificates that are not a CA", "one, the key's", f"{len(path)}")
    left = [each for each in given if each.is_ca]
    while path[-1].issuer != path[-1].subject and len(path) <= _MAX_CERTIFICATES:
        if not left and path[-1].fingerprint in pinned:
            break
        issuers = {each.signed: each for each in (*known, *left) if each.is_ca and each.subject == path[-1].issuer}
        if len(issuers) != 1:
            raise _broken(
                "missing or ambiguous issuer", f"one certificate of {_named(path[-1].issuer)}", f"{len(issuers)}"
            )
        path += issuers.values()
        if path[-1] in left:
            left.remove(path[-1])
    if left:
        raise _broken("superfluous certificates", "only the chain to the root", f"{len(left)} other certificates")
    if not 2 <= len(path) <= _MAX_CERTIFICATES:
        raise _broken("wrong number of certificates", f"2 … {_MAX_CERTIFICATES}", f"{len(path)}")
    return path


def _check_signature(
    certificate: TpmCertificate, issuer: TpmCertificate, allowed: dict[str, hashes.HashAlgorithm]
) -> None:
    """Check 4."""
    with x509_guard(lambda error: der.invalid("a public key", error)):
        key = load_der_public_key(issuer.spki)
    named = certificate.algorithm
    if named == _PSS:  # its first parameter is the hash algorithm (RFC 4055 §3.1)
        named = der.one(der.one(certificate.parameters).members(least=1)[0].of(_PSS_HASH)).members(least=1)[0].oid()
    algorithm = allowed.get(named)
    if algorithm is None:
        raise _broken("weak signature", "SHA-256 or better", named)
    family = _RSA if isinstance(key, rsa.RSAPublicKey) else _ECDSA
    if not certificate.algorithm.startswith(f"{family}."):
        raise _broken("invalid signature", "an algorithm for the issuer's key", certificate.algorithm)
    try:
        if isinstance(key, rsa.RSAPublicKey) and key.key_size >= 2048:
            pss = padding.PSS(padding.MGF1(algorithm), padding.PSS.AUTO)
            scheme = pss if certificate.algorithm == _PSS else padding.PKCS1v15()
            key.verify(certificate.signature, certificate.signed, scheme, algorithm)
        elif isinstance(key, ec.EllipticCurvePublicKey) and key.key_size >= 256:
            key.verify(certificate.signature, certificate.signed, ec.ECDSA(algorithm))
        else:
            raise _broken("weak issuer's key", "at least RSA-2048 or P-256", type(key).__name__)
    except (InvalidSignature, ValueError):
        raise _broken("invalid signature", f"a signature by {_named(issuer.subject)}", "another signature") from None


def _check_authority(certificate: TpmCertificate, below: int) -> None:
    """Check 5. ``below`` is the number of CAs between this one and the key's certificate."""
    usage = "sign certificates" in certificate.usages
    if KEY_USAGE not in certificate.extensions:
        usage = certificate.issuer == certificate.subject  # the roots of some manufacturers have no key usage
    length = certificate.path_length
    if not usage or (length is not None and length < below):
        raise _broken(
            _named(certificate.subject),
            f"a CA that may sign certificates, with a path length of at least {below}",
            f"{'may' if usage else 'may not'} sign certificates, path length {length}",
        )


def _check_ek(certificate: TpmCertificate) -> dict[str, str]:
    """Check 6. Returns manufacturer, model and version."""
    extensions, usages = certificate.extensions, certificate.usages
    if missing := {KEY_USAGE, _EXTENDED_USAGE, _OTHER_NAMES} - extensions.keys():
        raise _broken("EK certificate", "key usage, extended key usage, and the TPM's names", f"no {min(missing)}")
    if not usages & {"encipher keys", "agree on keys"} or usages & {"sign", "sign certificates"}:
        raise _broken("EK certificate", "only key encipherment or key agreement", "another key usage")
    if _EK_USAGE not in [each.oid() for each in der.one(extensions[_EXTENDED_USAGE]).members()]:
        raise _broken("EK certificate", f"the extended key usage {_EK_USAGE}", "another extended key usage")
    named: dict[str, str] = {}
    for name in der.one(extensions[_OTHER_NAMES]).members():
        if name.tag == _DIRECTORY_NAME:
            named = attributes(name.content) | named
    maker = {what: named[oid] for oid, what in _TPM_ATTRIBUTES.items() if named.get(oid)}
    if len(maker) != len(_TPM_ATTRIBUTES):
        raise _broken("EK certificate", "the TPM's manufacturer, model and version", ", ".join(sorted(maker)) or "none")
    return maker


def _broken(what: str, expected: str, actual: str) -> RefusedError:
    return RefusedError(
        Reason.CHAIN, f"the TPM's certificates are not a valid chain: {what}", expected=expected, actual=actual
    )
