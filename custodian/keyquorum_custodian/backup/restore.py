"""Creates a new custodian's folder from a backup, for `keyquorum-custodian restore`.

The identity, HPKE key, witness key and TLS certificates are new, as with ``init``. The operators replace the old
custodian's entry in the roster by the new card. Clients and custodians with the new roster then refuse answers of the
old machine.

Unfinished ceremonies are cancelled, because only the old identity could continue them. The transaction that fills the
keystore also marks it as restored. The custodian therefore stays inactive until it knows what changed since the backup
(:mod:`keyquorum_custodian.backup.rejoin`).

The backup is read once, and its records are checked and written in the same pass. The transaction commits only after
all records and the custodian's signature were checked. A crash leaves an unfinished folder, which the next attempt
removes.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping
from itertools import chain
from pathlib import Path
from typing import Final

from keyquorum_core.backup.checks import BackupCheck, CheckedBackup
from keyquorum_core.backup.file import TOKEN, BackupReader
from keyquorum_core.backup.records import BackupBodyRecord, split, unpack_seeds
from keyquorum_core.ceremony.states import FINAL, MAKING, CeremonyState
from keyquorum_core.crypto import keywrap
from keyquorum_core.crypto.hpke import RecipientKey, Suite
from keyquorum_core.encoding.streams import ByteSource
from keyquorum_core.encoding.transcript import H
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.joining.documents import MEMBERS
from keyquorum_core.operators.enrolment import EnrolmentCard
from keyquorum_core.times import moment
from keyquorum_custodian import enrolment
from keyquorum_custodian.backup.create import (
    BASES,
    COLLATERAL,
    CONFIGURATION,
    OPERATORS,
    OWNER,
    POLICY_SIGNERS,
    REQUEST,
)
from keyquorum_custodian.backup.history import restore_history
from keyquorum_custodian.backup.records import BackupRecord, keep_sequence, list_backup
from keyquorum_custodian.config import REQUESTS, CustodianConfig, parse_config
from keyquorum_custodian.decide.documents import Operators
from keyquorum_custodian.decide.records import DESTROYED
from keyquorum_custodian.keystore.database import blob
from keyquorum_custodian.keystore.fencing_term import FENCING_TERM
from keyquorum_custodian.keystore.records import Accusation
from keyquorum_custodian.keystore.restore_state import RESTORE, RestoreRecord, write_restore_record
from keyquorum_custodian.keystore.sealing.schemes import Wrapping
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.trust.approvals import AdminApprovals
from keyquorum_custodian.trust.bulletins import bases_name
from keyquorum_custodian.trust.holders import RequestIdentities
from keyquorum_runtime.disk import atomic

_PLACES: Final = ("roster", "operators", "owners", "bulletins", "rosters")
_HEAD: Final = ("roster", "roster-file", "file")
_SIGNED: Final = frozenset({CeremonyState.CONFIRMED, CeremonyState.ACTIVE})
"""States in which a custodian has signed an epoch's certificate."""
_CANCELLED: Final = "this custodian was restored from a backup and has a new identity"


@dataclasses.dataclass(frozen=True, slots=True)
class RestoredCustodian:
    """The result of a restore.

    ``card`` is for the operators to put into the roster. ``checked`` describes the backup. ``request_id`` names the
    approval that the restored custodian needs. ``moved`` has the old value of each path in the configuration that the
    restore has changed.
    """

    config: CustodianConfig
    card: EnrolmentCard
    checked: CheckedBackup
    request_id: str
    moved: Mapping[str, str]


