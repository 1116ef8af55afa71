"""Tests that today's code opens the files of releases 0.2 to 0.4, and that what was revoked stays revoked.

``scripts/make_release_data.py`` wrote the files. The README next to them describes their content.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from keyquorum import KeyquorumError, Reason, ResultStatement
from keyquorum.addons.prepare.mapping import read_mapping
from keyquorum.cluster.progress import silent
from keyquorum.data.formats.mapping_header import read_header
from keyquorum.jobs.packed import packing as packed
from keyquorum_core.crypto.keywrap import load_keys
from keyquorum_custodian.backup.restore import restore
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.operator import backup_files
from keyquorum_custodian.trust.owners import load_operators
from keyquorum_local.cluster import Cluster
from tests.support.agents import Agent
from tests.support.custodian import PASSPHRASE
from tests.support.processes.release_data import ReleaseData, Upgraded, upgraded
from tests.support.processes.two_owners import COHORT, KEY, forget_revocations


@pytest.fixture(params=["release_2", "release_3", "release_4"])
def data(request, tmp_path: Path, monkeypatch) -> ReleaseData:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "release" / "state"))
    return ReleaseData(request.param, tmp_path / "release")


@asynccontextmanager
async def worker(now: Upgraded) -> AsyncIterator[None]:
    process = Cluster(now.layout()).worker
    process.environment |= now.data.moved_clock()
    process.launch()
    try:
        await asyncio.to_thread(process.wait_ready)
        yield
    finally:
        await asyncio.to_thread(process.stop)


@asynccontextmanager
async def agent(now: Upgraded, service: str) -> AsyncIterator[Agent]:
    started = Agent(now.layout(), "run", service, instance="web-1", **now.data.moved_clock())
    try:
        yield started
    finally:
        await asyncio.to_thread(started.__exit__)


async def test_data_grants_services_and_jobs_go_on_and_revocations_hold(
    data: ReleaseData, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    facts, files = data.facts, data.folder / "files"
    async with upgraded(data, monkeypatch) as now, now.client_of("hospital.toml") as hospital, worker(now):
        lab = now.client
        assert (await lab.key(KEY)).epoch == 2
        assert [(each.name, each.epoch) for each in await hospital.data_sets()] == [("cohort", 1)]
        await hospital.data_pull("cohort", tmp_path / "cohort.kqs")
        await hospital.decrypt(tmp_path / "cohort.kqs", tmp_path / "cohort.csv")
        assert (tmp_path / "cohort.csv").read_text() == COHORT
        grants = {each.id: each.state for each in await lab.grants()}
        assert grants == {facts["granted"]: "active", facts["revoked"]: "revoked"}
        services = {each.id: each.state for each in await hospital.services()}
        assert services == {facts["kept"]: "active", facts["ended"]: "revoked"}

        again = await lab.submit(files / "granted", key=KEY, regions=["eu"], private=False)
        for job in (facts["finished"], again.id):
            with await lab.result(job) as result:
                assert dict(result.files) == {"mean": b"40.0"}
                assert ResultStatement.parse(data=result.statement.payload()) == result.statement

        assert (await lab.submit_packed(files / "job.kqj")).id == facts["packed"]
        await lab.fetch_packed(facts["packed"], tmp_path / "result.kqr")
        alice = load_keys((data.cluster / "alice.key.json").read_bytes(), PASSPHRASE)
        with await packed.unpack(
            files / "job.kqj", tmp_path / "result.kqr", lab.profile.roster, alice, silent
        ) as result:
            assert result.files["out.txt"] == b"done"

        async with agent(now, "hospital/kept") as kept:
            await asyncio.to_thread(kept.ready)
            assert (kept.files / "secrets" / "TOKEN").read_text() == "token of kept"
            assert (kept.files / "data" / "cohort").read_text() == COHORT

        with pytest.raises(KeyquorumError) as refused:
            await lab.submit(files / "revoked", key=KEY, regions=["eu"], private=False)
        assert refused.value.reason in (Reason.REVOKED, Reason.GRANT)
        forget_revocations(now.layout(), files)
        admitted = await lab.submit(files / "revoked", key=KEY, regions=["eu"], private=False)
        assert await lab.wait(admitted.id, timeout=120) == "failed"
        assert f"ch-1, de-1, is-1 (REVOKED: grant {facts['revoked']} was revoked)" in str(
            (await lab.job(admitted.id)).error
        )
        async with agent(now, "hospital/ended") as ended:
            await asyncio.to_thread(ended.ends, 125, "every custodian refused: service ended was revoked")


@pytest.mark.parametrize("data", ["release_3", "release_4"], indirect=True)
async def test_secrets_derived_keys_rewrapped_data_and_teams_go_on(data, tmp_path, monkeypatch):
    async with upgraded(data, monkeypatch) as now:
        alice = now.client
        assert (await alice.key_rotate(KEY)).epoch == 3
        cipher = alice.cipher(KEY, classification="research")
        assert await cipher.decrypt(bytes.fromhex(data.facts["secret"])) == b"hunter2"
        derived = await alice.derive_key("data", "disk", key=KEY, classification="research", epoch=2)
        assert derived.key_check.hex() == data.facts["key_check"]
        await alice.data_pull("moved", tmp_path / "moved.kqs")
        assert (await alice.decrypt(tmp_path / "moved.kqs", tmp_path / "moved.csv")).epoch == 2
        assert (tmp_path / "moved.csv").read_text() == COHORT
        assert [each.as_dict()["actions"] for each in await alice.team()] == [("decrypt",)]


@pytest.mark.parametrize("data", ["release_4"], indirect=True)
async def test_private_results_cancellations_and_mappings_go_on(data, monkeypatch):
    async with upgraded(data, monkeypatch) as now:
        with await now.client.result(data.facts["private"]) as result:
            assert result.files["out.txt"] == b"done"
        assert (await now.client.job(data.facts["cancelled"])).state == "cancelled"
        with (data.folder / "files/table/mapping").open("rb") as file:
            header = read_header(file)
            key = await now.client.derive_key(
                "tokenize", header.name, key=KEY, classification="research", epoch=header.epoch
            )
            assert sorted(read_mapping(file, header, key.purpose_key("mapping")).values()) == ["p1", "p2"]


def test_a_backup_of_the_release_verifies_and_restores(data: ReleaseData, tmp_path: Path) -> None:
    vault, operators = data.folder / "vault", data.cluster / "operators.json"
    key = backup_files.load_recipient(vault / "vault", PASSPHRASE)
    assert backup_files.verify(vault / "is-1.backup", key, load_operators(operators)).operators_checked
    with (vault / "is-1.backup").open("rb") as source:
        made = restore(
            source, key, tmp_path / "is-1", PASSPHRASE, load_operators(operators), operators.read_bytes(),
            now=int(data.clock()), opslimit=1, memlimit=8 << 10,
        )  # fmt: skip
    held = []
    for file in (made.config.keystore, data.cluster / "custodians" / "is-1" / "keystore.db"):
        store = Keystore.open(file, PASSPHRASE)
        held.append({(row.key_id, row.epoch): store.seeds(row) for row in store.epochs()})
        store.close()
    assert held[0] == held[1]
    assert [name for name, seeds in sorted(held[0].items()) if seeds and name[0] == KEY] == [(KEY, 1), (KEY, 2)]
