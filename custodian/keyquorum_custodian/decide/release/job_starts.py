"""Decides whether a job on a retired epoch began in time (docs/spec/release.md).

Invariants:

- A job begins with its ``job.submitted`` entry. It began in time if this custodian has released its key in time, or if
  that entry's index is below the *closing size*, the ledger's size at the end of the epoch's grace period. A quorum's
  cosignatures prove that size, whereas the time in the entry is unverified.
- A custodian that learns late of the rotation, or of the closing size, allows no grace period. The job's entry must
  then precede the new epoch's certificate.
- A service can outlast its log. It also began in time if its owner listed it before the next epoch's certificate.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import Final

from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.changes.epochs import key_topic
from keyquorum_core.changes.owners import ServiceValue, service_topic
from keyquorum_core.encoding.names import MAX_INTEGER
from keyquorum_core.entries.types import JobSubmitted
from keyquorum_core.errors import Reason, RefusedError, StateError
from keyquorum_core.job.manifest import Manifest
from keyquorum_core.job.service import revocation_id
from keyquorum_core.times import moment
from keyquorum_custodian.decide.records import EpochWithSeeds
from keyquorum_custodian.decide.release.custodian_state import AcceptedCheckpoints
from keyquorum_custodian.decide.release.request import FirstEntry
from keyquorum_custodian.decide.views import ChangeLog

START_GRACE: Final = 300
"""Grace period in seconds: jobs may still begin on an epoch after it was retired, because owners learn of the next one
late."""
LATE: Final = 3600
"""After this many seconds, a custodian's own time and closing size say too little about a rotation."""


@dataclass(frozen=True, slots=True)
class _Retirement:
    """The ledger index of the certificate that retired an epoch, and the date of its plan."""

    index: int
    ordered_at: int