def restore(
    source: ByteSource,
    recipient: RecipientKey,
    directory: Path,
    sealing: str | Wrapping,
    operators: Operators,
    operators_file: bytes,
    *,
    now: int,
    changes: Mapping[str, str] | None = None,
    address: str = "",
    suite: str = Suite.MLKEM768_X25519,
    opslimit: int = keywrap.DEFAULT_OPSLIMIT,
    memlimit: int = keywrap.DEFAULT_MEMLIMIT,
    keystore: type[Keystore] = Keystore,
) -> RestoredCustodian:
    """Create the custodian's folder ``directory`` from a backup.

    - ``sealing``: a passphrase, or another scheme that is ready to seal.
    - ``operators``: the operators that this custodian's admin trusts now. ``operators_file`` is their file.
    - ``changes``: members of the configuration that replace those in the backup.

    Raises the errors of :class:`BackupReader`, :class:`BackupCheck` and :func:`enrolment.initialise`. After an error,
    nothing is left on the disk.
    """
    reader = BackupReader(source)
    check = BackupCheck(reader.opening.cluster, reader.opening.custodian)
    records = _checked(reader.records(recipient), check)
    head, files, first = _head(records)
    config = _config(files, directory, reader, changes or {})
    done: list[CheckedBackup] = []

    def furnish(folder: Path, store: Keystore) -> None:
        _write_files(folder, config, files, head, operators_file)
        with store.transaction():
            for record in chain(head, first, records):
                _insert(store, record, now)
                restore_history(store, folder, record)
            for name, data in files.items():
                if name.startswith(BASES):
                    store.put_meta(bases_name(name.removeprefix(BASES)), data)
                elif name == FENCING_TERM:
                    store.put_meta(name, data)
            checked = check.finish(reader, operators.identities, operators.threshold)
            _finish(store, checked, now)
        _write_bulletins(folder / config.bulletins, store)
        if not (folder / config.bulletins / f"{MEMBERS}.json").exists():
            for file in (folder / config.owners).glob("*.json"):
                RequestIdentities(folder).note_restored(file.stem)
        done.append(checked)

    card = enrolment.initialise(
        config,
        sealing,
        now=now,
        address=address,
        suite=suite,
        opslimit=opslimit,
        memlimit=memlimit,
        keystore=keystore,
        furnish=furnish,
    )
    old = parse_config(files[CONFIGURATION], directory)
    paths = {name: getattr(old, name) for name in (*_PLACES, "policy_signers")}
    moved = {name: path for name, path in paths.items() if path != getattr(config, name)}
    return RestoredCustodian(config, card, done[0], _request_id(done[0]), moved)


def _checked(records: Iterator[BackupBodyRecord], check: BackupCheck) -> Iterator[BackupBodyRecord]:
    for record in records:
        check.take(record)
        yield record


def _head(
    records: Iterator[BackupBodyRecord],
) -> tuple[list[BackupBodyRecord], dict[str, bytes], list[BackupBodyRecord]]:
    """Read the records that are needed before the keystore can be created. Returns rosters, files, and the first other
    record."""
    head: list[BackupBodyRecord] = []
    files: dict[str, bytes] = {}
    for record in records:
        if record.kind not in _HEAD:
            return head, files, [record]
        if record.kind == "file":
            files[record.text("name")] = record.data
        else:
            head.append(record)
    return head, files, []


def _config(
    files: Mapping[str, bytes], directory: Path, reader: BackupReader, changes: Mapping[str, str]
) -> CustodianConfig:
    if CONFIGURATION not in files:
        raise MalformedError(Reason.MALFORMED, "the backup does not contain the custodian's configuration")
    found = parse_config(files[CONFIGURATION], directory)
    if (found.id, found.cluster) != (reader.opening.custodian, reader.opening.cluster):
        raise RefusedError(
            Reason.DIGEST, "the configuration in the backup belongs to another custodian", actual=found.id
        )
    usual = CustodianConfig(directory, found.id, found.jurisdiction, found.cluster, found.listen, "", "")
    # Files that were outside the old custodian's folder are now inside the new one.
    places = {name: getattr(found if _inside(getattr(found, name)) else usual, name) for name in _PLACES}
    if found.policy_signers == found.operators:
        places["policy_signers"] = places["operators"]
    # With another spelling, the operators sign the policies, but only the admin installs them.
    elif Path(found.policy_signers) == Path(found.operators):
        places["operators"] = Path(places["operators"]).name
        places["policy_signers"] = f"./{places['operators']}"
    # With the operators' file as its signers, this custodian would take their policies in place of its own.
    elif not _inside(found.policy_signers) or Path(found.policy_signers) in map(Path, places.values()):
        places["policy_signers"] = f"own-{places['operators']}"
    # A backup must not choose a library that this machine loads.
    return dataclasses.replace(found, **{**places, "pkcs11_module": "", **changes})


