"""Writes a backup of this custodian. The data is read in pieces, so that releases continue during the backup.

Data that can change is read when the snapshot is taken. Seeds, releases and the ledger are read afterwards, in pieces,
because they are only added, or erased as a whole. What is newer than the snapshot is left out.

Seeds leave the keystore only to be encrypted with the backup's own key. To open a backup, its recipient's key is
enough: it needs no passphrase, token or officer of this custodian.

A backup does not contain the custodian's own identity, HPKE, witness and TLS keys. A restored custodian gets new keys
and a new roster entry, so that two machines can never answer as the same custodian. Appraisals and requests to the
operator are also left out, because they can be made again.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from keyquorum_core.backup.file import KEYSTORE, TOKEN, BackedEpoch, BackupStatement, BackupWriter, fingerprint
from keyquorum_core.backup.records import SEEDS_EACH, BackupBodyRecord, join, pack_seeds
from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.ceremony.plan import CeremonyPlan
from keyquorum_core.ceremony.rebuild import MAX_GIFT
from keyquorum_core.ceremony.states import CeremonyState
from keyquorum_core.crypto.hpke import suite_of
from keyquorum_core.crypto.suite_choice import covering, covers
from keyquorum_core.encoding.streams import ByteSink
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, StateError
from keyquorum_core.ledger.log_keys import log_name
from keyquorum_core.operators.roster import Roster, peek_roster
from keyquorum_custodian.backup.history import History
from keyquorum_custodian.backup.records import record_backup
from keyquorum_custodian.config import CONFIG_NAME, REQUESTS, CustodianConfig
from keyquorum_custodian.decide.records import DESTROYED, EpochRow
from keyquorum_custodian.keystore.database import blob, number
from keyquorum_custodian.keystore.fencing_term import FENCING_TERM, term_record
from keyquorum_custodian.keystore.records import plain
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.ledger.changes import LedgerChanges
from keyquorum_custodian.ledger.store import LedgerStore
from keyquorum_custodian.trust.bulletins import bases_name
from keyquorum_runtime.disk.files import read_bytes

CONFIGURATION: Final = "configuration"
OPERATORS: Final = "operators"
POLICY_SIGNERS: Final = "policy-signers"
COLLATERAL: Final = "collateral"
OWNER: Final = "owner/"
BASES: Final = "bases/"
REQUEST: Final = "request/"
"""Names of files in a backup. After a prefix comes the file's own name."""

NOT_BACKED_UP: Final = frozenset({
    "secrets", "ceremony_keys", "parts", "ceremony_steps", "approvals", "appraisals", "signed_epochs", "backups",
    "ledger_vouchers", "closed_epochs", "operator_recoveries", "data_notices", "verified_epochs", "revoked_grants",
    "ledger_reading", "grant_runs", "change_topics", "accepted_logs", "kept_changes",
})  # fmt: skip
"""Tables that are deliberately not in backups. The contents of ``signed_epochs`` follow from the records of ceremonies
and epochs. A restored custodian reads the ledger again. After the upgrade, it gets back
only those ``data_notices`` that the ledger has."""

_RELEASES: Final = 256  # releases to read at a time
_MAX_FILE: Final = 16 << 20


