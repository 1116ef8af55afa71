"""What goes wrong around a cluster of real processes: disks, clocks, tokens, backups and a second coordinator."""

from __future__ import annotations

import os
import pty
import resource
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from keyquorum_custodian.ledger.copies import FILE as COPIES
from keyquorum_local.layout import REGION, program
from keyquorum_runtime.listeners.ports import choose_port
from tests.support.cluster import eventually, lay_out
from tests.support.json_members import write_job
from tests.support.outside.postgres import postgres
from tests.support.outside.softhsm import a_token, needs_softhsm
from tests.support.processes.aging import KEY, THREE, Aging, MovedClock, aging, configure

pytestmark = [
    pytest.mark.release_check,
    pytest.mark.timeout(600),
]


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with aging(tmp_path_factory.mktemp("mishaps")) as made:
        yield made


@contextmanager
def full_disk(process):
    """The process can write to no file, not even to its log."""
    before = resource.prlimit(process.pid, resource.RLIMIT_FSIZE)
    resource.prlimit(process.pid, resource.RLIMIT_FSIZE, (0, before[1]))
    try:
        yield
    finally:
        resource.prlimit(process.pid, resource.RLIMIT_FSIZE, before)


def test_a_custodian_with_a_full_disk_does_not_count_until_it_has_room(site):
    with full_disk(site.cluster.custodians["is-1"]):
        eventually(lambda: "STORAGE" in site.findings("is-1"), "the status names the disk", 90)
        assert "KEYS CANNOT BE RELEASED" in str(site.custodian("is-1", "status")["warnings"])
        site.run_job()
    site.settle()
    site.client("key", "rotate", KEY)  # it needs all three


def test_a_coordinator_with_a_full_disk_says_so_and_recovers(site):
    with full_disk(site.cluster.coordinator):
        eventually(lambda: bool(site.findings("database")), "the status names the database", 90)
    eventually(lambda: not site.findings("database"), "the database works again", 90)
    site.run_job()


def test_a_job_waits_for_the_artifact_store(site):
    store, aside = site.layout.coordinator / "artifacts", site.new_path()
    store.rename(aside)
    store.touch()
    with ThreadPoolExecutor(1) as pool:
        job = pool.submit(site.run_job)
        try:
            eventually(lambda: bool(site.findings("artifact store")), "the status names the store", 90)
        finally:
            store.unlink()
            aside.rename(store)
        job.result()


def test_the_status_says_why_a_custodian_is_not_reached(site):
    process = site.cluster.custodians["is-1"]
    process.kill()
    eventually(lambda: "Connection refused" in site.findings("is-1"), "the status has the reason", 60)
    site.restart(process)
    site.settle()


def test_no_card_gets_an_address_that_others_cannot_use(site):
    named = "--id", "ch-9", "--jurisdiction", "CH", "--cluster", "local", "--dir", site.new_path()
    refused = site.run("keyquorum-custodian", "init", *named, "--listen", "0.0.0.0:7443", status=1)
    assert "--address" in refused["error"]["next_step"]


def test_a_terminal_that_closes_during_reseal_leaves_the_old_passphrase(site):
    process = site.cluster.custodians["is-1"]
    process.stop()
    ours, theirs = pty.openpty()
    command = [*program("keyquorum-custodian"), "change-lock", "--dir", site.layout.custodian("is-1"), "--to", "slip39"]
    terminal = {"stdin": theirs, "stdout": theirs, "stderr": theirs, "start_new_session": True}
    with subprocess.Popen([*command, "--shares", "3/5"], env=process.environment, **terminal) as reseal:
        os.close(theirs)
        shown = b""
        while b"Press Enter" not in shown:
            shown += os.read(ours, 4096)
        os.close(ours)
        assert reseal.wait(60) != 0
    site.restart(process)
    site.settle()


