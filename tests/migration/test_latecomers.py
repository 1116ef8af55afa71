"""Profiles, custodians and backups that were not there when their cluster migrated."""

import dataclasses
import shutil
from contextlib import suppress

import pytest

from keyquorum.aio import AsyncClient
from keyquorum.cluster.profile import load_profile
from keyquorum.migration.profiles import follow_migration
from keyquorum_coordinator.config import load_config
from keyquorum_coordinator.migration.next_roster import install_roster
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.operators.roster import peek_roster
from keyquorum_custodian.backup.restore import restore
from keyquorum_custodian.operator import backup_files
from keyquorum_custodian.trust.owners import load_operators
from keyquorum_local.layout import open_layout
from tests.support.custodian import PASSPHRASE
from tests.support.processes.release_data import ReleaseData, save_everywhere, started, until, upgraded
from tests.support.processes.two_owners import COHORT, KEY


def older_profile(data, name):
    """A copy that the migration of the local cluster does not find."""
    return shutil.copy(data.cluster / name, data.cluster / "older.profile")


def profile_at(now, file):
    profile = load_profile(file, now=int(now.data.clock()))
    return dataclasses.replace(profile, coordinator=now.coordinator.address)


def approve_all(now, *kinds):
    """What the custodians' admins do."""
    for node in now.committee.nodes.values():
        for request in node.ceremonies.approvals.pending():
            if request.kind in kinds:
                node.ceremonies.approvals.decide(request.request_id, request.subject, approve=True)


async def follows(now, file):
    async def is_migrated():
        with suppress(KeyquorumError):  # until the custodians have read the ledger
            await follow_migration(profile_at(now, file), now.data.clock)
        return profile_at(now, file).roster.is_migrated

    await until(is_migrated)
    return profile_at(now, file)


@pytest.mark.parametrize("release", ["release_2", "release_3"])
async def test_a_profile_follows_the_migration(release, tmp_path, monkeypatch):
    data = ReleaseData(release, tmp_path)
    file = older_profile(data, "hospital.toml")
    async with (
        upgraded(data, monkeypatch) as now,
        AsyncClient(await follows(now, file), passphrase=PASSPHRASE, clock=data.clock) as client,
    ):
        assert [each.name for each in await client.data_sets()] == ["cohort"]


async def test_a_profile_gets_the_rosters_that_it_has_missed_before_the_migration(tmp_path, monkeypatch):
    data = ReleaseData("release_1", tmp_path)
    file, second = older_profile(data, "profile.toml"), open_layout(data.cluster).roster()
    file.write_text(file.read_text().replace("roster-2.json", "roster.json").replace(second.digest, second.previous))
    save_everywhere(data, data.successor(second))
    async with started(data, monkeypatch) as now:
        assert profile_at(now, file).roster.version == 1
        profile = await follows(now, file)
        assert (profile.roster.version, sorted(each.version for each in profile.earlier.values())) == (3, [1, 2])


async def test_signatures_alone_do_not_move_a_profile(tmp_path, monkeypatch):
    """Former operators and the coordinator could sign such a roster. Here only ch-1 confirms it."""
    data = ReleaseData("release_2", tmp_path)
    file = older_profile(data, "hospital.toml")
    async with upgraded(data, monkeypatch) as now:
        await now.client.key(KEY)
        for name in ("de-1", "is-1"):
            await now.custodians[name].stop(0)
        with pytest.raises(KeyquorumError, match="no quorum of the profile's custodians") as refused:
            await follow_migration(profile_at(now, file), data.clock)
        assert (refused.value.reason, refused.value.actual) == (Reason.NO_QUORUM, "ch-1")
        assert profile_at(now, file).roster.version == 1


@pytest.mark.slow
@pytest.mark.parametrize("is_dropped", [True, False], ids=["left out of the roster", "offline"])
async def test_a_lost_custodian(tmp_path, monkeypatch, is_dropped):
    """Data stays readable. The import, and so new work, needs every custodian of the roster."""
    data = ReleaseData("release_2", tmp_path / "release")
    layout = open_layout(data.cluster)
    shutil.rmtree(layout.custodian("is-1"))
    envelope = data.successor(layout.roster(), drop=["is-1"] if is_dropped else [])
    install_roster(load_config(layout.coordinator), envelope, int(data.clock()))
    save_everywhere(data, envelope)
    async with started(data, monkeypatch) as now, now.client_of("hospital.toml") as hospital:
        expected = "active" if is_dropped else "unconfirmed"

        async def has_its_state():
            approve_all(now, "lost-custodian")
            return (await hospital.key(KEY)).state == expected

        await until(has_its_state)
        await hospital.data_pull("cohort", tmp_path / "cohort.kqs")
        await hospital.decrypt(tmp_path / "cohort.kqs", tmp_path / "cohort.csv")
        assert (tmp_path / "cohort.csv").read_text() == COHORT


@pytest.mark.slow
async def test_a_backup_of_the_first_release_is_restored_after_the_migration(tmp_path, monkeypatch):
    data = ReleaseData("release_1", tmp_path / "release")
    layout, vault, operators = open_layout(data.cluster), data.folder / "vault", data.cluster / "operators.json"
    migration = data.successor(layout.roster())
    save_everywhere(data, migration)
    with monkeypatch.context() as patch:
        async with started(data, patch) as now:

            async def is_imported():
                return (await now.client.key("demo")).state == "active"

            await until(is_imported)

    shutil.rmtree(folder := layout.custodian("is-1"))
    with (vault / "is-1.backup").open("rb") as source:
        restore(
            source, backup_files.load_recipient(vault / "vault", PASSPHRASE), folder, PASSPHRASE,
            load_operators(operators), operators.read_bytes(), now=int(data.clock()), opslimit=1, memlimit=8 << 10,
        )  # fmt: skip
    save_everywhere(
        data, migration, data.successor(peek_roster(migration), cards=[(folder / "card.json").read_bytes()])
    )
    async with started(data, monkeypatch) as now:

        async def has_returned():
            approve_all(now, "restore", "return")
            now.coordinator.tending.wake()
            return not now.committee.nodes["is-1"].restore_state.restored

        await until(has_returned)
        restored = now.committee.nodes["is-1"].epochs.active("demo", 1)
        assert restored.indices == now.committee.quorum.indices_of("is-1")
        await now.client.decrypt(data.cluster / "data" / "epoch-1.kqd", tmp_path / "notes.txt")
        assert (tmp_path / "notes.txt").read_text() == data.facts["notes"]