def _inside(name: str) -> bool:
    return Path(name).name == name.rstrip("/").removeprefix("./") and Path(name).name not in ("", "..")


def _write_files(
    folder: Path, config: CustodianConfig, files: Mapping[str, bytes], head: list[BackupBodyRecord], operators: bytes
) -> None:
    """Write the files of the old custodian's admin, but ``operators`` instead of the operators file in the
    backup."""
    atomic.write_staged(folder / config.operators, operators)
    if Path(config.policy_signers) != Path(config.operators) and POLICY_SIGNERS in files:
        atomic.write_staged(folder / config.policy_signers, files[POLICY_SIGNERS])
    for name, data in files.items():
        if name.startswith(OWNER):
            if not _inside(name.removeprefix(OWNER)):
                raise MalformedError(Reason.MALFORMED, "invalid file name in the backup", actual=ascii(name[:80]))
            atomic.write_staged(folder / config.owners / f"{name.removeprefix(OWNER)}.json", data)
        elif name.startswith(REQUEST) and _inside(name.removeprefix(REQUEST)):
            (folder / REQUESTS).mkdir(mode=0o700, exist_ok=True)
            atomic.write_staged(folder / REQUESTS / Path(name).name, data)
        elif name == COLLATERAL:  # the custodian verifies it at each start
            atomic.write_staged(folder / config.bulletins / config.collateral.name, data)
        elif (name.startswith(BASES) or name == FENCING_TERM) and data.isascii():
            continue  # it goes into the keystore
        elif name not in (CONFIGURATION, OPERATORS, POLICY_SIGNERS):
            raise MalformedError(Reason.MALFORMED, "unknown file in the backup", actual=ascii(name[:80]))
    (folder / config.rosters).mkdir(mode=0o700)
    for record in head:
        if record.kind == "roster-file":
            atomic.write_staged(folder / config.rosters / f"{record.number('version')}.json", record.data)


def _write_bulletins(folder: Path, store: Keystore) -> None:
    """Write the restored documents as files too, because operators renew them from these files."""
    for kind, envelope in store.select("SELECT kind, envelope FROM bulletins"):
        name = f"{kind}.json"
        if Path(name).name != name or not name.isprintable():
            raise MalformedError(Reason.MALFORMED, "invalid kind of document in the backup", actual=ascii(name[:80]))
        atomic.write_staged(folder / name, blob(envelope))


