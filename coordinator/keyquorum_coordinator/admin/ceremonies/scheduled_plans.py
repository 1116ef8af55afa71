"""Makes the plans of ceremonies that a key's own policy orders: rotations, repairs and destructions without an
operator.

Custodians check each plan against the policy in the epoch's certificate. They refuse a plan that comes too early or
changes anything.
"""

from __future__ import annotations

from typing import NamedTuple

from keyquorum_core.ceremony.make import CERTIFICATE_TYPE, MAX_CERTIFICATE, EpochCertificate
from keyquorum_core.ceremony.plan import CeremonyPlan, OrderedBy, new_ceremony_id
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.crypto.signing import peek_payload


class CertifiedEpoch(NamedTuple):
    """The parts of an epoch certificate that are needed again. The whole certificate may be large."""

    plan: CeremonyPlan
    digest: str
    signers: tuple[str, ...]


def read_certificate(envelope: bytes) -> CertifiedEpoch:
    """Read a stored certificate. It was verified before it was stored."""
    payload = peek_payload(envelope, CERTIFICATE_TYPE, "epoch certificate", MAX_CERTIFICATE)
    certificate = EpochCertificate.parse(payload)
    return CertifiedEpoch(certificate.plan, certificate.digest, certificate.signers)


def policy_plan(
    certified: CertifiedEpoch, kind: CeremonyKind, number: int, *, roster_digest: str, now: int, target: str = ""
) -> CeremonyPlan:
    """The plan of a ceremony of ``kind`` for epoch ``number``, as the policy of the certified epoch orders it."""
    before = certified.plan
    return CeremonyPlan(
        ceremony_id=new_ceremony_id(),
        key_id=before.key_id,
        epoch=number,
        suite=before.suite,
        cluster=before.cluster,
        roster_digest=roster_digest,
        quorum=before.quorum,
        created_at=now,
        policy=before.policy,
        kind=kind,
        ordered_by=OrderedBy.POLICY,
        certificate=certified.digest,
        target=target,
    )
