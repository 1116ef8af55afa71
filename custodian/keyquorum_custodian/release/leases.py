"""The leases under which workers hold keys, and the checks for their renewal (docs/spec/release.md).

The first release to a worker starts a lease for its job and its recipient key. Every later release to the same pair is
a renewal. The new evidence must be newer than the previous evidence and continue it (same keys, same hardware, no TPM
reset). It must also be no older than the key's policy allows. The worker itself enforces the end of a lease, in the
attested code that it runs. The custodian records which workers have a lease, so that it can name a worker that fails a
later check.

Refused evidence at a renewal has one of two meanings. It says nothing about the worker if it is too old or if no
hardware signed it: anyone could have sent it. Or it shows that the machine is no longer in the state in which it got
the key (:data:`SUSPECT`). The worker is then quarantined: its leases are revoked, the appraisals of its hardware are
deleted, and its hardware and key are refused. This requires a signature by the worker that it sent the evidence itself.
Without it, an attacker could cause a quarantine with evidence of other genuine hardware that names the worker's public
keys.

There can be a hundred thousand leases, and this thread also releases keys. So a revocation or quarantine never waits
for the stored leases: every request is compared with it from its first moment on, and :meth:`Leases.sweep` revokes the
stored leases afterwards, step by step.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Protocol

from keyquorum_core.attestation.appraisal import Appraisal, check_continues
from keyquorum_core.cache import Cache
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.release.presentation import check_presentation
from keyquorum_core.release.protocol import NOT_ACCEPTED, WINDOW_LIFETIME
from keyquorum_core.revocations import Revocations, names_of_worker
from keyquorum_core.times import moment
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.release.appraisal_codec import decode, encode
from keyquorum_custodian.release.lease_count import LeaseCount
from keyquorum_custodian.release.quarantine import Quarantine

__all__ = ["SUSPECT", "Lease", "Leases"]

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
_KEPT_SECONDS: Final = 86400
_SWEEP_SECONDS: Final = 60
_KEPT_LEASES: Final = 1024
_STEP: Final = 512  # leases to read at a time, in about 1 ms
_STEP_OPENED: Final = 32  # leases to read at a time, with their encrypted appraisals, in about 2 ms
_COLUMNS: Final = "job_id, recipient_sha256, key_id, epoch, granted_at, until, renewals, revoked"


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
    """The methods of :class:`~keyquorum_custodian.release.appraisals.Appraisals` that leases need."""

    def appraise(self, document: bytes, digest: bytes, required_types: Collection[str], now: int) -> Appraisal: ...
    def rules_changed(self, before: Appraisal, now: int) -> bool: ...
    def drop(self, hardware: Collection[str]) -> Iterator[None]: ...


class Leases:
    """One custodian's leases. Use them from one thread only."""

    def __init__(self, keystore: Keystore, appraisals: Appraiser, quarantine: Quarantine) -> None:
        self._keystore = keystore
        self._appraisals = appraisals
        self._quarantine = quarantine
        self._swept_at = 0
        # A cache of rows in the keystore or in its next commit. Only this class writes them.
        self._kept: Cache[tuple[str, str], tuple[Lease, Appraisal]] = Cache(_KEPT_LEASES)
        self._ending: dict[tuple[str, str], str] = {}
        self._count = LeaseCount(keystore)
        keystore.on_lost += [self._kept.clear, self._count.forget]

    def all(self, now: int, skip: int = 0, most: int = -1) -> tuple[Lease, ...]:
        """The leases that have not ended at ``now``, including revoked ones. The first to end comes first."""
        rows = self._keystore.select(
            f"SELECT {_COLUMNS} FROM leases WHERE until > ? ORDER BY until, job_id, recipient_sha256"  # noqa: S608
            " LIMIT ? OFFSET ?",
            now,
            most,
            skip,
        )
        return tuple(Lease(*row) for row in rows)  # type: ignore[arg-type]

    def count(self, now: int) -> int:
        """The number of leases in force."""
        return self._count.at(now)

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
        # A machine that was caught could return to a good state, with the key still in its memory.
        self._quarantine.require_worker(recipient_sha256)
        held = self._held(job_id, recipient_sha256)
        # A lease that was revoked must not come back when the revocation is lifted.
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
        # A machine that was caught could come back with new keys.
        self._quarantine.require_hardware(appraisal.hardware)
        # Cached appraisals and reference values can still accept a revoked machine or image.
        revocations.require_worker(appraisal, recipient_sha256)
        return appraisal

    def is_due(self, job_id: str, recipient_sha256: str, appraisal: Appraisal, policy: KeyPolicy, now: int) -> bool:
        """Whether this renews a lease in force, with new evidence, at a time when the key's policy asks for that."""
        held = self._held(job_id, recipient_sha256)
        if held is None or now >= held[0].until or appraisal.attested_at <= held[1].attested_at:
            return False
        # Workers renew after three quarters of this interval, or later.
        interval = min(policy.reattest_seconds, policy.lease_seconds * 2 / 3)
        # A host could save up evidence, and renew with one piece after the other. Such a lease begins in the past.
        begins = min(now, appraisal.attested_at + WINDOW_LIFETIME)
        return begins - (held[0].until - policy.lease_seconds) >= interval / 2

    def grant(self, lease: Lease, appraisal: Appraisal) -> None:
        """Start or renew a lease with this appraisal. Call this inside a keystore group."""
        key = (lease.job_id, lease.recipient_sha256)
        if lease.granted_at >= self._swept_at + _SWEEP_SECONDS:
            self._keystore.change("DELETE FROM leases WHERE until < ?", lease.granted_at - _KEPT_SECONDS)
            self._swept_at = lease.granted_at
            self._kept.clear()
        held = self._held(*key)
        if held is None:
            self._keystore.change(
                "INSERT INTO leases (job_id, recipient_sha256, key_id, epoch, granted_at, until, sealed)"
                " VALUES (?, ?, ?, ?, ?, ?, ?)",
                *key,
                lease.key_id,
                lease.epoch,
                lease.granted_at,
                lease.until,
                self._keystore.seal_row(encode(appraisal), "leases", *key),
            )
            self._count.add(lease.until)
        else:
            old, earlier = held
            lease = Lease(*key, old.key_id, old.epoch, old.granted_at, lease.until, old.renewals + 1, old.revoked)
            self._count.move(old.until, lease.until)
            self._renew(old, lease, None if appraisal is earlier or appraisal == earlier else appraisal)
        self._keep(key, (lease, appraisal))

    def _renew(self, before: Lease, lease: Lease, appraisal: Appraisal | None) -> None:
        """Write only changed columns: the sealed appraisal is long, and ``until`` is also in an index."""
        key = (lease.job_id, lease.recipient_sha256)
        changes = ["renewals = ?"]
        values: list[object] = [lease.renewals]
        if lease.until != before.until:
            changes.append("until = ?")
            values.append(lease.until)
        if appraisal is not None:
            changes.append("sealed = ?")
            values.append(self._keystore.seal_row(encode(appraisal), "leases", *key))
        statement = f"UPDATE leases SET {', '.join(changes)} WHERE job_id = ? AND recipient_sha256 = ?"  # noqa: S608
        self._keystore.change(statement, *values, *key)

    def end(self, named: Iterable[tuple[str, str]], reason: Reason) -> None:
        """Revoke all leases of these jobs, workers, hardware and measurements, named as in :attr:`Revocation.name`, so
        that they cannot be renewed even if the worker is trusted again later.

        :meth:`sweep` does it. From now on, the caller must refuse all requests that match these names.
        """
        self._ending |= dict.fromkeys(named, str(reason))

    def sweep(self) -> Iterator[None]:
        """Revoke the leases that :meth:`end` named, and delete the appraisals of their hardware.

        Each step takes a few milliseconds. Releases can run between two steps. Raises ``STORAGE``; the next call then
        begins again.
        """
        while self._ending:
            ending, self._ending = self._ending, {}
            try:
                yield from self._revoke(ending)
                hardware = frozenset(subject for target, subject in ending if target == "hardware")
                if hardware:
                    yield from self._appraisals.drop(hardware)
            except BaseException:
                self._ending = ending | self._ending
                raise

    def _revoke(self, ending: Mapping[tuple[str, str], str]) -> Iterator[None]:
        opened = any(target in ("hardware", "measurement") for target, _ in ending)
        columns, step = (f"{_COLUMNS}, sealed", _STEP_OPENED) if opened else (_COLUMNS, _STEP)
        query = (
            f"SELECT {columns} FROM leases WHERE (job_id, recipient_sha256) > (?, ?)"  # noqa: S608 - constants only
            " ORDER BY job_id, recipient_sha256 LIMIT ?"
        )
        last: tuple[object, object] = "", ""
        while rows := self._keystore.select(query, *last, step):
            last = rows[-1][0], rows[-1][1]
            gone = []
            for row in rows:
                lease = Lease(*row[:8])  # type: ignore[arg-type]
                key = lease.job_id, lease.recipient_sha256
                names = [("job", lease.job_id), ("worker", lease.recipient_sha256)]
                if opened and not lease.revoked:
                    names += names_of_worker(decode(self._keystore.unseal_row(row[8], "leases", *key)), key[1])
                reason = next((ending[name] for name in names if name in ending), "")
                if reason and not lease.revoked:
                    gone.append((lease, reason))
            if gone:
                self._mark(gone)
            yield

    def _mark(self, gone: Sequence[tuple[Lease, str]]) -> None:
        """Store these leases as revoked, each with its reason."""
        with self._keystore.transaction():
            for lease, reason in gone:
                self._keystore.change(
                    "UPDATE leases SET revoked = ? WHERE job_id = ? AND recipient_sha256 = ?",
                    reason,
                    lease.job_id,
                    lease.recipient_sha256,
                )
        for lease, _ in gone:
            self._kept.pop((lease.job_id, lease.recipient_sha256), None)
            self._count.remove(lease.until)

    def _held(self, job_id: str, recipient_sha256: str) -> tuple[Lease, Appraisal] | None:
        key = (job_id, recipient_sha256)
        held = self._kept.get(key)
        if held is None:
            rows = self._keystore.select(
                f"SELECT {_COLUMNS}, sealed FROM leases WHERE job_id = ? AND recipient_sha256 = ?",  # noqa: S608
                *key,
            )
            if not rows:
                return None
            *members, sealed = rows[0]
            lease = Lease(*members)  # type: ignore[arg-type]
            held = lease, decode(self._keystore.unseal_row(sealed, "leases", *key))
            self._keep(key, held)
        return held

    def _keep(self, key: tuple[str, str], held: tuple[Lease, Appraisal]) -> None:
        self._kept[key] = held

    def _suspect(self, lease: Lease, before: Appraisal, error: KeyquorumError, document: bytes, now: int) -> None:
        """Quarantine the worker. Revoke this lease now, and the others of its key and its hardware with the next
        sweep."""
        entry = self._quarantine.put(
            reason=error.reason,
            message=error.message,
            now=now,
            hardware=before.hardware,
            workers=[lease.recipient_sha256],
            job_id=lease.job_id,
            evidence=document,
        )
        error.details["quarantine"] = str(entry.number)
        self._mark([(lease, str(error.reason))])
        self.end([("worker", lease.recipient_sha256), *(("hardware", str(h)) for h in before.hardware)], error.reason)