def _insert(store: Keystore, record: BackupBodyRecord, now: int) -> None:
    """Store a checked record. Call this inside the transaction."""
    text, number, data = record.text, record.number, record.data
    match record.kind:
        case "roster":
            store.change("INSERT INTO rosters VALUES (?, ?, ?)", text("digest"), number("version"), data)
        case "checkpoint":
            root = bytes.fromhex(text("root"))
            store.change(
                "INSERT INTO ledgers VALUES (?, ?, ?, ?, ?)",
                text("log"),
                number("size"),
                root,
                data,
                number("accepted_at"),
            )
        case "alarm":
            known, shown = split(data)
            store.change(
                "INSERT INTO ledger_alarms (kind, evidence, known, shown, raised_at, cleared_at, why)"
                " VALUES (?, ?, ?, ?, ?, ?, ?)",
                text("kind"),
                bytes.fromhex(text("evidence")),
                known,
                shown,
                number("raised_at"),
                number("cleared_at") or None,
                text("why") or None,
            )
        case "bulletin":
            values = (text("kind"), number("version"), text("digest"), data, number("accepted_at"))
            store.change("INSERT INTO bulletins VALUES (?, ?, ?, ?, ?)", *values)
        case "epoch":
            _insert_epoch(store, record)
        case "seeds":
            row = store.epoch(text("key_id"), number("epoch"))
            if row is None:
                raise MalformedError(Reason.MALFORMED, "the backup has seeds without their epoch")
            store.insert_seeds(row.ceremony_id, row.key_id, row.epoch, unpack_seeds(data))
        case "ceremony":
            _insert_ceremony(store, record, now)
        case "accusation":
            statement, sealed = split(data)
            accusation = Accusation(text("ceremony_id"), text("custodian"), text("what"), statement, sealed)
            store.save_accusation(accusation, number("found_at"))
        case "lease":
            _insert_lease(store, record)
        case "quarantine":
            _insert_quarantine(store, record)
        case "evidence":
            store.change("INSERT INTO quarantine_evidence VALUES (?, ?)", text("sha256"), data)
        case "tpm":
            store.change(
                "INSERT INTO tpm_states VALUES (?, ?)", text("ak"), store.seal_row(data, "tpm_states", text("ak"))
            )
        case "release":
            _insert_release(store, record)


def _insert_epoch(store: Keystore, record: BackupBodyRecord) -> None:
    store.take_epoch(record.text("key_id"), record.number("epoch"), record.text("ceremony_id"))
    state = record.text("state")
    if record.text("held") == TOKEN and state != DESTROYED:
        return  # a token holds its seeds, so they are not in the backup; a repair ceremony brings the epoch back
    store.change(
        "INSERT INTO epochs (key_id, epoch, ceremony_id, certificate, activated_at, state, retired_at, ended_at)"
        " VALUES (?, ?, ?, ?, ?, ?, ?, ?)",
        record.text("key_id"),
        record.number("epoch"),
        record.text("ceremony_id"),
        record.data,
        record.number("activated_at"),
        state,
        record.number("retired_at") or None,
        record.number("ended_at") or None,
    )


def _insert_ceremony(store: Keystore, record: BackupBodyRecord, now: int) -> None:
    state, cause, came_from = record.text("state"), record.text("cause"), record.text("cancelled_from")
    updated_at = record.number("updated_at")
    if state == CeremonyState.ERASED:  # the seeds are erased; only the old identity could sign the receipt
        state = CeremonyState.DESTROYED
    elif state not in FINAL and state != CeremonyState.CANCELLED:
        state, cause, came_from, updated_at = CeremonyState.CANCELLED, _CANCELLED, state, now
    store.change(
        "INSERT INTO ceremonies (ceremony_id, kind, key_id, epoch, state, cancelled_from, plan, signers, cause,"
        " updated_at) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)",
        record.text("ceremony_id"),
        record.text("kind"),
        record.text("key_id"),
        record.number("epoch"),
        str(state),
        came_from or None,
        record.data,
        record.text("signers"),
        cause,
        updated_at,
    )
    if record.text("kind") in MAKING and _SIGNED & {record.text("state"), record.text("cancelled_from")}:
        store.take_epoch(record.text("key_id"), record.number("epoch"), record.text("ceremony_id"))


def _insert_lease(store: Keystore, record: BackupBodyRecord) -> None:
    name = record.text("job_id"), record.text("recipient_sha256")
    store.change(
        "INSERT INTO leases (job_id, recipient_sha256, key_id, epoch, granted_at, until, renewals, revoked, sealed)"
        " VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)",
        *name,
        record.text("key_id"),
        record.number("epoch"),
        record.number("granted_at"),
        record.number("until"),
        record.number("renewals"),
        record.text("revoked"),
        store.seal_row(record.data, "leases", *name),
    )


