"""Enrols a TPM's attestation key (AK), which proves once that the key is in a genuine TPM (docs/spec/evidence-tpm2.md).

A quote only proves that the owner of an AK made it. So the AK is enrolled before its quotes are accepted::

    worker   → operator   Candidate: certificates for the endorsement key (EK), and the public areas of EK and AK
    operator → worker     Credential: a fresh secret that only this TPM can decrypt, and only if it contains this AK
    worker   → operator   the secret

:func:`challenge` makes checks 1 to 3, and :meth:`PendingEnrolment.confirm` makes checks 4 and 5:

1. both public areas are valid; the AK can only attest, and the EK can receive credentials
                                                               ``MALFORMED``, ``PROVENANCE``, ``SIGNATURE``
2. the EK's certificates chain to a pinned root and are valid at ``now``; reasons of
   :mod:`~keyquorum_core.attestation.tpm2.endorsement`
3. the certificate belongs to the EK's public area                                            ``CHAIN``
4. the answer came within ``ENROLMENT_SECONDS``                                               ``STALE``
5. the answer is the secret                                                              ``PROVENANCE``

The AK's attributes do not need a signature: the TPM compares the AK's Name, which is a digest over them.
"""

from __future__ import annotations

import hmac
import secrets
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field

from keyquorum_core.attestation.tpm2.credential import Credential, make_credential
from keyquorum_core.attestation.tpm2.endorsement import EkCertificate, verify_ek_certificates
from keyquorum_core.attestation.tpm2.keys import check_ak, check_ek
from keyquorum_core.attestation.tpm2.structures import parse_public
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.times import between, moment

ENROLMENT_SECONDS = 300
_SECRET_BYTES = 32


@dataclass(frozen=True, slots=True)
class EnrolmentCandidate:
    """A worker's request to enrol its TPM."""

    ek_certificates: tuple[bytes, ...]
    """The certificates of the EK and of its issuers, in DER or PEM."""
    ek_public: bytes
    """``TPM2B_PUBLIC``."""
    ak_public: bytes
    """``TPM2B_PUBLIC``."""


@dataclass(frozen=True, slots=True)
class EnrolledKey:
    """An AK that is proven to be in a genuine TPM. Operators add it to the inventory."""

    ak_fingerprint: str
    """SHA-256 of the AK's SubjectPublicKeyInfo in hex, by which the inventory identifies the TPM."""
    ak_name: str
    """The AK's Name, hex."""
    ek: EkCertificate
    enrolled_at: int


@dataclass(frozen=True, slots=True)
class PendingEnrolment:
    """The operator's state between challenge and answer. It accepts one answer: delete it afterwards, whatever the
    result."""

    ak_fingerprint: str
    ak_name: bytes
    ek: EkCertificate
    secret: bytes = field(repr=False)
    asked_at: int

    def confirm(self, answer: bytes, *, now: int) -> EnrolledKey:
        """Check the worker's answer. Raises :class:`RefusedError` ``STALE`` and ``PROVENANCE``."""
        if not self.asked_at <= now <= self.asked_at + ENROLMENT_SECONDS:
            raise RefusedError(
                Reason.STALE,
                "the answer to the credential came too late",
                expected=f"a time {between(self.asked_at, self.asked_at + ENROLMENT_SECONDS)}",
                actual=moment(now),
                next_step="enrol again",
            )
        if not hmac.compare_digest(self.secret, answer):
            raise RefusedError(
                Reason.PROVENANCE,
                "the attestation key is not in the TPM of the endorsement key's certificate",
                expected="the secret in the credential",
                actual="another answer",
            )
        return EnrolledKey(self.ak_fingerprint, self.ak_name.hex(), self.ek, now)


def challenge(
    candidate: EnrolmentCandidate,
    *,
    pinned_roots: Collection[str],
    now: int,
    known: Sequence[bytes] = (),
    rng: Callable[[int], bytes] = secrets.token_bytes,
) -> tuple[Credential, PendingEnrolment]:
    """Check a candidate, and make the credential for its TPM.

    ``pinned_roots`` are the root keys of TPM manufacturers, as SHA-256 of SubjectPublicKeyInfo in lower-case hex.
    ``known`` are certificates of their CAs.
    Raises :class:`MalformedError` and :class:`RefusedError` with the reasons in the module's list.
    """
    ak_area = parse_public(candidate.ak_public)
    ek_area = parse_public(candidate.ek_public)
    ak = check_ak(ak_area)
    ek = check_ek(ek_area)
    certificate = verify_ek_certificates(candidate.ek_certificates, pinned_roots=pinned_roots, now=now, known=known)
    if not hmac.compare_digest(certificate.fingerprint, ek.fingerprint):
        raise RefusedError(
            Reason.CHAIN,
            "the certificate and the public area belong to different endorsement keys",
            expected=certificate.fingerprint,
            actual=ek.fingerprint,
        )
    secret = rng(_SECRET_BYTES)
    credential = make_credential(ek_area, ak_area.name, secret, rng)
    return credential, PendingEnrolment(ak.fingerprint, ak_area.name, certificate, secret, now)
