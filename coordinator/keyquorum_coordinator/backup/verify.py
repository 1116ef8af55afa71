"""Rehearses a restore: proves that a backup and a copy of the store are usable.

Invariants:

- The backup is restored into a temporary folder, with databases of its own, whatever its configuration names.
- The store is only read, and no custodian is contacted.
"""

from __future__ import annotations

import hashlib
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import cached_property, partial
from pathlib import Path
from typing import Any, BinaryIO, Final

from obstore.exceptions import BaseError
from sqlalchemy import func, select
from sqlalchemy.orm import Session

from keyquorum_coordinator import migrations
from keyquorum_coordinator.backup.create import files_outside
from keyquorum_coordinator.backup.file import About
from keyquorum_coordinator.backup.restore import Places, RestoredCoordinator, restore_backup, unreadable_store
from keyquorum_coordinator.config import CoordinatorConfig, load_config, read_trust
from keyquorum_coordinator.data.job_outputs import stored_outputs
from keyquorum_coordinator.jobs.stored.states import UNFINISHED, JobState
from keyquorum_coordinator.jobs.stored.uploads import object_path
from keyquorum_coordinator.ledger.restoring.newest_file import pending_restore_id
from keyquorum_coordinator.ledger.setup import check_log_key, verify_log
from keyquorum_coordinator.ledger.signing_key import load_log_key
from keyquorum_coordinator.rebuilding.checks import check_signatures
from keyquorum_coordinator.rebuilding.omitted_tables import forget_omitted
from keyquorum_coordinator.storage.engine import make_engine, transaction, writing
from keyquorum_coordinator.storage.index import durable_objects
from keyquorum_coordinator.storage.index.durable_objects import Tables, Thing
from keyquorum_coordinator.storage.index.generations import restore_id_in
from keyquorum_coordinator.storage.index.tables import RecordRow
from keyquorum_coordinator.storage.objects import Objects, open_objects
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.datasets.software import (
    MAX_LIST_BYTES,
    block_path,
    digest_of,
    list_id,
    list_path,
    owner_folder,
    read_block_list,
)
from keyquorum_core.errors import KeyquorumError, Reason, StateError
from keyquorum_core.job.live_artifacts import CHECKPOINT_KINDS
from keyquorum_core.job.manifest import Manifest, peek_manifest
from keyquorum_core.job.ranks import CHECKPOINT_PARTS
from keyquorum_core.operators.roster import Roster
from keyquorum_runtime.blocks.layout import BlockLayout, split_digests
from keyquorum_runtime.blocks.records import MAX_RECORD, PREFIX, RecordName, StoreRecord

_WITH_OBJECTS: Final = (durable_objects.DATA_SET, durable_objects.JOB, durable_objects.SERVICE)


@dataclass(slots=True)
class VerifiedBackup:
    """``counts`` has the numbers of ``records``, ``data_sets`` and ``results`` that were checked."""

    about: About
    folder_at: int
    ledger_size: int
    counts: Counter[str] = field(default_factory=Counter)
    problems: list[str] = field(default_factory=list)
    """What a restore would lose."""
    not_covered: list[str] = field(default_factory=list)
    """What the rehearsal says nothing about."""


def verify_backup(source: BinaryIO, passphrase: str, store: str, *, now: int, reads_ciphertext: bool) -> VerifiedBackup:
    """``store`` is as for a restore. Without ``reads_ciphertext``, only the sizes of its objects are checked.

    Raises the errors that a restore or the following start would get."""
    with tempfile.TemporaryDirectory(prefix="keyquorum-verify-") as folder:
        restored = restore_backup(source, passphrase, Path(folder), Places(store, is_rehearsal=True), anyway=False)
        config = load_config(Path(folder))
        roster = read_trust(config, now).roster
        check_log_key(load_log_key(config.path(config.log_key)).keys, roster.log_key)
        checkpoint = verify_log(config, lambda done, total: None, may_be_old=True).checkpoint
        verified = VerifiedBackup(restored.about, restored.folder_at, checkpoint.size)
        # On the coordinator's machine, the checks above have read the live files, which would be lost with it.
        verified.problems += (
            f"{path} is outside the coordinator's folder, so the backup lacks it. Move it into the folder"
            for path in files_outside(config)
        )
        verified.not_covered += _not_covered(restored, reads_ciphertext)
        try:
            _StoreCheck(open_objects(config.store_place), roster, verified, reads_ciphertext).run(config)
        except (BaseError, OSError) as error:
            raise unreadable_store(error) from None
        return verified