class StartRule(ABC):
    """The rule, without the storage of closing sizes."""

    _closed: dict[tuple[str, int], tuple[str, int]]
    """For each key and epoch whose grace period is over: the log, and its size then."""
    _closed_late: set[tuple[str, int]]
    """The epochs in ``_closed`` whose closing size this custodian has learned late."""

    def __init__(self, changes: ChangeLog, witness: AcceptedCheckpoints) -> None:
        self._changes = changes
        self._witness = witness
        self._retirements: dict[tuple[str, int], _Retirement | None] = {}

    @abstractmethod
    def _answered(self, job_id: str, deadline: int) -> bool:
        """Return whether this custodian released the job's key to the owner or to a worker by ``deadline``."""

    def require_in_time(
        self, epoch: EpochWithSeeds, job_id: str, signed: Manifest, subject: bytes, first: FirstEntry, now: int
    ) -> None:
        """Raise ``KEY_STATE`` unless the epoch is active, or the job began in time. ``subject`` is the digest of
        ``signed``.

        Raises for a first entry that is wrong: ``LEAF``, ``MALFORMED``, ``WRONG_JOB``, ``LEDGER_CONFLICT`` (this
        custodian has not accepted that tree), ``LEDGER_PROOF``.
        """
        if epoch.retired_at is None:
            return
        deadline = epoch.retired_at + START_GRACE
        missed = self._missed(epoch)
        # A coordinator could cut this custodian off, and so move the grace period to any later day.
        if now <= deadline and missed is None:
            return
        if self._answered(job_id, deadline) or self._was_listed(epoch, signed, subject, deadline):
            return
        if not first.leaf:
            raise _too_late(epoch, deadline, "the request does not show when the job began")
        leaf = JobSubmitted.parse(first.leaf)
        manifest_sha256 = subject.hex()
        # A coordinator could show the first entry of an older job.
        if (leaf.job_id, leaf.manifest_sha256) != (job_id, manifest_sha256):
            raise RefusedError(
                Reason.WRONG_JOB,
                "the first ledger entry in the request belongs to another job",
                expected=f"job {job_id}, manifest {manifest_sha256}",
                actual=f"job {leaf.job_id}, manifest {leaf.manifest_sha256}",
            )
        # The coordinator could invent an entry that is not in the ledger.
        self._witness.require_included(leaf.hash(), first.inclusion)
        # The job began too late, even by the coordinator's unverified time.
        if leaf.time > deadline:
            raise _too_late(epoch, deadline, f"a first ledger entry of {moment(leaf.time)}")
        log, size = self._closed.get((epoch.key_id, epoch.epoch), (self._witness.log, first.inclusion.size))
        # In a later log, a new job can have a low index.
        if log != self._witness.log or ((epoch.key_id, epoch.epoch) in self._closed_late and self._retired_in(epoch)):
            raise _too_late(epoch, deadline, "a first ledger entry in a later ledger")
        if missed is not None:
            size = min(size, self._size_without_grace(missed))
        # The coordinator could write an early time into a late ledger entry.
        if first.inclusion.index >= size:
            raise _too_late(
                epoch, deadline, f"a first ledger entry with index {first.inclusion.index}, not below {size}"
            )

    def require_possible(self, epoch: EpochWithSeeds, job_id: str, signed: Manifest, subject: bytes) -> None:
        """For a status report, raise what :meth:`require_in_time` would raise if the service's first entry dated from
        its signing.
        """
        if epoch.retired_at is None or self._answered(job_id, deadline := epoch.retired_at + START_GRACE):
            return
        if self._was_listed(epoch, signed, subject, deadline):
            return
        if (missed := self._missed(epoch)) is not None:
            deadline = min(deadline, self._changes.before(missed.index + 1)[1])
        log, _ = self._closed.get((epoch.key_id, epoch.epoch), (self._witness.log, 0))
        if log != self._witness.log or not self._changes.log_began_at() <= signed.issued_at <= deadline:
            raise StateError(
                Reason.KEY_STATE,
                f"epoch {epoch.epoch} of key {epoch.key_id} is retired, and this ledger does not show that the service"
                " began in time",
                next_step="Its owner runs `keyquorum service update DIR`.",
            )

    def _was_listed(self, epoch: EpochWithSeeds, signed: Manifest, subject: bytes, deadline: int) -> bool:
        """Return whether this is a service that was in its owner's list when the ledger retired the epoch."""
        if signed.options.service is None or (retirement := self._retirement(epoch)) is None:
            return False
        if retirement.index >= self._changes.stated_size:
            return False
        topic = service_topic(signed.owner_identity, signed.owner, signed.service.name)
        listing = self._changes.at(topic.tag, retirement.index)
        # An owner could list a new service under a retired epoch whose seeds were stolen.
        if listing is None or revocation_id(subject) not in ServiceValue.of(listing.content).ids:
            return False
        # After a successor ledger that lost the certificate, a late list could enter before it, also with a false time.
        for log in self._retired_in(epoch):
            if (index := log.index_of(listing.digest)) is None or _is_retired(epoch, log, index):
                return False
        return self._changes.before(listing.index + 1)[1] <= deadline

    def _retired_in(self, epoch: EpochWithSeeds) -> list[ChangeLog]:
        """Return the earlier logs in which this custodian has read a later epoch's certificate.

        This log may lack it.
        """
        return [log for log, _ in self._changes.logs()[:-1] if _is_retired(epoch, log, MAX_INTEGER)]

    def _retirement(self, epoch: EpochWithSeeds) -> _Retirement | None:
        """Return the certificate that retired the epoch. It may be pending."""
        if (epoch_key := (epoch.key_id, epoch.epoch)) in self._retirements:
            return self._retirements[epoch_key]
        topic = key_topic(epoch.key_id)
        size = MAX_INTEGER
        following = None
        while (entry := self._changes.at(topic.tag, size)) is not None and topic.read(entry).last > epoch.epoch:
            size = entry.index
            following = entry
        if following is None:
            return None
        plan = peek_certificate(following.content).plan
        # The epoch was retired before the ledger had any certificate of its key. A rotation can skip numbers.
        is_older = entry is None and plan.epoch > epoch.epoch + 1 and plan.certificate != epoch.certificate_digest
        return self._retirements.setdefault(epoch_key, None if is_older else _Retirement(size, plan.created_at))

    def _missed(self, epoch: EpochWithSeeds) -> _Retirement | None:
        """Return the retirement if this custodian may have learned late of it, or of the closing size.

        The custodian cannot distinguish that from a slow ceremony.
        """
        retirement = self._retirement(epoch)
        if retirement is None or (epoch.key_id, epoch.epoch) in self._closed_late:
            return retirement
        return retirement if (epoch.retired_at or 0) > retirement.ordered_at + LATE else None

    def _size_without_grace(self, retirement: _Retirement) -> int:
        # A later log could have new jobs before the certificate that it repeats.
        return 0 if self._changes.is_repeated(retirement.index) else retirement.index


def _is_retired(epoch: EpochWithSeeds, log: ChangeLog, size: int) -> bool:
    entry = log.at(key_topic(epoch.key_id).tag, size)
    return entry is not None and key_topic(epoch.key_id).read(entry).last > epoch.epoch


def _too_late(epoch: EpochWithSeeds, deadline: int, actual: str) -> StateError:
    return StateError(
        Reason.KEY_STATE,
        f"epoch {epoch.epoch} of key {epoch.key_id} is retired, and the job did not begin in time",
        expected=f"a job whose first ledger entry is from {moment(deadline)} or earlier",
        actual=actual,
        next_step="Submit the job again with the key's newest epoch. If the job did begin in time,"
        " upgrade the coordinator.",
    )