class Snapshot:
    """The contents of a keystore and its folder at one moment. Used from the keystore's thread.

    ``only`` limits the snapshot to this epoch and the rosters that are needed to verify it. Raises ``NOT_FOUND`` for a
    custodian that never had a roster, because it has nothing to back up. Raises ``STATE`` if its last roster does not
    name its keys.
    """

    def __init__(
        self, keystore: Keystore, config: CustodianConfig, now: int, only: tuple[str, int] | None = None
    ) -> None:
        newest = keystore.newest_roster()
        if newest is None:
            raise StateError(
                Reason.NOT_FOUND,
                "this custodian never had a roster, so there is nothing to back up",
                next_step="Enrol this custodian and start it first.",
            )
        self._keystore = keystore
        self._config = config
        self.now = now
        self.roster = Roster.parse(newest[2])
        # No reader would accept the signature on such a backup.
        if keystore.identity().public != self.roster.custodian(config.id).identity:
            raise StateError(
                Reason.STATE,
                "this custodian's keys are not in its last roster, so this backup could not be restored",
                next_step="Keep the earlier backup. Start the custodian with its new roster, and back it up then.",
            )
        whole = only is None
        self._small = tuple(_small_records(keystore, config, self.roster) if whole else _rosters(keystore))
        self._epochs = [each for each in _epoch_rows(keystore) if whole or only == (each[0].key_id, each[0].epoch)]
        self._counts = {
            str(ceremony): number(count)
            for ceremony, count in keystore.select("SELECT ceremony_id, count(*) FROM seeds GROUP BY ceremony_id")
        }
        self._after = tuple(_records_after_epochs(keystore)) if whole else ()
        last = number(keystore.select("SELECT coalesce(max(number), 0) FROM releases")[0][0])
        self._last_release = last if whole else 0
        self.highest_time = max(keystore.highest_time(), 0)
        log = log_name(self.roster.log_key)
        sizes = {each.text("log"): each.number("size") for each in self._small if each.kind == "checkpoint"}
        self.ledger_size = sizes.get(log, 0)
        self.history: History | None = None
        if whole and self.roster.cluster_id:  # before the migration, the ledger has no changes
            self.history = History(LedgerChanges(keystore, log, self.roster), config.directory, self.ledger_size)
        self.backed: list[BackedEpoch] = []
        """The epochs that :meth:`records` has returned so far."""

    @property
    def seeds_of(self) -> list[tuple[str, int]]:
        """The (key, epoch) pairs whose seeds :meth:`records` has returned so far."""
        return [(each.key_id, each.epoch) for each in self.backed if each.seeds]

    def records(self, recipients: Sequence[bytes]) -> Iterator[BackupBodyRecord]:
        """All records, in the order of the format. Raises ``STATE`` if an epoch is destroyed during the backup, and
        ``RECIPIENT`` before the first seed whose epoch has a stronger suite than one of ``recipients``."""
        yield from self._small
        for row, activated_at, ended_at in self._epochs:
            held = _held(self._keystore)
            expected = self._counts.get(row.ceremony_id, 0) if row.state != DESTROYED and held == KEYSTORE else 0
            certificate = peek_certificate(row.certificate)
            if expected:
                self._require_strong_enough(recipients, certificate.plan)
            given = 0
            for record in epoch_records(self._keystore, row, activated_at=activated_at, ended_at=ended_at):
                given += len(record.data) // 36 if record.kind == "seeds" else 0
                yield record
            if given != expected:
                raise StateError(
                    Reason.STATE,
                    f"epoch {row.epoch} of key {row.key_id} changed during the backup",
                    expected=f"{expected} seeds",
                    actual=f"{given} seeds",
                    next_step="Start the backup again.",
                )
            self.backed.append(BackedEpoch(row.key_id, row.epoch, row.state, certificate.digest, given, held))
        yield from self._after
        yield from self._releases()
        if self.history is not None:
            yield from self.history.records()

    def _require_strong_enough(self, recipients: Sequence[bytes], plan: CeremonyPlan) -> None:
        for recipient in recipients:
            # Whoever breaks the weaker suite would get the key from the backups of a quorum.
            if not covers(suite_of(recipient), plan.suite):
                kept = (row for row, _, _ in self._epochs if row.state != DESTROYED)
                suites = {peek_certificate(row.certificate).plan.suite for row in kept}
                raise RefusedError(
                    Reason.RECIPIENT,
                    f"the backup's recipient {fingerprint(recipient)[:16]} has a weaker suite than key {plan.key_id}",
                    expected=f"{plan.suite}, or a stronger suite",
                    actual=suite_of(recipient),
                    next_step="No backup was made. Make a recipient for all keys of this custodian:"
                    f" keyquorum-custodian backup keygen FILE --suite {covering(suites)}",
                )

    def _releases(self) -> Iterator[BackupBodyRecord]:
        after = 0
        columns = (
            "leaf_hash", "leaf", "owner", "released_at", "window", "development", "policy_sha256", "policy_version",
            "decision_sha256",
        )  # fmt: skip
        while True:
            rows = self._keystore.select(
                f"SELECT number, {', '.join(columns)} FROM releases WHERE number > ? AND number <= ?"  # noqa: S608
                " ORDER BY number LIMIT ?",
                after,
                self._last_release,
                _RELEASES,
            )
            if not rows:
                return
            for row in rows:
                found = dict(zip(columns, row[1:], strict=True))
                leaf, digest = blob(found.pop("leaf")), blob(found.pop("leaf_hash")).hex()
                yield BackupBodyRecord("release", {**found, "leaf_hash": digest}, leaf)  # type: ignore[dict-item]
            after = number(rows[-1][0])

    def statement(self, writer: BackupWriter, sequence: int) -> BackupStatement:
        """The statement about the backup, for the custodian to sign. Call this after the last record was written."""
        digest, size = writer.close_body()
        opening = writer.opening
        return BackupStatement(
            backup_id=opening.backup_id,
            cluster=opening.cluster,
            custodian=opening.custodian,
            jurisdiction=self._config.jurisdiction,
            created_at=self.now,
            highest_time=self.highest_time,
            sequence=sequence,
            roster_version=self.roster.version,
            roster_digest=self.roster.digest,
            ledger_size=self.ledger_size,
            epochs=tuple(sorted(self.backed, key=lambda each: (each.key_id, each.epoch))),
            opening_sha256=writer.opening_sha256,
            body_sha256=digest,
            body_bytes=size,
        )


