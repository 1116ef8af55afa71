"""Decides whether a worker may get a key, or keep it (docs/spec/release.md).

Invariants:

- The first release to a worker starts a lease for its job and recipient key. Every later one renews it.
- A renewal needs recent evidence that continues the last: the same keys and hardware, and no reset of a TPM.
- A revoked lease never comes back.
- A worker is quarantined only if hardware has signed that its machine changed (:data:`SUSPECT`), and the worker has
  signed that it sent this evidence. Anyone could send other evidence in its name.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from typing import Final, Protocol

from keyquorum_core.attestation.appraisal import Appraisal, check_continues
from keyquorum_core.attestation.inventory import HardwareId
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.release.presentation import check_presentation
from keyquorum_core.release.protocol import NOT_ACCEPTED, WINDOW_LIFETIME
from keyquorum_core.revocations import Revocations
from keyquorum_core.times import moment
from keyquorum_custodian.decide.permits import ReleasePermit

SUSPECT: Final = frozenset(
    {
        Reason.DEBUG_ENABLED,
        Reason.MEASUREMENT,
        Reason.TCB,
        Reason.VMPL,
        Reason.PLATFORM,
        Reason.CHIP_ID,
        Reason.BINDING,
        Reason.PROVENANCE,
        Reason.REVOKED,
    }
)
"""Reasons for refusing genuine evidence that show a changed machine. Delays cause ``STALE`` and ``EXPIRED`` for good
evidence, so they are not included. Nor are ``SIGNATURE``, ``CHAIN``, ``ROOT_NOT_PINNED`` and ``MALFORMED``: such
evidence was not signed by hardware and says nothing about any machine."""


@dataclass(frozen=True, slots=True)
class Lease:
    """One lease. ``granted_at`` and ``until`` are Unix seconds by this custodian's clock. ``revoked`` is the reason
    code of a revocation, or empty."""

    job_id: str
    recipient_sha256: str
    key_id: str
    epoch: int
    granted_at: int
    until: int
    renewals: int
    revoked: str


class Appraiser(Protocol):
    """Appraises evidence under all views (:mod:`.workers`), and caches the result."""

    def appraise(self, document: bytes, digest: bytes, required_types: Collection[str], now: int) -> Appraisal: ...
    def rules_changed(self, before: Appraisal, now: int) -> bool: ...
    def drop(self, hardware: Collection[str]) -> Iterator[None]: ...


class QuarantineList(Protocol):
    """The workers and the hardware that this custodian has quarantined."""

    def require_worker(self, recipient_sha256: str) -> None: ...
    def require_hardware(self, hardware: Iterable[HardwareId]) -> None: ...


class LeaseRule(ABC):
    """The rule, without the storage of leases."""

    _appraisals: Appraiser
    _quarantine: QuarantineList

    @abstractmethod
    def _held(self, job_id: str, recipient_sha256: str) -> tuple[Lease, Appraisal] | None:
        """Return the lease, with the appraisal of its last evidence."""

    @abstractmethod
    def _suspect(self, lease: Lease, before: Appraisal, error: KeyquorumError, document: bytes, now: int) -> None:
        """Quarantine the worker."""

    def appraise(
        self,
        document: bytes,
        digest: bytes,
        required_types: Iterable[str],
        now: int,
        *,
        job_id: str,
        recipient_sha256: str,
        policy: KeyPolicy,
        presentation: bytes,
        revocations: Revocations,
    ) -> Appraisal:
        """Appraise a worker's evidence for a new lease or a renewal.

        Raises the errors of :meth:`Appraisals.appraise`, ``QUARANTINED``, and ``REVOKED`` if ``revocations`` name the
        worker. For a renewal it also raises ``REVOKED`` if they name what the worker showed before, ``LEASE`` (the
        lease was revoked), ``STALE`` (the evidence is too old or older than before), and the errors of
        :func:`check_continues`. If a worker with a lease signed that it sent the evidence, and the error is in
        :data:`SUSPECT`, the worker is in quarantine afterwards.
        """
        # A machine that was quarantined could return to a good state, with the key still in its memory.
        self._quarantine.require_worker(recipient_sha256)
        held = self._held(job_id, recipient_sha256)
        # A lease that was revoked must not come back after a reinstatement.
        if held is not None and held[0].revoked:
            raise RefusedError(
                Reason.LEASE,
                "the worker's lease was revoked",
                expected="a lease in force",
                actual=held[0].revoked,
                next_step="The worker must stop the job and erase its key. Another worker may run the job.",
            )
        if held is not None:
            # A worker could escape a revocation by showing other evidence at its renewal.
            revocations.require_worker(held[1], recipient_sha256)
        appraisal = None
        try:
            appraisal = self._appraisals.appraise(document, digest, tuple(required_types), now)
            if held is not None:
                _check_renewal(held[1], appraisal, policy, now)
        except KeyquorumError as error:
            if held is None or error.reason not in SUSPECT:
                raise
            # The machine may be unchanged, and only no longer accepted. Its lease still ends.
            if appraisal is None and error.reason in NOT_ACCEPTED and self._appraisals.rules_changed(held[1], now):
                raise
            if _presents(held[1], presentation, job_id, digest, error):
                self._suspect(*held, error, document, now)
            raise
        # A machine that was quarantined could come back with new keys.
        self._quarantine.require_hardware(appraisal.hardware)
        # Cached appraisals and reference values can still accept a revoked machine or image.
        revocations.require_worker(appraisal, recipient_sha256)
        return appraisal

    def is_due(self, job_id: str, recipient_sha256: str, appraisal: Appraisal, policy: KeyPolicy, now: int) -> bool:
        """Return whether this renews a lease in force, with new evidence, at a time when the key's policy asks for
        that.
        """
        held = self._held(job_id, recipient_sha256)
        if held is None or now >= held[0].until or appraisal.attested_at <= held[1].attested_at:
            return False
        # Workers renew after three quarters of this interval, or later.
        interval = min(policy.reattest_seconds, policy.lease_seconds * 2 / 3)
        # A host could save up evidence, and renew with one piece after the other. Such a lease begins in the past.
        begins = min(now, appraisal.attested_at + WINDOW_LIFETIME)
        return begins - (held[0].until - policy.lease_seconds) >= interval / 2


def lease_for(permit: ReleasePermit, appraisal: Appraisal) -> Lease:
    """Return the lease that a release to this worker starts."""
    leaf = permit.leaf
    start = permit.now
    nonce_expiry = appraisal.attested_at + WINDOW_LIFETIME
    # Sending old evidence again must not extend the lease.
    if start > nonce_expiry:  # check
        start = nonce_expiry
    until = start + permit.epoch.policy.lease_seconds
    return Lease(leaf.job_id, leaf.recipient_sha256, leaf.key_id, leaf.epoch, permit.now, until, 0, "")


def _presents(previous: Appraisal, presentation: bytes, job_id: str, digest: bytes, error: KeyquorumError) -> bool:
    """Return whether the worker of the earlier appraisal signed that it sent this evidence for this job."""
    try:
        worker = PublicIdentity.from_bytes(previous.signing_key)
        check_presentation(presentation, worker, job_id, digest.hex())
    except KeyquorumError as doubt:
        error.details["presentation"] = str(doubt.reason)
        return False
    return True


def _check_renewal(previous: Appraisal, present: Appraisal, policy: KeyPolicy, now: int) -> None:
    if present.evidence_sha256 != previous.evidence_sha256:  # the same evidence comes again if an answer was lost
        # The key could have moved to another machine, or the machine could have been restarted.
        check_continues(previous, present)
    # A nonce is valid for WINDOW_LIFETIME seconds, so even the newest evidence may be that old.
    oldest = max(previous.attested_at, now - policy.reattest_seconds - WINDOW_LIFETIME)
    # A host could renew the lease with evidence from before it changed the machine.
    if present.attested_at < oldest:
        raise RefusedError(
            Reason.STALE,
            "the worker's evidence is too old to renew its lease",
            expected=f"evidence of {moment(oldest)} or later",
            actual=moment(present.attested_at),
            next_step="The worker must make new evidence with the custodians' present nonces.",
        )
