"""Fills the databases of a stopped local cluster directly, with what years of use leave in them.

Rows are written by the product's own models and keystores. Certificates are signed by the custodians' own keys, and the
newest jobs' manifests by their owner, because custodians and clients verify them.
"""

from __future__ import annotations

import hashlib
import os
import secrets
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from types import MappingProxyType
from typing import Final

from sqlalchemy import insert
from sqlalchemy.orm import Session

from benchmarks.release import open_parties
from keyquorum_coordinator.config import load_config
from keyquorum_coordinator.ledger.setup import open_log
from keyquorum_coordinator.storage.change_table import ChangeRow
from keyquorum_coordinator.storage.database import CeremonyRow, EventRow, JobRow, KeyRow, ReleaseRow
from keyquorum_coordinator.storage.engine import make_engine
from keyquorum_core.attestation.appraisal import Appraisal
from keyquorum_core.attestation.evidence_type import AppraisedItem
from keyquorum_core.attestation.inventory import HardwareId, InventoryMachine
from keyquorum_core.ceremony.make import CERTIFICATE_TYPE, SEED_SIZE, EpochCertificate, commitment
from keyquorum_core.ceremony.plan import CeremonyPlan, new_ceremony_id, unsigned_plan
from keyquorum_core.ceremony.states import CeremonyKind, CeremonyState
from keyquorum_core.changes.rules import ledger_entry_of, name_of
from keyquorum_core.crypto.hpke import Suite
from keyquorum_core.crypto.signing import sign_many
from keyquorum_core.job import manifest as manifests
from keyquorum_core.operators.roster import Roster
from keyquorum_custodian.decide.records import CeremonyRecordRow as CustodiansCeremony
from keyquorum_custodian.decide.records import EpochRow
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.release.appraisal_codec import encode
from keyquorum_local.layout import Layout

_DAY: Final = 86400
_OF_ALICE: Final = 200
"""Jobs of the owner who lists them. They are the newest."""
_BATCH: Final = 1000


@dataclass(frozen=True, slots=True)
class Amounts:
    """The amounts of data that a cluster has stored."""

    jobs: int
    owners: int
    workers: int
    epochs: int
    leases: int
    leaves: int

    def times(self, factor: float) -> Amounts:
        return Amounts(*(max(1, round(factor * getattr(self, name))) for name in self.__slots__))


def fill(layout: Layout, have: Amounts, want: Amounts) -> None:
    """Adds what is missing from ``have`` to ``want``. The cluster must be stopped."""
    stores = {
        name: Keystore.open(layout.custodian(name) / "keystore.db", layout.passphrase(name).read_text().strip())
        for name, _ in layout.custodians
    }
    try:
        parties = open_parties(layout)
        _add_epochs(layout, stores, parties.roster, range(have.epochs, want.epochs))
        for store in stores.values():
            _add_leases(store, range(have.leases, want.leases))
    finally:
        for store in stores.values():
            store.close()
    _add_jobs(layout, range(have.jobs, want.jobs), want)
    _add_entries(layout, want.leaves)


def _add_epochs(layout: Layout, stores: Mapping[str, Keystore], roster: Roster, numbers: range) -> None:
    """Adds keys with one epoch each."""
    now, quorum = int(time.time()), roster.quorum_of()
    identities = [stores[name].identity() for name in quorum.ids]
    rows, ceremonies = [], []
    made: list[tuple[CeremonyPlan, bytes, dict[int, bytes]]] = []
    for number in numbers:
        plan = CeremonyPlan(
            ceremony_id=new_ceremony_id(),
            key_id=f"grown-{number:06d}",
            epoch=1,
            suite=Suite.MLKEM768_X25519,
            cluster=roster.cluster,
            roster_digest=roster.digest,
            quorum=quorum,
            created_at=now - _DAY,
        )
        seeds = {index: secrets.token_bytes(SEED_SIZE) for index in range(quorum.seed_count)}
        commitments = tuple(commitment(plan.ceremony_id, index, seed) for index, seed in seeds.items())
        certificate = EpochCertificate(plan, commitments)
        envelope = sign_many(identities, CERTIFICATE_TYPE, certificate.to_payload())
        made.append((plan, envelope, seeds))
        names = {"ceremony_id": plan.ceremony_id, "key_id": plan.key_id, "epoch": 1, "created_at": now - _DAY}
        rows.append({**names, "state": "active", "certificate": envelope})
        ceremony = {"number": number + 1000, "plan": unsigned_plan(plan), "step": "done", "certificate": envelope}
        ceremonies.append({**names, **ceremony, "updated_at": now - _DAY})
    for name, store in stores.items():
        with store.transaction():
            for plan, envelope, seeds in made:
                mine = {index: seeds[index] for index in quorum.indices_of(name)}
                store.insert_ceremony(
                    CustodiansCeremony(
                        plan.ceremony_id,
                        CeremonyKind.GENERATE,
                        plan.key_id,
                        1,
                        CeremonyState.ACTIVE,
                        None,
                        plan.to_payload(),
                        ("ops",),
                    ),
                    now,
                )
                store.insert_seeds(plan.ceremony_id, plan.key_id, 1, mine)
                store.insert_epoch(EpochRow(plan.key_id, 1, plan.ceremony_id, envelope), now)
                store.take_epoch(plan.key_id, 1, plan.ceremony_id)
    _insert(layout, {KeyRow: rows, CeremonyRow: ceremonies})
    # The roster comes first, because the coordinator may have stopped before it entered it. A second copy is void.
    _add_changes(layout, [(layout.coordinator / "roster.json").read_bytes(), *(envelope for _, envelope, _ in made)])