def write_backup(
    sink: ByteSink, keystore: Keystore, config: CustodianConfig, recipients: Sequence[bytes], now: int
) -> BackupStatement:
    """Write a complete backup of a stopped custodian. Raises the errors of :class:`Snapshot`, and ``STORAGE``."""
    return _write(sink, keystore, config, recipients, Snapshot(keystore, config, now))


def write_epoch(
    sink: ByteSink, keystore: Keystore, config: CustodianConfig, recipient: bytes, now: int, where: tuple[str, int]
) -> BackupStatement:
    """Write one epoch in the format of a backup, for a drill that restores it. It must stay in memory, and is not
    recorded as a backup. Raises the errors of :class:`Snapshot`."""
    return _write(sink, keystore, config, [recipient], Snapshot(keystore, config, now, only=where), sequence=1)


def _write(
    sink: ByteSink,
    keystore: Keystore,
    config: CustodianConfig,
    recipients: Sequence[bytes],
    snapshot: Snapshot,
    sequence: int = 0,
) -> BackupStatement:
    writer = BackupWriter(sink, recipients, cluster=config.cluster, custodian=config.id)
    # A drill's epoch never leaves this process, so the suite of the custodian's own key does not matter.
    for record in snapshot.records(() if sequence else recipients):
        writer.add(record)
    if not sequence:
        sequence = record_backup(keystore, writer.opening.backup_id, snapshot.seeds_of, snapshot.now)
    statement = snapshot.statement(writer, sequence)
    writer.finish(statement, keystore.identity())
    return statement


def epoch_records(
    keystore: Keystore, row: EpochRow, *, activated_at: int = 0, ended_at: int = 0
) -> Iterator[BackupBodyRecord]:
    """The records of one epoch: its certificate, and its seeds in pieces. There are no seeds if the epoch is destroyed
    or a token holds them."""
    yield BackupBodyRecord(
        "epoch",
        {
            "activated_at": activated_at,
            "ceremony_id": row.ceremony_id,
            "ended_at": ended_at,
            "epoch": row.epoch,
            "held": _held(keystore),
            "key_id": row.key_id,
            "retired_at": row.retired_at or 0,
            "state": row.state,
        },
        row.certificate,
    )
    if row.state == DESTROYED or _held(keystore) == TOKEN:
        return
    for piece in keystore.seeds_in_pieces(row):
        for some in _in_runs(plain(piece), SEEDS_EACH):
            yield BackupBodyRecord("seeds", {"epoch": row.epoch, "key_id": row.key_id}, pack_seeds(some))


def _held(keystore: Keystore) -> str:
    """Where the custodian stores its seeds. A backup cannot contain seeds from a token."""
    return KEYSTORE if keystore.token_seeds is None else TOKEN


def _in_runs(seeds: dict[int, bytes], size: int) -> Iterator[dict[int, bytes]]:
    indices = sorted(seeds)
    for start in range(0, len(indices), size):
        yield {index: seeds[index] for index in indices[start : start + size]}