def test_a_wrong_clock_is_named(site):
    site.go_to(1)
    site.restart(*site.cluster.processes)  # their certificates are now younger than the differences below
    site.settle()
    wrong, process = MovedClock(site.new_path()), site.cluster.custodians["is-1"]
    for seconds, word in ((600, "ahead"), (-600, "behind")):
        wrong.move(86400 + seconds)
        submit = "job", "submit", write_job(site.new_path()), "--key", KEY, "--region", REGION
        refused = str(site.client(*submit, status=1, **wrong.environment))
        assert "this machine's clock is" in refused
        assert word in refused
    process.environment |= wrong.environment
    site.restart(process)
    eventually(lambda: "behind the others'" in site.findings("is-1"), "it is named", 60)
    site.run_job()
    process.environment |= site.clock.environment
    site.restart(process)
    site.settle()


@needs_softhsm
def test_a_token_that_was_away_is_used_again(site):
    token, process = a_token(), site.cluster.custodians["de-1"]
    process.stop()
    site.move_into_token("de-1", token.label)
    site.restart(process)
    tokens, aside = Path(token.environment["SOFTHSM2_CONF"]).parent / "tokens", site.new_path()
    site.settle()
    shutil.move(tokens, aside)
    try:
        eventually(lambda: "token" in site.findings("de-1"), "the status names the token", 90)
        site.run_job()
    finally:
        shutil.move(aside, tokens)
    site.cluster.custodians["ch-1"].stop()
    site.settle()
    site.run_job()
    site.restart(site.cluster.custodians["ch-1"])


def test_a_ledger_whose_leaves_are_lost_is_continued_as_the_manual_says(tmp_path):
    with aging(tmp_path) as site:
        cluster, folder = site.cluster, site.layout.coordinator
        cluster.coordinator.stop()
        backup = shutil.copytree(folder, site.new_path())
        site.restart(cluster.coordinator)
        site.settle()
        file = site.encrypt()
        site.run_job()
        cluster.stop()
        shutil.rmtree(folder)
        backup.rename(folder)
        for copies in site.layout.root.glob(f"custodians/*/{COPIES}*"):
            copies.unlink()

        cluster.start()
        ask = partial(site.coordinator, "status")
        eventually(lambda: ask(status=None)["ledger"]["state"] == "behind", "it knows that it is old", 60)
        assert ask(status=1)["state"] == "failing"
        assert "ledger restore" in site.client("cluster", "status", status=1)["ledger"]["problem"]
        cluster.stop()
        site.coordinator("ledger", "continue")
        site.change_roster("--log-key", folder / "log.vkey")
        cluster.start()
        site.settle()
        site.run_job()
        site.read(file)


def test_a_job_is_submitted_at_one_coordinator_and_completed_at_another(tmp_path):
    site = Aging(lay_out(tmp_path / "cluster", custodians=THREE, quorum={"at_least": 2}))
    folder, address = site.layout.coordinator, f"127.0.0.1:{choose_port()}"
    with postgres() as server:
        shared = {name: server.database() for name in ("database", "ledger_database", "ledger_checkpoint")}
        shared |= {name: str(tmp_path / name) for name in ("store", "ledger_tiles")}
        configure(folder / "coordinator.toml", **shared, cosign_interval=60)
        site.coordinator("ledger", "init")
        other = shutil.copytree(folder, tmp_path / "second")
        configure(other / "coordinator.toml", listen=address, metrics_listen="", ledger_listen="", channels_listen="")
        configure(site.layout.worker / "worker.toml", coordinator=address)
        first = site.cluster.coordinator
        second = replace(first, command=[*first.command[:-1], str(other)], log=tmp_path / "second.log")
        try:
            site.cluster.start([*site.cluster.processes, second])
            site.client("key", "create", KEY)
            for _ in range(5):
                site.run_job()  # the owner verifies that the ledger has the release
            site.client("ledger", "verify")
        finally:
            site.cluster.stop()
            second.stop()
