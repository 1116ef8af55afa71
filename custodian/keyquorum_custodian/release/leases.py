"""Stores the leases under which workers hold keys. :mod:`keyquorum_custodian.decide.release.leases` has the rule.

The worker itself enforces the end of a lease, in the attested code that it runs. The custodian records which workers
have a lease, so that it can name a worker that fails a later check.

There can be a hundred thousand leases, and this thread also releases keys. So a revocation or quarantine never waits
for the stored leases: every request is compared with it from its first moment on, and :meth:`Leases.sweep` revokes the
stored leases afterwards, step by step.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

from keyquorum_core.attestation.appraisal import Appraisal
from keyquorum_core.cache import Cache
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.revocations import names_of_worker
from keyquorum_custodian.decide.release.leases import Appraiser, Lease, LeaseRule
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.release.appraisal_codec import decode, encode
from keyquorum_custodian.release.lease_count import LeaseCount
from keyquorum_custodian.release.quarantine import Quarantine

_KEPT_SECONDS: Final = 86400
_SWEEP_SECONDS: Final = 60
_KEPT_LEASES: Final = 1024
_STEP: Final = 512  # leases to read at a time, in about 1 ms
_STEP_OPENED: Final = 32  # leases to read at a time, with their encrypted appraisals, in about 2 ms
_COLUMNS: Final = "job_id, recipient_sha256, key_id, epoch, granted_at, until, renewals, revoked"


class Leases(LeaseRule):
    """One custodian's leases. Use them from one thread only."""

    def __init__(self, keystore: Keystore, appraisals: Appraiser, quarantine: Quarantine) -> None:
        self._keystore = keystore
        self._appraisals = appraisals
        self._quarantine: Quarantine = quarantine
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