# -- the small tables --------------------------------------------------------------------------------------------------


def _rosters(keystore: Keystore) -> Iterator[BackupBodyRecord]:
    for digest, version, payload in keystore.select("SELECT digest, version, payload FROM rosters ORDER BY version"):
        yield BackupBodyRecord("roster", {"digest": str(digest), "version": number(version)}, blob(payload))


def _small_records(keystore: Keystore, config: CustodianConfig, roster: Roster) -> Iterator[BackupBodyRecord]:
    yield from _rosters(keystore)
    yield from _roster_files(keystore, config)
    yield from _files(config)
    yield from _bases(keystore)
    if term := term_record(keystore):
        yield BackupBodyRecord("file", {"name": FENCING_TERM}, term)
    # A restored custodian takes each log in its backup as accepted. A refused one would hide what it has left out.
    for log, size, root, note, accepted_at in keystore.select(
        "SELECT log, size, root, note, accepted_at FROM ledgers"
        " WHERE log NOT IN (SELECT log FROM accepted_logs WHERE accepted = 0) ORDER BY log"
    ):
        members: dict[str, str | int] = {
            "accepted_at": number(accepted_at),
            "log": str(log),
            "root": blob(root).hex(),
            "size": number(size),
        }
        yield BackupBodyRecord("checkpoint", members, blob(note))
    for alarm in LedgerStore(keystore).alarms():
        yield BackupBodyRecord(
            "alarm",
            {
                "cleared_at": alarm.cleared_at or 0,
                "evidence": alarm.evidence.hex(),
                "kind": alarm.kind,
                "raised_at": alarm.raised_at,
                "why": alarm.why or "",
            },
            join(alarm.known, alarm.shown),
        )
    for kind, version, digest, envelope, accepted_at in keystore.select(
        "SELECT kind, version, digest, envelope, accepted_at FROM bulletins ORDER BY kind"
    ):
        yield BackupBodyRecord(
            "bulletin",
            {
                "accepted_at": number(accepted_at),
                "digest": str(digest),
                "kind": str(kind),
                "version": number(version),
            },
            blob(envelope),
        )


def _roster_files(keystore: Keystore, config: CustodianConfig) -> Iterator[BackupBodyRecord]:
    found: dict[int, bytes] = {}
    # The folder can have the next roster already, and a restore needs the signatures on the one in use.
    if in_use := keystore.roster_envelope():
        found[peek_roster(in_use).version] = in_use
    paths = [config.path(config.roster)]
    with contextlib.suppress(OSError):
        paths += sorted(config.path(config.rosters).glob("*.json"))
    for path in paths:
        with contextlib.suppress(KeyquorumError):  # skip files that are not rosters
            envelope = read_bytes(path, "a roster", _MAX_FILE)
            found.setdefault(peek_roster(envelope).version, envelope)
    for version in sorted(found):
        yield BackupBodyRecord("roster-file", {"version": version}, found[version])


def _files(config: CustodianConfig) -> Iterator[BackupBodyRecord]:
    files = {
        CONFIGURATION: config.path(CONFIG_NAME),
        OPERATORS: config.path(config.operators),
        POLICY_SIGNERS: config.path(config.policy_signers),
    }
    with contextlib.suppress(OSError):
        files |= {f"{OWNER}{path.stem}": path for path in sorted(config.path(config.owners).glob("*.json"))}
    with contextlib.suppress(OSError):
        files |= {f"{REQUEST}{path.name}": path for path in sorted((config.directory / REQUESTS).glob("[!.]*"))}
    # The coordinator could withhold the vendors' revocations after a restore.
    if config.collateral.exists():
        files[COLLATERAL] = config.collateral
    for name, path in files.items():
        yield BackupBodyRecord("file", {"name": name}, read_bytes(path, f"the custodian's {name}", _MAX_FILE))


def _bases(keystore: Keystore) -> Iterator[BackupBodyRecord]:
    """What the admin's documents were made from. That they override the ledger is left out, because the admin may
    install a stricter one after the backup."""
    for (kind,) in keystore.select("SELECT kind FROM bulletins ORDER BY kind"):
        for (digests,) in keystore.select("SELECT value FROM meta WHERE name = ?", bases_name(str(kind))):
            yield BackupBodyRecord("file", {"name": f"{BASES}{kind}"}, blob(digests))


