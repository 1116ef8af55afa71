"""``keyquorum-coordinator migrate``, and the migration of a local cluster: what they refuse, and kills."""

import json
import os
import shutil
import sqlite3
import subprocess
from contextlib import closing, nullcontext
from dataclasses import replace

import pytest

from keyquorum.cluster.profile import load_profile
from keyquorum_coordinator.config import load_config
from keyquorum_coordinator.migration.next_roster import draft_roster, install_roster
from keyquorum_coordinator.server import lock_folder
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.operators.roster import RELEASE, peek_roster, sign_roster
from keyquorum_local.layout import open_layout, program
from keyquorum_local.migration.rosters import migrate
from tests.support.custodian import PASSPHRASE
from tests.support.fuses import Death, Fuse
from tests.support.processes.release_data import ReleaseData


@pytest.fixture
def data(request, tmp_path):
    return ReleaseData(getattr(request, "param", "release_2"), tmp_path / "release")


def contents(folder):
    """Every file but the locks. Of a database, what a reader sees."""
    found = {}
    for file in filter(lambda path: path.is_file(), folder.rglob("*")):
        if file.suffix == ".db":
            with closing(sqlite3.connect(file)) as database:
                found[file] = list(database.iterdump())
        elif not file.name.endswith((".lock", "-wal", "-shm")):
            found[file] = file.read_bytes()
    return found


def refusal(data, call, *arguments):
    """The error of a call that must change nothing."""
    before = contents(data.cluster)
    with pytest.raises(KeyquorumError) as refused:
        call(*arguments)
    assert contents(data.cluster) == before
    return refused.value


@pytest.mark.slow
def test_the_admin_drafts_the_operator_signs_and_the_admin_installs(data, tmp_path):
    def run(name, *arguments):
        environment = os.environ | data.moved_clock() | {"KEYQUORUM_PASSPHRASE": PASSPHRASE}
        command = [*program(name), *map(str, arguments), "--json"]
        return json.loads(subprocess.run(command, env=environment, capture_output=True, check=False).stdout)

    file, layout = tmp_path / "next.json", open_layout(data.cluster)
    command = "keyquorum-coordinator", "migrate", file, "--dir", layout.coordinator
    drafted = run(*command)
    assert (drafted["state"], drafted["version"]) == ("drafted", 2)
    assert run(*command)["error"]["reason"] == "SIGNATURE_MISSING"
    signed = run("keyquorum", "sign", file, "--operator-key", data.cluster / "ops.key.json", "--yes")
    assert (signed["signed_by"], signed["oldest_release"]) == (["ops"], RELEASE)
    assert not layout.roster().is_migrated
    assert [run(*command)["state"] for _ in range(2)] == ["migrated", "unchanged"]
    assert layout.roster().digest == drafted["sha256"]


@pytest.mark.parametrize("data", ["release_1"], indirect=True)
def test_open_ceremonies_stop_the_draft_and_the_installation(data):
    layout, now = open_layout(data.cluster), int(data.clock())
    config = load_config(layout.coordinator)
    for error in (
        refusal(data, migrate, layout, now),
        refusal(data, install_roster, config, data.successor(layout.roster()), now + 60),
    ):
        assert error.reason is Reason.STATE
        assert "rotate activated epoch 2 (at activate)" in error.actual  # only ch-1 has activated it
        assert "destroy consented epoch 1" in error.actual  # all custodians have consented


def test_only_the_operators_successor_is_installed_and_only_at_a_stopped_coordinator(data):
    layout = open_layout(data.cluster)
    config, signed, now = load_config(layout.coordinator), data.successor(layout.roster()), int(data.clock())
    still_older = replace(peek_roster(signed), oldest_release="0.3")
    for reason, envelope, time in (
        (Reason.SIGNATURE, sign_roster(draft_roster(config, now), [Identity.generate()]), now),
        (Reason.ROSTER, data.successor(peek_roster(signed)), now),
        (Reason.ROSTER, sign_roster(still_older, [data.committee().operator.identity]), now),
        (Reason.EXPIRED, signed, peek_roster(signed).expires_at),
    ):
        assert refusal(data, install_roster, config, envelope, time).reason is reason
    with lock_folder(layout.coordinator):
        assert "Stop the coordinator" in refusal(data, install_roster, config, signed, now).next_step


@pytest.mark.parametrize("data", ["release_2", "release_3"], indirect=True)
def test_a_cluster_whose_roster_has_expired_migrates(data):
    layout = open_layout(data.cluster)
    older = layout.roster()
    later = older.expires_at + 86400
    migrate(layout, later)
    roster = load_profile(layout.profile, now=later).roster
    assert (roster.is_migrated, roster.cluster_id) == (True, older.cluster_id or roster.digest)


@pytest.mark.parametrize("when", ["before", "after"])
def test_a_local_migration_is_completed_after_a_kill_at_any_write(data, tmp_path, monkeypatch, when):
    """Each file gets its content under another name, so only the renamings change the cluster."""
    rename, now = os.replace, int(data.clock())
    left_out = shutil.ignore_patterns("keystore.db*", "ledger*", "artifacts", "state", "bulletins")

    def killed_at(number):
        layout = open_layout(shutil.copytree(data.cluster, tmp_path / str(number), ignore=left_out))
        fuse = Fuse(number, when)
        with monkeypatch.context() as patch, pytest.raises(Death) if number else nullcontext():
            patch.setattr(os, "replace", lambda *paths: fuse.write(lambda: rename(*paths)))
            migrate(layout, now)
        return layout, fuse.writes

    _, writes = killed_at(0)
    assert writes >= 7  # five nodes and two profiles
    for number in range(1, writes + 1):
        layout, _ = killed_at(number)
        migrate(layout, now + number)  # a second draft would have another date
        rosters = [peek_roster(file.read_bytes()) for file in layout.root.glob("*/**/roster.json")]
        rosters += [load_profile(file, now=now + number).roster for file in layout.root.glob("*.toml")]
        assert [(each.version, each.digest) for each in rosters] == [(2, layout.roster().digest)] * 7