def _add_changes(layout: Layout, contents: Sequence[bytes]) -> None:
    now, rows, leaves = int(time.time()), [], []
    for content in contents:
        leaf, named = ledger_entry_of(content, now), name_of(content)
        leaves.append((secrets.token_bytes(16), leaf.to_bytes()))
        names = {"content_sha256": leaf.content_sha256, "digest": named.digest, "kind": leaf.kind, "owner": ""}
        rows.append({**names, "size": len(content), "stored_at": now, "content": content})
    engine = make_engine(load_config(layout.coordinator).database_url)
    with Session(engine) as session, session.begin():
        for row in rows:
            session.merge(ChangeRow(**row))
    engine.dispose()
    log = open_log(load_config(layout.coordinator))
    try:
        for first in range(0, len(leaves), _BATCH):
            log.add(leaves[first : first + _BATCH])
            log.seal()
    finally:
        log.close()


def _add_leases(store: Keystore, numbers: range) -> None:
    now = int(time.time())
    with store.transaction():
        for number in numbers:
            job, recipient = _job_id(number), hashlib.sha256(b"recipient %d" % number).hexdigest()
            sealed = store.seal_row(encode(_appraisal(number, now)), "leases", job, recipient)
            store.change(
                "INSERT INTO leases (job_id, recipient_sha256, key_id, epoch, granted_at, until, sealed)"
                " VALUES (?, ?, 'grown-000000', 1, ?, ?, ?)",
                job,
                recipient,
                now,
                now + _DAY + number % 3600,
                sealed,
            )


def _appraisal(number: int, now: int) -> Appraisal:
    chip = HardwareId("sev-snp", hashlib.sha512(b"chip %d" % number).hexdigest())
    item = AppraisedItem(
        "sev-snp", (chip,), "Milan", "image", "ab" * 48, MappingProxyType({"snp": 1}), False, now, now + _DAY
    )
    machine = InventoryMachine(f"machine-{number}", "eu", "provider", "model", "owner")
    digest = hashlib.sha256(b"evidence %d" % number).hexdigest()
    return Appraisal(
        bytes(1216), bytes(1984), (item,), machine, digest, 1, "00" * 32, 1, "00" * 32, now, now, now + _DAY
    )


def _add_jobs(layout: Layout, numbers: range, want: Amounts) -> None:
    """Adds finished jobs, each with its history and its release to a worker."""
    now, keys = int(time.time()), open_parties(layout).owner
    template = manifests.Manifest(
        subjects=(manifests.Subject("run.py", "00" * 32),),
        key_id="grown-000000",
        epoch=1,
        classification="research",
        export_control="",
        regions=("eu",),
        evidence_types=("sev-snp",),
        resources=manifests.Resources(cpus=1, memory_mib=512, gpus=0, wall_seconds=60, output_mib=4),
        owner="alice",
        owner_identity=keys.identity.public,
        owner_hpke=keys.recipient.public,
        entrypoint=("python", "run.py"),
        not_before=now - 7200,
        not_after=now - 60,
        issued_at=now - 7200,
        nonce="00" * 16,
    )
    other, evidence = manifests.sign_manifest(template, keys.identity), os.urandom(6000)
    for start in range(numbers.start, numbers.stop, _BATCH):
        jobs, events, releases = [], [], []
        for number in range(start, min(start + _BATCH, numbers.stop)):
            owner, envelope, job = f"owner-{number % want.owners:05d}", other, _job_id(number)
            if number >= numbers.stop - _OF_ALICE:
                mine = replace(template, nonce=secrets.token_hex(16))
                envelope, owner = manifests.sign_manifest(mine, keys.identity), "alice"
                job = manifests.job_id(manifests.payload(mine))
            at, worker = now - 3600 + number * 3000 // numbers.stop, f"gpu-{number % want.workers:05d}"
            jobs.append(
                {
                    "job_id": job,
                    "owner": owner,
                    "key_id": template.key_id,
                    "epoch": 1,
                    "state": "completed",
                    "manifest": envelope,
                    "worker": worker,
                    "attempts": 1,
                    "created_at": at,
                    "updated_at": at,
                    "not_after": template.not_after,
                    "last_event": 6,
                }
            )
            events += [
                {"job_id": job, "sequence": each, "time": at, "state": "running", "detail": "x" * 40}
                for each in range(1, 7)
            ]
            releases.append(
                {
                    "job_id": job,
                    "worker": worker,
                    "leaf": evidence[:500],
                    "leaf_index": number,
                    "evidence": evidence,
                    "recorded_at": at,
                }
            )
        _insert(layout, {JobRow: jobs, EventRow: events, ReleaseRow: releases})


def _add_entries(layout: Layout, size: int) -> None:
    log = open_log(load_config(layout.coordinator))
    try:
        while (at := log.latest.checkpoint.size) < size:
            log.add([(b"fill%d" % number, b"filler %d" % number) for number in range(at, min(at + 1024, size))])
            log.seal()
    finally:
        log.close()


def _insert(layout: Layout, rows: Mapping[type, list[dict[str, object]]]) -> None:
    engine = make_engine(load_config(layout.coordinator).database_url)
    with Session(engine) as session, session.begin():
        for table, values in rows.items():
            if values:
                session.execute(insert(table), values)
    engine.dispose()


def _job_id(number: int) -> str:
    return f"{number:026d}".translate(str.maketrans("0189", "abcd"))