def _presents(before: Appraisal, presentation: bytes, job_id: str, digest: bytes, error: KeyquorumError) -> bool:
    """Whether the worker of the earlier appraisal signed that it sent this evidence for this job."""
    try:
        worker = PublicIdentity.from_bytes(before.signing_key)
        check_presentation(presentation, worker, job_id, digest.hex())
    except KeyquorumError as doubt:
        error.details["presentation"] = str(doubt.reason)
        return False
    return True


def _check_renewal(before: Appraisal, now_shown: Appraisal, policy: KeyPolicy, now: int) -> None:
    if now_shown.evidence_sha256 != before.evidence_sha256:  # the same evidence comes again if an answer was lost
        # The key could have moved to another machine, or the machine could have been restarted.
        check_continues(before, now_shown)
    # A nonce is valid for WINDOW_LIFETIME seconds, so even the newest evidence may be that old.
    oldest = max(before.attested_at, now - policy.reattest_seconds - WINDOW_LIFETIME)
    # A host could renew the lease with evidence from before it changed the machine.
    if now_shown.attested_at < oldest:
        raise RefusedError(
            Reason.STALE,
            "the worker's evidence is too old to renew its lease",
            expected=f"evidence of {moment(oldest)} or later",
            actual=moment(now_shown.attested_at),
            next_step="The worker must make new evidence with the custodians' present nonces.",
        )