def _insert_quarantine(store: Keystore, record: BackupBodyRecord) -> None:
    store.change(
        "INSERT INTO quarantine (subjects, reason, message, job_id, evidence_sha256, raised_at, lifted_at, why)"
        " VALUES (?, ?, ?, ?, ?, ?, ?, ?)",
        record.data.decode("utf-8", "replace"),
        record.text("reason"),
        record.text("message"),
        record.text("job_id"),
        record.text("evidence_sha256"),
        record.number("raised_at"),
        record.number("lifted_at") or None,
        record.text("why") or None,
    )


def _insert_release(store: Keystore, record: BackupBodyRecord) -> None:
    store.change(
        "INSERT INTO releases (leaf_hash, leaf, owner, released_at, window, development, policy_sha256, policy_version,"
        " decision_sha256) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)",
        bytes.fromhex(record.text("leaf_hash")),
        record.data,
        record.text("owner"),
        record.number("released_at"),
        record.number("window"),
        record.number("development"),
        record.text("policy_sha256"),
        record.number("policy_version"),
        record.text("decision_sha256"),
    )


def _finish(store: Keystore, checked: CheckedBackup, now: int) -> None:
    """Store the restore mark and the request to the operator. Call this inside the transaction."""
    statement = checked.statement
    keep_sequence(store, statement.sequence)
    # The file still exists, so it covers its epochs, and must be deleted when one of them is destroyed.
    with_seeds = tuple((epoch.key_id, epoch.epoch) for epoch in statement.epochs if epoch.seeds)
    list_backup(store, BackupRecord(statement.backup_id, statement.sequence, statement.created_at, with_seeds))
    time = max(statement.highest_time, statement.created_at)
    store.change("INSERT OR REPLACE INTO meta VALUES ('highest-time', ?)", time.to_bytes(8, "big"))
    request_id = _request_id(checked)
    write_restore_record(
        store, RestoreRecord(statement.backup_id, statement.digest, request_id, now, backed_up_at=statement.created_at)
    )
    approvals = AdminApprovals(store, (), lambda: now)
    approvals.ask(
        request_id, RESTORE, statement.digest, "the operator who restored the backup", _difference(checked, now)
    )


def _request_id(checked: CheckedBackup) -> str:
    return H("keyquorum/v1/restore", checked.statement.backup_id.encode()).hex()[:32]


def _difference(checked: CheckedBackup, now: int) -> list[str]:
    """The lines that describe the restore to the operator."""
    statement = checked.statement
    age = max(0, now - statement.created_at)
    held = [each for each in statement.epochs if each.state != DESTROYED]
    lines = [
        f"restore: custodian {statement.custodian} of {statement.cluster}, from backup {statement.backup_id}",
        f"backup made {moment(statement.created_at)}, {age // 86400} days and {age % 86400 // 3600} hours before the"
        " restore",
        f"backup number {statement.sequence} of this custodian",
        f"roster: version {statement.roster_version}, {statement.roster_digest}",
        f"ledger: {statement.ledger_size} entries; the custodian accepts later ones only with proof that they extend"
        " these",
        "- the custodian's old identity, HPKE key, witness key and TLS certificates: the roster in force has new ones",
    ]
    lines += [
        f"+ key {each.key_id} epoch {each.epoch}: {each.state}, "
        + ("no seeds in the backup, because a token holds them" if each.held == TOKEN else f"{each.seeds} seeds")
        + f", certificate {each.certificate}"
        for each in held
    ]
    lines.append("+ the other custodians give it the epochs that the backup lacks")
    lines.append("! approve only if the old machine is lost, or stopped permanently")
    lines.append("! anyone with the old machine, or with a copy of this backup and its key, has the same seeds:")
    lines.append("! ask the operators to rotate these keys afterwards")
    return lines