def _not_covered(restored: RestoredCoordinator, reads_ciphertext: bool) -> Iterator[str]:
    yield "the custodians' seeds and the owners' keys, which have backups of their own"
    yield "whatever has happened since the store was copied"
    yield "quarantines, drills, ceremonies, collateral and attestation evidence since the backup"
    if not restored.is_complete:
        yield "earlier collateral and attestation evidence too, if release 0.5 has made this backup. Make a new one"
    yield "the inputs and logs of jobs and grant requests, checkpoints of unfinished jobs, and reserves of key slots"
    if not reads_ciphertext:
        yield "the content of data sets, results and checkpoints, of which --quick checks only the sizes"


class _StoreCheck:
    """Checks the newest state of each thing, which is either in a record of the store or in the backup."""

    def __init__(self, objects: Objects, roster: Roster, verified: VerifiedBackup, reads_ciphertext: bool) -> None:
        self._objects = objects
        self._roster = roster
        self._verified = verified
        self._reads_ciphertext = reads_ciphertext

    def run(self, config: CoordinatorConfig) -> None:
        engine = make_engine(config.database_url)
        try:
            migrations.upgrade(engine)
            transaction(writing(engine), partial(self._check_all, pending_restore_id(config.directory)))
        finally:
            engine.dispose()

    def _check_all(self, restore_id: str, session: Session) -> None:
        restore_id_in(restore_id, session)
        omitted = dict.fromkeys(forget_omitted(session))  # as the first start does
        changed = set(session.execute(select(RecordRow.kind, RecordRow.id).filter_by(number=0)))
        newest = select(RecordRow.kind, RecordRow.id, func.max(RecordRow.number)).group_by(RecordRow.kind, RecordRow.id)
        in_backup = {
            Thing(durable_objects.KINDS[kind], own_id): number for kind, own_id, number in session.execute(newest)
        }
        with_objects = self._things_with_objects()  # before the records, because a push writes its record first
        in_store = {Thing(durable_objects.KINDS[name.kind], name.id): name for name in sorted(self._record_names())}
        for thing in dict.fromkeys([*in_store, *in_backup]):
            name = in_store.get(thing)
            try:
                if name is not None and name.number >= in_backup.get(thing, 0):
                    tables = self._verified_record(thing, name)
                    # A coordinator never reads a record whose number it knows, so the backup must have its rows.
                    if name.number == in_backup.get(thing) and (name.kind, name.id) not in changed:
                        _require_restored(tables, durable_objects.rows_of(session, thing))
                    self._check_objects(thing, tables)
                elif thing.kind in _WITH_OBJECTS:
                    self._check_objects(thing, durable_objects.rows_of(session, thing))
            except KeyquorumError as error:
                self._note_problem(thing, error.message)
        for thing in omitted:
            if thing not in in_store:
                self._note_problem(thing, "the backup has omitted it, and the store lacks its record")
        # A deletion leaves a record too, so objects without any record show that the copy lacks records.
        for thing, prefix in with_objects.items():
            is_known = thing in in_store or thing in in_backup or thing in omitted
            if not is_known and self._objects.sizes(prefix) and thing.id not in self._job_outputs:
                self._note_problem(thing, "the store has its ciphertext, but neither store nor backup has its record")

    @cached_property
    def _job_outputs(self) -> set[str]:
        """The digests of jobs' outputs, which have no record until their owners sign them."""
        return {digest for job in self._objects.folders("jobs") for digest in stored_outputs(self._objects, job)}

    def _note_problem(self, thing: Thing, text: str) -> None:
        self._verified.problems.append(f"{thing.kind.name.replace('-', ' ')} {thing.id}: {text}")

    def _things_with_objects(self) -> dict[Thing, str]:
        """The data sets and jobs that have a folder in the store, each with the prefix of its blocks or its result."""
        data_sets = {
            Thing(durable_objects.DATA_SET, digest): f"data/{digest}" for digest in self._objects.folders("data")
        }
        return data_sets | {
            Thing(durable_objects.JOB, job): f"jobs/{job}/result" for job in self._objects.folders("jobs")
        }

    def _record_names(self) -> Iterator[RecordName]:
        names = map(RecordName.of, self._objects.paths(PREFIX))
        return (name for name in names if name is not None and name.kind in durable_objects.KINDS)

    def _verified_record(self, thing: Thing, name: RecordName) -> Tables:
        record = StoreRecord.parse(self._read(name.path, MAX_RECORD + 1, "its record"))
        check_signatures(thing, record, self._roster)
        self._verified.counts["records"] += 1
        return record.tables

    def _check_objects(self, thing: Thing, tables: Tables) -> None:
        rows: dict[str, Any] = dict(tables)
        if thing.kind is durable_objects.DATA_SET and any(row["complete"] for row in rows.get("data_sets", ())):
            self._verified.counts["data_sets"] += 1
            self._check_data_set(DataSetHeader.open(rows["data_sets"][0]["header"]))
        for service in rows.get("services", ()):
            if not service["revoked"] and service["not_after"] > time.time():
                self._check_software(peek_manifest(service["manifest"]))
        for artifact in rows.get("artifacts", ()) if thing.kind is durable_objects.JOB else ():
            kind = artifact["kind"]
            if artifact["complete"] and _is_retained(kind, rows["jobs"][0]):
                self._verified.counts["results"] += kind == "result"
                parts = [part for part in rows.get("artifact_parts", ()) if part["kind"] == kind]
                self._check_artifact(thing.id, artifact, sorted(parts, key=lambda part: part["number"]))

    def _check_software(self, manifest: Manifest) -> None:
        """An agent cannot start without these blocks. A job's are not checked, because its owner can submit again."""
        if not manifest.options.blocks:
            return
        what = "a block of its packages"
        listed = self._read(list_path(manifest.owner, manifest.options.blocks), MAX_LIST_BYTES, what)
        if list_id(listed) != manifest.options.blocks:
            raise _damaged(what)
        sizes = {} if self._reads_ciphertext else self._objects.sizes(owner_folder(manifest.owner))
        for digest, size in read_block_list(listed).items():
            path = block_path(manifest.owner, digest)
            if sizes.get(path) != size and digest_of(self._read(path, size, what)) != digest:
                raise _damaged(what)

    def _check_data_set(self, header: DataSetHeader) -> None:
        about = header.description
        layout, root = BlockLayout(header.digest, about.body_size, about.block_hash), bytes.fromhex(about.body_sha256)

        def verified_block(index: int, digest: bytes) -> bytes:
            what = f"block {index} of {about.owner}/{about.name}"
            block = self._read(layout.path(index, digest), layout.size(index), what)
            if len(block) != layout.size(index) or layout.digest(index, block) != digest:
                raise _damaged(what)
            return block

        sizes = {} if self._reads_ciphertext else self._objects.sizes(layout.prefix)
        for index, digest in enumerate(split_digests(verified_block(layout.count, root))):
            if sizes.get(layout.path(index, digest)) != layout.size(index):
                verified_block(index, digest)

    def _check_artifact(self, job_id: str, artifact: dict[str, Any], parts: list[dict[str, Any]]) -> None:
        """A part that went directly to the store has no digest that the coordinator knows."""
        kind = artifact["kind"]
        what = "a part of its result" if kind == "result" else "a part of its checkpoint"
        sizes, prefix = self._objects.sizes(f"jobs/{job_id}/{kind}"), hashlib.sha256()
        for part in parts:
            path = object_path(job_id, kind, artifact["generation"], part["number"])
            if sizes.get(path) != part["size"]:
                raise _damaged(what)
            if self._reads_ciphertext:
                prefix.update(self._read(path, part["size"], what))
                if part["prefix_sha256"] not in (b"", prefix.digest()):
                    raise _damaged(what)

    def _read(self, path: str, size: int, what: str) -> bytes:
        try:
            return self._objects.get(path, 0, size)
        except FileNotFoundError:
            raise _damaged(what) from None


def _is_retained(kind: str, job: dict[str, Any]) -> bool:
    """Whether this artifact stays as it is until its job is deleted."""
    keeps_checkpoints = job["opening"] is not None and job["state"] not in (*UNFINISHED, JobState.COMPLETED)
    return kind == "result" or (keeps_checkpoints and (kind in CHECKPOINT_KINDS or kind in CHECKPOINT_PARTS))


def _require_restored(recorded: Tables, restored: Tables) -> None:
    """A job gets no new record when an attempt changes its rows, or when its unfinished uploads are deleted."""
    if any(job["statement"] is None for job in restored.get("jobs", ())):
        return
    if missing := sorted(recorded.keys() - restored.keys() - {"artifact_parts"}):
        raise StateError(Reason.NOT_FOUND, f"the store has it, but the backup lacks its rows in {', '.join(missing)}")


def _damaged(what: str) -> StateError:
    return StateError(Reason.NOT_FOUND, f"{what} is missing or damaged in the store")
