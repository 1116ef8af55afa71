"""Verifies epoch certificates, which contain an epoch's committee, quorum rule and commitments.

A key can be older than the current roster. Its epochs keep the committee and rule in their certificates, and shares are
combined by these, whatever the current roster says.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Final

from keyquorum_core.ceremony.checks import check_signed
from keyquorum_core.ceremony.make import CERTIFICATE_TYPE, MAX_CERTIFICATE, EpochCertificate
from keyquorum_core.crypto.signing import Unverified
from keyquorum_core.encoding.strict_json import Fields, loads, require_few_values
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.operators.roster import Roster

_WHAT: Final = "epoch certificate"
_KEPT_BYTES: Final = 1 << 18


def open_certificate(envelope: bytes, rosters: Sequence[Roster]) -> EpochCertificate:
    """Verifies a certificate that all custodians who made the epoch signed, under one of these rosters.

    Raises :class:`MalformedError`, :class:`RefusedError` (``ROSTER``, ``SIGNATURE…``, ``CEREMONY``, ``QUORUM_RULE``).
    """

    def roster_of(digest: str) -> Roster:
        found = next((each for each in rosters if each.digest == digest), None)
        if found is None:
            raise RefusedError(
                Reason.ROSTER,
                "the roster of the epoch certificate is not known here",
                expected=", ".join(f"version {each.version}" for each in rosters),
                actual=digest,
            )
        return found

    return open_certificate_of(envelope, roster_of)


def open_certificate_of(envelope: bytes, roster_of: Callable[[str], Roster]) -> EpochCertificate:
    """Like :func:`open_certificate`. ``roster_of`` returns the roster for the digest that the plan names."""
    unverified, certificate = read_certificate(envelope)
    verify_certificate(unverified, certificate, roster_of(certificate.plan.roster_digest))
    return certificate


def peek_plan(envelope: bytes) -> tuple[bytes, Fields]:
    """A certificate's payload and the members of its plan, NOT VERIFIED. Raises :class:`MalformedError`."""
    payload = Unverified(envelope, CERTIFICATE_TYPE, _WHAT, MAX_CERTIFICATE).payload
    require_few_values(payload, _WHAT)
    return payload, Fields(loads(payload, _WHAT, max_bytes=MAX_CERTIFICATE), _WHAT).object("plan")


def require_quorum(envelope: bytes, roster: Roster) -> None:
    """Checks that a certificate names this roster's committee and rule, without evaluating the rule that it names.

    Raises :class:`MalformedError`, and :class:`RefusedError` (``CEREMONY``)."""
    _, plan = peek_plan(envelope)
    committee = [{"id": each.id, "jurisdiction": each.jurisdiction} for each in roster.custodians]
    if plan.raw("custodians") != committee:
        raise RefusedError(Reason.CEREMONY, "the epoch certificate is for another committee")
    if plan.raw("quorum") != roster.quorum:
        raise RefusedError(Reason.CEREMONY, "the epoch certificate is for another quorum rule")


def read_certificate(envelope: bytes) -> tuple[Unverified, EpochCertificate]:
    """Reads an envelope without verifying it. :func:`verify_certificate` needs both results. Raises
    :class:`MalformedError`."""
    return (_read_once if len(envelope) <= _KEPT_BYTES else _read)(bytes(envelope))


def _read(envelope: bytes) -> tuple[Unverified, EpochCertificate]:
    unverified = Unverified(envelope, CERTIFICATE_TYPE, _WHAT, MAX_CERTIFICATE)
    return unverified, EpochCertificate.parse(unverified.payload)


# A rotation reads its own certificate and the one before many times.
_read_once = lru_cache(maxsize=4)(_read)


def verify_certificate(unverified: Unverified, certificate: EpochCertificate, roster: Roster) -> None:
    """Verifies that custodians of ``roster`` signed the certificate, and that it has that roster's committee and quorum
    rule. ``roster`` must be the one that the plan names. Raises the errors of :func:`open_certificate`."""
    plan = certificate.plan
    identities = {each.id: each.identity for each in roster.custodians}
    check_signed(certificate, plan, plan.quorum, unverified.open_multi(identities, len(certificate.signers), _WHAT))
    # A few custodians could certify an epoch under a rule that makes them a quorum.
    if plan.quorum != roster.quorum_of():
        raise RefusedError(
            Reason.QUORUM_RULE,
            "the epoch certificate has a different quorum than its roster",
            expected=roster.quorum_of().words(),
            actual=plan.quorum.words(),
        )


def peek_certificate(envelope: bytes) -> EpochCertificate:
    """Reads a certificate, NOT VERIFIED: only for one that was verified before it was stored. Raises
    :class:`MalformedError`."""
    return read_certificate(envelope)[1]