def _epoch_rows(keystore: Keystore) -> list[tuple[EpochRow, int, int]]:
    times = {
        (str(key_id), number(epoch)): (number(activated_at), number(ended_at))
        for key_id, epoch, activated_at, ended_at in keystore.select(
            "SELECT key_id, epoch, activated_at, coalesce(ended_at, 0) FROM epochs"
        )
    }
    return [(row, *times[row.key_id, row.epoch]) for row in keystore.epochs()]


def _records_after_epochs(keystore: Keystore) -> Iterator[BackupBodyRecord]:
    times = keystore.select("SELECT ceremony_id, updated_at FROM ceremonies")
    updated = {str(ceremony): number(at) for ceremony, at in times}
    for row in keystore.ceremonies():
        yield BackupBodyRecord(
            "ceremony",
            {
                "cancelled_from": _state(row.cancelled_from),
                "cause": row.cause,
                "ceremony_id": row.ceremony_id,
                "epoch": row.epoch,
                "key_id": row.key_id,
                "kind": str(row.kind),
                "signers": " ".join(row.signers),
                "state": _state(row.state),
                "updated_at": updated[row.ceremony_id],
            },
            row.plan,
        )
    found_at = {
        (str(ceremony), str(name)): number(at)
        for ceremony, name, at in keystore.select("SELECT ceremony_id, custodian, found_at FROM accusations")
    }
    for each in keystore.accusations():
        about: dict[str, str | int] = {
            "ceremony_id": each.ceremony_id,
            "custodian": each.custodian,
            "found_at": found_at[each.ceremony_id, each.custodian],
            "what": each.what,
        }
        # With a gift that fits into no record, one custodian could make every later backup fail.
        gift = each.sealed if len(each.sealed) <= MAX_GIFT else b""
        yield BackupBodyRecord("accusation", about, join(each.statement, gift))
    yield from _leases(keystore)
    yield from _quarantine(keystore)
    for ak, sealed in keystore.select("SELECT ak, sealed FROM tpm_states ORDER BY ak"):
        yield BackupBodyRecord("tpm", {"ak": str(ak)}, keystore.unseal_row(sealed, "tpm_states", str(ak)))


def _state(state: CeremonyState | None) -> str:
    """The name of a state in a backup. The format has no *shared*; *proposed* is equivalent, because a restore cancels
    both."""
    return str(CeremonyState.PROPOSED if state is CeremonyState.SHARED else state or "")


def _leases(keystore: Keystore) -> Iterator[BackupBodyRecord]:
    columns = ("job_id", "recipient_sha256", "key_id", "epoch", "granted_at", "until", "renewals", "revoked")
    rows = keystore.select(f"SELECT sealed, {', '.join(columns)} FROM leases ORDER BY granted_at, job_id")  # noqa: S608
    for sealed, *row in rows:
        members = dict(zip(columns, row, strict=True))
        name = str(members["job_id"]), str(members["recipient_sha256"])
        yield BackupBodyRecord("lease", members, keystore.unseal_row(sealed, "leases", *name))  # type: ignore[arg-type]


def _quarantine(keystore: Keystore) -> Iterator[BackupBodyRecord]:
    columns = ("reason", "message", "job_id", "evidence_sha256", "raised_at", "lifted_at", "why")
    kept: Iterable[tuple[object, ...]] = keystore.select(
        f"SELECT subjects, {', '.join(columns)} FROM quarantine ORDER BY number"  # noqa: S608
    )
    for subjects, *row in kept:
        members = dict(zip(columns, row, strict=True))
        members |= {"lifted_at": members["lifted_at"] or 0, "why": members["why"] or ""}
        yield BackupBodyRecord("quarantine", members, str(subjects).encode())  # type: ignore[arg-type]
    for sha256, document in keystore.select("SELECT sha256, document FROM quarantine_evidence ORDER BY sha256"):
        yield BackupBodyRecord("evidence", {"sha256": str(sha256)}, blob(document))
