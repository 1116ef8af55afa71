"""Answers an owner's request from a backup. Only a command does this: no listener offers it."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

from keyquorum_core.backup.file import TOKEN, BackupReader, BackupStatement
from keyquorum_core.backup.records import unpack_seeds
from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.ceremony.make import EpochCertificate
from keyquorum_core.crypto.hpke import RecipientKey, suite_of
from keyquorum_core.crypto.suite_choice import covers
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, StateError
from keyquorum_core.recovery.answer import EpochSeeds, RecoveryShare, write_answer
from keyquorum_core.recovery.items import Item, SealedKey
from keyquorum_core.recovery.request import RecoveryRequest
from keyquorum_custodian.operator.backup_files import opened, verify
from keyquorum_custodian.operator.backup_owners import BackupOwners, backup_owners

_Place = tuple[str, int]


@dataclass(frozen=True, slots=True)
class Draft:
    """An answer that waits for the admin. ``shares`` has a share, or why it is refused, for each item."""

    request: RecoveryRequest
    statement: BackupStatement
    knows_owner: bool
    has_changes: bool
    shares: tuple[RecoveryShare | str, ...] = field(repr=False)

    def given(self) -> Counter[tuple[str, int, str]]:
        """The number of shares by key, epoch and kind of item."""
        pairs = zip(self.request.items, self.shares, strict=True)
        return Counter(
            (item.key_id, item.epoch, item.NAME) for item, share in pairs if isinstance(share, RecoveryShare)
        )

    def refused(self) -> Counter[str]:
        """The number of refused items by reason."""
        return Counter(share for share in self.shares if isinstance(share, str))

    def seal(self, heard_digest: str) -> bytes:
        """The answer's file. Raises ``DIGEST`` unless the owner has read this request's digest to the admin."""
        self.request.cover.require_spoken(heard_digest)
        backup = self.statement
        return write_answer(
            self.request.cover,
            self.shares,
            cluster=backup.cluster,
            custodian=backup.custodian,
            backed_up_at=backup.created_at,
        )


def draft_answer(backup: Path, recipient: RecipientKey, request: RecoveryRequest) -> Draft:
    """Raises the errors of :func:`verify` and :meth:`BackupOwners.admit`, and those of an item if all are refused."""
    checked = verify(backup, recipient, None)
    statement = checked.statement
    with backup_owners(checked.roster, statement.custodian) as owners:
        epochs = _Epochs(statement, {(item.key_id, item.epoch) for item in request.items})
        epochs.read(backup, recipient, owners)
        knows_owner = owners.admit(request.cover)
        shares: list[RecoveryShare | str] = []
        errors = []
        for item in request.items:
            try:
                certificate, seeds = epochs.of(item)
                owners.require(request.cover, item, certificate, statement.custodian)
                _require_strong_enough(request.cover.owner_hpke, certificate)
                shares.append(seeds.share(item, request.cover.owner))
            except (RefusedError, StateError) as error:
                errors.append(error)
                shares.append(_refusal(error))
        if errors and len(errors) == len(shares):
            raise _nothing_answered(errors[0])
        return Draft(request, statement, knows_owner, owners.has_changes, tuple(shares))


class _Epochs:
    """The epochs in a backup that a request needs. Their seeds are only in memory."""

    def __init__(self, statement: BackupStatement, wanted: set[_Place]) -> None:
        self._statement = statement
        self._listed = {(epoch.key_id, epoch.epoch): epoch for epoch in statement.epochs}
        self._wanted = wanted
        self._held: dict[_Place, tuple[EpochCertificate, EpochSeeds]] = {}

    def read(self, backup: Path, recipient: RecipientKey, owners: BackupOwners) -> None:
        """Reads the backup again, and gives ``owners`` its records."""
        certificates: dict[_Place, EpochCertificate] = {}
        seeds: dict[_Place, dict[int, bytes]] = {place: {} for place in self._wanted}
        with opened(backup) as source:
            reader = BackupReader(source)
            for record in reader.records(recipient):
                owners.take(record)
                if record.kind not in ("epoch", "seeds"):
                    continue
                place = record.text("key_id"), record.number("epoch")
                if place in self._wanted and record.kind == "epoch":
                    certificates[place] = peek_certificate(record.data)
                elif place in self._wanted:
                    seeds[place] |= unpack_seeds(record.data)
        if reader.statement != self._statement:
            raise RefusedError(Reason.DIGEST, f"{backup} was exchanged while it was read")
        for place, certificate in certificates.items():
            self._held[place] = certificate, EpochSeeds(seeds[place], certificate.plan.quorum, certificate.plan.suite)

    def of(self, item: Item) -> tuple[EpochCertificate, EpochSeeds]:
        """Raises ``UNKNOWN_KEY`` for another cluster's item, and ``EPOCH`` or ``KEY_STATE`` without its seeds."""
        if isinstance(item, SealedKey) and (cluster := item.header.description.cluster) != self._statement.cluster:
            raise RefusedError(Reason.UNKNOWN_KEY, f"this is sealed to the cluster {cluster}")
        place = item.key_id, item.epoch
        name = f"key {item.key_id} epoch {item.epoch}"
        listed = self._listed.get(place)
        if listed is None:
            raise RefusedError(Reason.EPOCH, f"the backup does not have {name}", next_step="Try a later backup.")
        if listed.state == "destroyed":
            raise StateError(Reason.KEY_STATE, f"{name} was destroyed")
        if listed.held == TOKEN:
            raise StateError(Reason.KEY_STATE, f"the seeds of {name} are in a hardware module, and in no backup")
        return self._held[place]


def _require_strong_enough(one_time_key: bytes, certificate: EpochCertificate) -> None:
    plan = certificate.plan
    # Whoever breaks the weaker suite would get the data's key from the recorded answers.
    if not covers(suite_of(one_time_key), plan.suite):
        raise RefusedError(
            Reason.RECIPIENT,
            f"the request's key has a weaker suite than key {plan.key_id}, which has {plan.suite}",
            next_step="The owner must ask again with release 0.6 or later, and with the key file for that suite.",
        )


def _refusal(error: KeyquorumError) -> str:
    """The text that the owner gets in place of a share."""
    if error.reason is Reason.DELEGATION:
        # The owner may have added that member after the backup was made.
        error.next_step = f"An owner who knows the signer can ask again with --trust-signer {error.actual}"
        return f"{error.reason}: {error.message}. {error.next_step}"
    return f"{error.reason}: {error.message}"


def _nothing_answered(first: KeyquorumError) -> KeyquorumError:
    first.message = f"no item can be answered; the first: {first.message}"
    return first
