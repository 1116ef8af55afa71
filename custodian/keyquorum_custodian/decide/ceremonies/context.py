"""The facts that the checks of a ceremony read: this custodian's own records, and what the views say about a key.

Invariant: a certificate in any view retires the key's earlier epochs, but only a committed certificate makes an epoch
usable.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, Protocol

from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.ceremony.make import EpochCertificate
from keyquorum_core.ceremony.plan import CeremonyPlan
from keyquorum_core.changes.cancellations import CeremonyEnding, ceremony_topic
from keyquorum_core.changes.epochs import EpochRange, key_topic
from keyquorum_core.changes.topics import ROSTER
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_core.migration.epoch_lists import old_epoch, old_key
from keyquorum_core.operators.roster import Roster, peek_roster
from keyquorum_core.operators.roster_entries import RosterCustodian
from keyquorum_core.quorum import Quorum
from keyquorum_custodian.decide import rosters
from keyquorum_custodian.decide.records import (
    ApprovalRow,
    CeremonyRecordRow,
    EpochRow,
    HeldEpochs,
    RestoreStatus,
    require_not_erased,
)
from keyquorum_custodian.decide.views import Sources

_SMALL: Final = 1 << 16


class Offload(Protocol):
    """Calls a function that uses only its arguments, and returns its result or raises its error."""

    async def __call__[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T: ...


class Hashing(Protocol):
    @property
    def hashes(self) -> bool: ...


class KeystoreRecords(Protocol):
    """Read-only access to the keystore's records, which contain no secrets."""

    @property
    def token_seeds(self) -> Hashing | None:
        """The hardware module that has the seeds, if there is one."""

    def epoch(self, key_id: str, epoch: int) -> EpochRow | None: ...
    def newest_epoch(self, key_id: str) -> EpochRow | None: ...
    def epoch_before(self, key_id: str, epoch: int) -> EpochRow | None: ...
    def epoch_count(self) -> int: ...
    def activated_at(self, key_id: str, epoch: int) -> int: ...
    def followed_at(self, key_id: str, epoch: int) -> int | None: ...
    def vacated_at(self, key_id: str, epoch: int) -> int: ...

    def signed_epoch(self, key_id: str) -> int:
        """Return the highest number for which this custodian has signed a certificate."""

    def seen_epoch(self, key_id: str) -> int: ...
    def unfinished_keys(self) -> int: ...
    def confirmed(self, key_id: str) -> Iterator[bytes]: ...
    def live_ceremony(self, key_id: str, epoch: int) -> CeremonyRecordRow | None: ...
    def gifts_of(self, key_id: str) -> tuple[CeremonyRecordRow, ...]: ...
    def approval(self, request_id: str) -> ApprovalRow | None: ...
    def roster_payload(self, digest: str) -> bytes | None: ...


