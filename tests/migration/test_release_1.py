"""Tests that today's code opens the first release's files, and that a cluster continues from that state.

``scripts/make_release_data.py`` wrote the files. The README next to them describes their content.
"""

from __future__ import annotations

import asyncio
import hashlib
import io
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from keyquorum.addons.prepare.mapping import read_mapping
from keyquorum.cluster.ledger.http import HttpSource
from keyquorum.cluster.ledger.source import DirectorySource
from keyquorum.cluster.ledger.verification import verify_log
from keyquorum.cluster.profile import load_profile
from keyquorum.data.formats.mapping_header import read_header
from keyquorum.jobs.submit import read_statements
from keyquorum_core.crypto.keywrap import load_keys
from keyquorum_core.drill_report import DrillReport
from keyquorum_core.errors import Reason, StateError
from keyquorum_core.job.manifest import Subject
from keyquorum_core.ledger.log_trust import LogTrust
from keyquorum_core.operators.bulletin import verify_bulletin
from keyquorum_core.operators.roster import peek_roster
from keyquorum_custodian.backup.restore import restore
from keyquorum_custodian.keystore.rekey import reseal
from keyquorum_custodian.keystore.sealing.schemes import PassphraseWrapping
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.operator import backup_files
from keyquorum_custodian.trust.owners import load_operators
from keyquorum_local.layout import open_layout
from keyquorum_local.migration.rosters import migrate
from tests.support import releases
from tests.support.ceremonies import Make, Rebuild, derived_by_holders
from tests.support.custodian import PASSPHRASE, Committee
from tests.support.migration.committees import add_cosigners
from tests.support.migration.committees import migrate as migrate_committee
from tests.support.processes.mixed import release_source
from tests.support.processes.release_data import ReleaseData, save_everywhere, started, until, upgraded
from tests.support.scenes.restoring import approve
from tests.support.scenes.transitions import approve as approve_request
from tests.support.scenes.transitions import enter_offers, vouch

UNDER_WAY = {
    ("generate", "new-proposed"): "cancelled",
    ("generate", "new-delivered"): "cancelled",
    ("generate", "new-confirmed"): "cancelled",
    ("rotate", "delivered"): "cancelled",
    ("rotate", "activated"): "done",
    ("destroy", "consented"): "done",
    ("destroy", "unwanted"): "cancelled",
}
"""The ceremonies that the release's coordinator had begun, and how each ends when release 0.5 runs the cluster.

Those that still had to exchange parts are given up. Those that can only go forward finish. The operator cancels the one
that waits for the custodians' admins.
"""

END_CEREMONIES = """
import asyncio, pathlib, sys, pytest
from tests.support.processes.release_data import ReleaseData, upgraded

async def main():
    async with upgraded(ReleaseData("release_1", pathlib.Path(sys.argv[1])), pytest.MonkeyPatch()) as now:
        while running := [each for each in await now.client.ceremonies() if each.step not in ("done", "cancelled")]:
            for each in running:
                if each.waiting:
                    await now.client.ceremony_cancel(each.ceremony_id)
            await asyncio.sleep(0.2)

asyncio.run(main())
"""


@pytest.fixture
def data(tmp_path: Path) -> ReleaseData:
    return ReleaseData("release_1", tmp_path / "release")


def derived(committee: Committee, known: dict[str, str]) -> dict[str, str]:
    """What the custodians derive from these epochs, each called ``KEY NUMBER``."""
    return {name: derived_by_holders(committee, int(name.split()[1]), name.split()[0]).hex() for name in known}


@pytest.mark.slow
async def test_a_cluster_goes_on_once_its_previous_release_has_ended_the_ceremonies(
    data: ReleaseData, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    facts, files = data.facts, data.cluster / "data"
    environment = {**os.environ, "PYTHONPATH": release_source(releases.FIFTH, tmp_path / "source")}
    with pytest.raises(StateError, match="while key ceremonies are open"):
        migrate(open_layout(data.cluster), int(data.clock()))
    command = [sys.executable, "-P", "-c", END_CEREMONIES, data.folder]
    await asyncio.to_thread(subprocess.run, command, env=environment, timeout=120, check=True)
    async with upgraded(data, monkeypatch) as now:
        client = now.client
        found = {(each.kind, each.key_id): each for each in reversed(await client.ceremonies())}
        assert {name: found[name].step for name in UNDER_WAY} == UNDER_WAY
        for name, record in found.items():
            if record.step == "cancelled" and name != ("destroy", "unwanted"):
                assert "new ceremony" in record.error.next_step, record.error
        known = {name: value for name, value in facts["derived"]["cluster"].items() if name != "consented 1"}
        assert derived(now.committee, known) == known

        for epoch in (1, 2):
            await client.decrypt(files / f"epoch-{epoch}.kqd", tmp_path / f"{epoch}.txt")
            assert (tmp_path / f"{epoch}.txt").read_text() == facts["notes"]
        with await client.result(facts["finished"]) as result:
            assert {name: text.decode() for name, text in result.files.items()} == facts["result"]
        states = {job.id: job.state for job in await client.jobs()}
        assert states == {facts["finished"]: "completed", facts["running"]: "running", facts["waiting"]: "ready"}
        with (files / "mapping").open("rb") as mapping:
            header = read_header(mapping)
            check = bytes.fromhex(header.key_check)
            key = await client.derive_key(
                "tokenize", header.name, key="demo", classification="research", epoch=1, key_check=check
            )
            tokens = read_mapping(mapping, header, key.purpose_key("mapping"))
        rows = [line.split(",")[0].strip('"') for line in (files / "prepared.csv").read_text().splitlines()[1:]]
        assert [tokens[token] for token in rows] == ["p1", "p2", "p1"]

        profile = client.profile
        trust = LogTrust(profile.roster.log_key, profile.roster.witnesses(), profile.quorum)
        exported = await verify_log(DirectorySource(files / "ledger"), trust, now=int(data.clock()), patience=0)
        source = HttpSource(now.coordinator.ledger_url)
        latest = await verify_log(source, trust, exported.latest.checkpoint, now=int(data.clock()))
        await source.close()
        assert latest.begin == exported.size > 256

        # Every key can be rotated, also those whose rotation was given up, and the names of new keys are free again.
        for name in ("demo", "delivered", "activated", "stale"):
            before = await client.key(name)
            assert (await client.key_rotate(name)).epoch > before.epoch
        for name in ("new-proposed", "new-delivered", "new-confirmed", "new-cancelled"):
            await client.key_create(name)
        await client.rewrap(files / "epoch-1.kqd")
        await client.decrypt(files / "epoch-1.kqd", tmp_path / "again.txt")
        assert (tmp_path / "again.txt").read_text() == facts["notes"]
        assert derived(now.committee, known) == known


async def test_a_custodian_that_the_release_restored_comes_back(
    data: ReleaseData, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """The admins also save the roster without the check for open ceremonies. That loses no data."""
    shutil.rmtree(data.cluster / "custodians" / "is-1")
    shutil.move(data.folder / "restored" / "is-1", data.cluster / "custodians" / "is-1")
    envelope = (data.folder / "restored" / "roster.json").read_bytes()
    save_everywhere(data, envelope, data.successor(peek_roster(envelope)))
    async with started(data, monkeypatch) as now:
        node = now.committee.nodes["is-1"]
        assert node.restore_state.restored
        approve(node)

        async def proved() -> bool:
            now.coordinator.tending.wake()
            return not node.restore_state.restored

        await until(proved)
        assert node.epochs.active("demo", 1).indices == now.committee.quorum.indices_of("is-1")
        for epoch in (1, 2):
            await now.client.decrypt(data.cluster / "data" / f"epoch-{epoch}.kqd", tmp_path / f"{epoch}.txt")
            assert (tmp_path / f"{epoch}.txt").read_text() == data.facts["notes"]


def test_five_custodians_go_on_after_the_upgrade(data: ReleaseData) -> None:
    committee = data.five()
    add_cosigners(committee)
    migrate_committee(committee, log_key=committee.log.keys)
    assert set(vouch(committee)) == {"ch-1"}
    approve_request(committee.nodes["ch-1"], "continuation")  # only it has seen the lost ledger
    for _ in range(2):
        assert not vouch(committee)
        enter_offers(committee, *committee.ids)
    known = data.facts["derived"]["five"]
    assert derived(committee, known) == known
    (entry,) = committee.nodes["ch-1"].quarantine.entries()
    assert (entry.reason, entry.message, entry.lifted_at) == (str(Reason.MEASUREMENT), "another image", None)
    assert not committee.nodes["ch-1"].witness.open_alarms
    Rebuild(committee, "key-1", 2, "no-1").restore()
    Make.rotate(committee, "key-1").activate()
    assert derived(committee, known) == known
    assert derived_by_holders(committee, 3)
    committee.close()


def test_a_keystore_of_the_release_can_be_sealed_again(data: ReleaseData) -> None:
    file = data.cluster / "custodians" / "ch-1" / "keystore.db"
    store = Keystore.open(file, PASSPHRASE)
    seeds = {row.ceremony_id: store.seeds(row) for row in store.epochs()}
    reseal(store, PassphraseWrapping("another one", 1, 8 << 10))
    store.close()
    store = Keystore.open(file, "another one")
    assert {row.ceremony_id: store.seeds(row) for row in store.epochs()} == seeds
    store.close()


def test_a_backup_of_the_release_verifies_and_restores(data: ReleaseData, tmp_path: Path) -> None:
    vault, operators = data.folder / "vault", data.cluster / "operators.json"
    key = backup_files.load_recipient(vault / "vault", PASSPHRASE)
    checked = backup_files.verify(vault / "is-1.backup", key, load_operators(operators))
    assert checked.operators_checked
    assert {each.key_id for each in checked.statement.epochs} >= {"demo", "stale", "canary"}
    with (vault / "is-1.backup").open("rb") as source:
        made = restore(
            io.BytesIO(source.read()), key, tmp_path / "is-1", PASSPHRASE, load_operators(operators),
            operators.read_bytes(), now=int(data.clock()), opslimit=1, memlimit=8 << 10,
        )  # fmt: skip
    store = Keystore.open(made.config.keystore, PASSPHRASE)
    held = {(row.key_id, row.epoch) for row in store.epochs() if store.seeds(row)}
    store.close()
    assert held >= {("demo", 1), ("demo", 2), ("stale", 1)}


def test_keys_profile_and_signed_documents_of_the_release_open(data: ReleaseData) -> None:
    now, cluster = int(data.clock()), data.cluster
    profile = load_profile(cluster / "profile.toml", now=now)
    assert (profile.roster.version, [each.version for each in profile.earlier.values()]) == (2, [1])
    for name, role in (("alice", "owner"), ("ops", "operator")):
        assert load_keys((cluster / f"{name}.key.json").read_bytes(), PASSPHRASE).role == role
    report = DrillReport.verify((cluster / "data" / "drill-report.json").read_bytes(), profile.drill_identity())
    assert [part.kind for part in report.parts] == ["split-view"]
    custodian = cluster / "custodians" / "ch-1" / "bulletins"
    for kind in ("reference-values", "inventory", "policy"):
        operators = profile.roster.operator_identities()
        document = verify_bulletin((custodian / f"{kind}.json").read_bytes(), kind, operators, 1, cluster="local")
        document.check_time(now)
    owner = load_keys((cluster / "alice.key.json").read_bytes(), PASSPHRASE)
    statement = cluster / "data" / "prepared.csv.provenance.json"
    table = hashlib.sha256((cluster / "data" / "prepared.csv").read_bytes()).hexdigest()
    (entry,) = read_statements([statement], owner, [Subject("prepared.csv", table)])
    assert entry.subject == "prepared.csv"