class CertificateVerifier(Protocol):
    """Verifies certificates against the rosters that this custodian has accepted."""

    async def open(self, envelope: bytes, work: Offload = ...) -> EpochCertificate: ...
    def open_now(self, envelope: bytes) -> EpochCertificate: ...
    def certified(self, certificate: EpochCertificate, custodian: str) -> RosterCustodian | None: ...
    def roster(self, digest: str) -> Roster: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class CeremonyFacts:
    """The facts about the custodian ``me``. ``clock`` returns unix seconds, and ``work`` runs slow parsers."""

    me: str
    roster: Roster
    roster_digest: str
    quorum: Quorum
    sources: Sources
    keystore: KeystoreRecords
    epochs: HeldEpochs
    certificates: CertificateVerifier
    restore_state: RestoreStatus
    clock: Callable[[], float]
    work: Offload
    needing: Callable[[str, int, int], Sequence[object]]
    """Takes a key, an epoch and the time, and returns the owners whose data notices depend on that epoch."""
    require_current: Callable[[int], None]
    """Raises an error unless this custodian has read the whole ledger, and a commit quorum has cosigned it recently."""
    require_roster: Callable[[], None]
    """See :meth:`Checks.require_roster`."""
    require_policy: Callable[[], None]
    """See :meth:`Checks.require_policy`."""

    def now(self) -> int:
        return int(self.clock())

    async def read[T](self, function: Callable[[bytes], T], envelope: bytes) -> T:
        """Parse an envelope. A small envelope is parsed here, because a switch to another thread would take longer."""
        return function(envelope) if len(envelope) <= _SMALL else await self.work(function, envelope)

    async def certificate_of(self, row: EpochRow) -> EpochCertificate:
        """Return the verified certificate of an epoch in the keystore."""
        return await self.certificates.open(row.certificate, self.work)

    def predecessor(self, plan: CeremonyPlan) -> EpochCertificate | None:
        """Return the certificate that a checked plan for a new epoch follows, even if this custodian lacks its seeds.

        Return None for a first epoch, or if only the digest is known.
        """
        row = self.keystore.epoch_before(plan.key_id, plan.epoch)
        if row is not None and (held := self.certificates.open_now(row.certificate)).digest == plan.certificate:
            return held
        for entry in self.sources.views().latest.each(lambda view: view.entry(key_topic(plan.key_id))):
            if entry is not None and entry.digest == plan.certificate:
                return peek_certificate(entry.content)
        if row is not None or plan.is_first:
            return None
        signed_certificates = map(peek_certificate, self.keystore.confirmed(plan.key_id))
        return next(
            (certificate for certificate in signed_certificates if certificate.digest == plan.certificate), None
        )

    def span(self, key_id: str) -> EpochRange:
        """Return the range that covers the key's epochs in all views."""
        spans = [span for span in self.sources.views().each(lambda view: view.value(key_topic(key_id))) if span.last]
        return (
            EpochRange(min(span.first for span in spans), max(span.last for span in spans)) if spans else EpochRange()
        )

    def imported(self, key_id: str) -> int:
        """Return the number of the epoch that the ledger has imported as the key's newest, or 0."""
        views = self.sources.views()
        # Replaced keys could import any number in a fork. It would retire every later epoch of the key.
        if views.newest.committed(key_topic(key_id)) is not None:
            return 0
        imports = views.each(lambda view: view.value(old_key(key_id)))
        # Without a digest, the number can be the invention of one custodian.
        return max((imported.epoch for imported in imports if imported.certificate), default=0)

    def newest_number(self, key_id: str) -> int:
        """Return the key's highest epoch number.

        All earlier epochs are retired, even if this custodian lacks that epoch.
        """
        return max(self.span(key_id).last, self.imported(key_id))

    def endings(self, ceremony_id: str) -> list[CeremonyEnding]:
        return self.sources.views().each(lambda view: view.value(ceremony_topic(ceremony_id)))

    def is_completed(self, ceremony_id: str) -> bool:
        """Return whether any view has the outcome of a ceremony with this id."""
        return CeremonyEnding.COMPLETED in self.endings(ceremony_id)

    def require_not_erased(self, key_id: str, epoch: int) -> None:
        """Raises ``KEY_STATE`` if any view contains the epoch's erasure."""
        self.sources.views().require(lambda view: require_not_erased(view, key_id, epoch))

    def require_newest_roster(self) -> None:
        """Raises ``ROSTER`` if the ledger has replaced the installed roster."""
        self.sources.roster_views().require(lambda view: rosters.require_installed(view, self.roster))

    def last_committed(self, key_id: str) -> int:
        """Return the number of the key's last committed epoch, or 0."""
        topic = key_topic(key_id)
        return topic.read(self.sources.views().newest.committed(topic)).last

    def is_replaced(self, row: EpochRow) -> bool:
        """Return whether a committed epoch has taken the place of this retired one."""
        return self.last_committed(row.key_id) > row.epoch

    def is_imported(self, certificate: EpochCertificate) -> bool:
        """Return whether a committed import contains this certificate from before the upgrade."""
        topic = old_epoch(f"{certificate.plan.key_id}/{certificate.plan.epoch}")
        return topic.read(self.sources.views().newest.committed(topic)).certificate == certificate.digest

    def has_committed_keys(self, name: str) -> bool:
        """Return whether the committed roster has this custodian with its present keys."""
        present = self.roster.custodian(name)
        committed = self.sources.views().newest.committed(ROSTER)
        custodians = peek_roster(committed.content).custodians if committed else ()
        return any(custodian.id == name and present.has_keys_of(custodian) for custodian in custodians)

    def require_committed(self, certificate: EpochCertificate) -> None:
        """Raise ``LEDGER_UNWITNESSED`` unless the certificate is a valid change in the committed part of the ledger."""
        index = self.sources.log.index_of(certificate.digest)
        # The certificate could be rejected, or known only to some custodians.
        if index is None:
            raise _not_committed(certificate, "not a valid change here")
        # The certificate could be in a fork of the ledger that the others never see.
        if index >= self.sources.log.committed_size:
            raise _not_committed(certificate, "not committed yet")


def _not_committed(certificate: EpochCertificate, actual: str) -> UnavailableError:
    return UnavailableError(
        Reason.LEDGER_UNWITNESSED,
        f"the ledger has not committed epoch {certificate.plan.epoch} of key {certificate.plan.key_id}",
        expected="its certificate in a committed checkpoint",
        actual=actual,
        next_step="Bring the missing custodians or witnesses back. The ceremony then continues by itself.",
    )
