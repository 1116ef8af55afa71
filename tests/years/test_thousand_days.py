"""``make years``: 1,000 days of a cluster of real processes, operated as the manual says.

Release 0.1 creates the cluster, so the certificates in its roster end on day 825. The clock moves while the services
run. Certificates that last ten years are renewed twice in ``tests/e2e/cluster/test_certificate_renewal.py``.

One service and one grant must work on every day that the clock stops at. ``make years EVENTS="grow_the_cluster"`` tries
only the named events, from day 200 on.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import time
import tomllib
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_local.layout import CLUSTER, REGION, WORKER, _choose_ports, open_layout
from keyquorum_local.migration.rosters import migrate
from tests.support import releases
from tests.support.cluster import eventually
from tests.support.outside.softhsm import MODULE, a_token, needs_softhsm
from tests.support.processes.aging import Aging
from tests.support.processes.hospital import Hospital
from tests.support.processes.mixed import release_source

pytestmark = [
    pytest.mark.release_check,
    pytest.mark.timeout(3600),
    needs_softhsm,
]

STEP = 100
PART = os.environ.get("KEYQUORUM_EVENTS", "").split()
RESTORED, WITH_HSM, NEWCOMER = "de-1", "jp-1", "no-1"
HEIR = "clinic"
ARCHIVE, ROLLING = "archive", "rolling"
"""Operators rotate the first key, which keeps all epochs. The second rotates and erases its epochs by itself."""
CREATE = """
import pathlib, sys
from keyquorum_local import cluster, layout
with cluster.Cluster(layout.create(pathlib.Path(sys.argv[1]))):
    pass
"""
CONTROLS = {
    "name": "years",
    "title": "Research with data sets and services",
    "classifications": {
        "research": {
            "description": "research",
            "logging": "ledger",
            "development_hardware": True,
            "regions": [REGION],
            "data_sets": True,
            "services": True,
            "maximum_lifetime": "366d",
        }
    },
    "ceremonies": {
        "enrol": {"operators": 1},
        "rotate": {"operators": 1, "scheduled": True},
        "destroy": {"operators": 1, "scheduled": True},
    },
}


def test_after_1000_days_all_keys_work_and_all_data_can_be_read(tmp_path):
    old = {**os.environ, "PYTHONPATH": release_source(releases.FIRST, tmp_path / "source")}
    subprocess.run([sys.executable, "-c", CREATE, tmp_path / "cluster"], env=old, check=True)
    migrate(open_layout(tmp_path / "cluster"), int(time.time()))
    token = a_token()
    site = Aging(open_layout(tmp_path / "cluster"))
    site.move_into_token(WITH_HSM, token.label)
    events = {
        200: lose_a_custodian,
        300: do_the_yearly_work,
        400: grow_the_cluster,
        500: lose_the_coordinator,
        600: do_the_yearly_work,
        700: lose_the_hsm,
        800: lose_an_owner,
        900: do_the_yearly_work,
    }
    days = range(0, 1001, STEP)
    if PART:
        named = {event.__name__: event for event in events.values()}
        days = events = {200 + 10 * number: named[name] for number, name in enumerate(PART)}
    certificates = defaultdict(set)
    with site.cluster as cluster:
        finish_the_migration(site)
        site.client("key", "create", ARCHIVE, "--retain", "3650d")
        site.client("key", "create", ROLLING, "--rotate-after", "190d", "--retain", "120d", "--recoverable")
        files, hospital = [site.encrypt(ROLLING)], Hospital(site, ROLLING)
        for number, day in enumerate(days):
            # Services run for up to 300 days. The worker looks at its certificate only once in a real hour.
            restarted = cluster.processes[number % 6], cluster.worker
            print(f"\nday {day}: restart {restarted[0].name}", end="", flush=True)
            site.go_to(day)
            site.restart(*restarted)
            site.settle()
            site.client("key", "ceremonies")  # the operator's certificate is renewed when it is used
            if day in events:
                print(",", events[day].__name__.replace("_", " "), end="", flush=True)
                events[day](site, hospital)
            hospital.check()
            assert hospital.states().count("active") == 1
            files.append(site.encrypt(ARCHIVE))
            site.client("data", "rewrap", files[0])
            for file in (*site.layout.root.rglob("*-cert.pem"), site.layout.coordinator / "clients-ca.pem"):
                certificates[file].add(file.read_bytes())

        assert site.client("cluster", "status")["expires"] == {}
        if PART:
            return
        assert [each["state"] for each in epochs(site, ROLLING)].count("destroyed") >= 3
        site.client("ledger", "verify")
        for name in ("ch-1", "ch-2"):  # now every release needs both custodians that were lost
            cluster.custodians[name].stop()
        shutil.rmtree(site.layout.root / "state")
        for file in files:
            site.read(file)
        for key in (ARCHIVE, ROLLING):
            site.run_job(key)
        hospital.check()

    root, coordinator = site.layout.root, site.layout.coordinator
    callers = root / "alice-cert.pem", root / "ops-cert.pem", site.layout.worker / f"{WORKER}-cert.pem"
    for file in (*callers, coordinator / "clients-ca.pem"):
        assert len(certificates[file]) >= 4, file
    for name in cluster.custodians.keys() - {NEWCOMER}:  # its certificates last ten years
        for file in site.layout.custodian(name).glob("*-cert.pem"):
            assert len(certificates[file]) >= 2, file
    assert len(certificates[coordinator / "tls-cert.pem"]) == 2
    assert [each.name for each in cluster.processes if '"traceback"' in each.log.read_text()] == []


def epochs(site, key):
    return site.client("key", "show", key)["epochs"]


def restart_services(site):
    site.restart(site.cluster.coordinator, *site.cluster.custodians.values())


def sign_policies(site, custodians):
    """docs/guides/operator/policy.md"""
    controls, compiled = site.new_path().with_suffix(".yaml"), site.new_path()
    controls.write_text(json.dumps(CONTROLS))
    site.client("policy", "controls", "compile", controls, "--out", compiled)
    roster = "--cluster", CLUSTER, "--roster", site.layout.coordinator / "roster.json"
    for names, places in ((custodians, list(map(site.layout.custodian, custodians))), ((), [site.layout.coordinator])):
        present, made = places[0] / "bulletins/policy.json", site.new_path()
        version = 1 + peek_bulletin(present.read_bytes()).version
        custodian_options = [word for name in names for word in ("--custodian", name)]
        site.client(
            "policy", "sign", compiled, *roster, "--version", version, *custodian_options, *site.signed, "--out", made
        )
        for place in places:
            Path(shutil.copy(made, site.new_path())).replace(place / "bulletins/policy.json")


def finish_the_migration(site):
    """docs/guides/operator/migration.md"""
    site.settle()
    sign_policies(site, list(site.cluster.custodians))
    site.renew_bulletins("--roster", site.layout.coordinator / "roster.json")


def while_admins_approve(site, custodians, *command):
    """Each admin approves at most once. Returns those who were not asked, because the epoch is older than they are."""
    waiting = list(custodians)
    with ThreadPoolExecutor(1) as pool:
        ceremony = pool.submit(site.client, *command)
        while waiting and not ceremony.done():
            waiting = [name for name in waiting if not site.approve_pending(name)]
        ceremony.result()
    return waiting


def grow_the_cluster(site, hospital):
    """docs/guides/custodian/custodian.md and docs/guides/operator/rosters.md: from "3 of 5" to "4 of 6"."""
    cluster, folder, model = site.cluster, site.layout.custodian(NEWCOMER), site.layout.custodian("ch-1")
    named = "--id", NEWCOMER, "--jurisdiction", "NO", "--cluster", CLUSTER
    site.run("keyquorum-custodian", "init", "--dir", folder, *named, "--listen", f"127.0.0.1:{_choose_ports(1)[0]}")
    shutil.copy(site.layout.owner_passphrase, site.layout.passphrase(NEWCOMER))
    copy_public_files(model, folder)
    cluster.custodians[NEWCOMER] = cluster._custodian(NEWCOMER)
    cluster.custodians[NEWCOMER].environment |= site.clock.environment
    sign_policies(site, list(cluster.custodians))
    rule = site.new_path()
    rule.write_text(json.dumps({"at_least": 4, "jurisdictions": 2}))
    site.change_roster("--card", folder / "card.json", "--quorum", rule)
    restart_services(site)
    site.settle()
    assert not while_admins_approve(site, cluster.custodians, "key", "rotate", ARCHIVE, "--fresh")
    while_admins_approve(site, cluster.custodians, "key", "rotate", ROLLING, "--fresh")  # the first approval covers it
    hospital.check()  # before its owner has done anything
    hospital.move_to_the_newest_epoch()


def copy_public_files(old, new):
    for public in ("bulletins", "owners"):
        shutil.copytree(old / public, new / public, dirs_exist_ok=True)
    shutil.copy(old / "operators.json", new)


def lose_an_owner(site, hospital):
    """docs/guides/operator/owners.md. The hospital's key file is lost, so the operators give its name to an heir."""

    def shown():
        return site.client("identity", "show", hospital.person)

    (site.layout.root / f"{hospital.person}.key.json").unlink()
    hospital.admit(HEIR)
    site.client("identity", "transfer", "--owner", hospital.person, "--to", HEIR, "--yes")
    hospital.run("identity", "accept", hospital.person, "--yes", person=HEIR, acts_for="")
    eventually(lambda: shown()["transfers"][0]["earliest"], "the waiting period begins", 120)
    site.go_to(site.day + 8)
    site.settle()
    eventually(lambda: shown()["controller"] == HEIR, "the heir controls the name", 120)
    hospital.check()  # before the heir has done anything
    hospital.person = HEIR
    hospital.renew()


def do_the_yearly_work(site, hospital):
    site.renew_bulletins()
    site.coordinator("renew-authority")
    site.change_roster("--certificates")
    site.restart(site.cluster.coordinator)
    site.settle()
    site.run_job(ARCHIVE)  # the custodians still have their old certificates
    site.restart(*site.cluster.custodians.values())
    site.settle()
    site.client("key", "rotate", ARCHIVE)
    hospital.renew()


def lose_a_custodian(site, _):
    """docs/guides/custodian/backup.md"""
    eventually(lambda: len(epochs(site, ROLLING)) > 1, "the rotation that is due", 120)
    # That rotation can fall into this custodian's restart. With new keys, its repair would need the other admins.
    eventually(lambda: not any(each["stale"] for each in epochs(site, ROLLING)), "the repair after the rotation", 120)
    vault, backup = site.new_path(), site.new_path()
    unlock = "--recipient-passphrase-file", site.layout.owner_passphrase
    site.run("keyquorum-custodian", "backup", "keygen", vault, *unlock)
    site.custodian(RESTORED, "backup", "--to", f"{vault}.pub", "--out", backup)
    site.cluster.custodians[RESTORED].kill()
    shutil.rmtree(site.layout.custodian(RESTORED))
    site.run_job(ARCHIVE)

    operators = "--operators", site.layout.root / "operators.json"
    card = site.custodian(RESTORED, "restore", backup, "--recipient-key", vault, *unlock, *operators)["card"]
    site.change_roster("--card", card)
    restart_services(site)
    site.approve(RESTORED)
    site.settle()
    for key in (ARCHIVE, ROLLING):
        site.client("key", "rotate", key)


def lose_the_coordinator(site, _):
    """docs/guides/coordinator/ledger.md. The backup lacks a job, a rotation and their ledger entries.

    The store is in the same folder, so the job's result is lost, and the status must say so.
    """
    process, folder, backup = site.cluster.coordinator, site.layout.coordinator, site.new_path()
    process.stop()
    shutil.copytree(folder, backup)
    site.restart(process)
    site.settle()
    epoch = site.client("key", "rotate", ARCHIVE)["epoch"]
    site.run_job(ARCHIVE)
    file = site.encrypt(ARCHIVE)
    size = site.coordinator("status")["ledger"]["size"]
    process.kill()
    shutil.rmtree(folder)

    backup.rename(folder)
    site.restart(process)
    site.settle()
    eventually(lambda: "in the ledger, but not in the store" in losses(site), "the status reports the loss", 120)
    assert site.coordinator("status", status=1)["ledger"]["size"] >= size
    eventually(lambda: epochs(site, ARCHIVE)[0]["epoch"] == epoch, "the coordinator learns the newest epoch", 120)
    site.read(file)


def losses(site):
    findings = site.coordinator("status", status=None)["findings"]
    return "\n".join(each["text"] for each in findings if each["about"] == "lost")


def lose_the_hsm(site, _):
    """docs/guides/incidents/custodian-loss.md. The seeds were in the token, so there is no backup."""
    process, folder, old = site.cluster.custodians[WITH_HSM], site.layout.custodian(WITH_HSM), site.new_path()
    spare = a_token()
    tokens = Path(spare.environment["SOFTHSM2_CONF"]).parent / "tokens"
    shutil.rmtree(max(tokens.iterdir(), key=lambda token: len(list(token.iterdir()))))  # the one with keys
    eventually(lambda: "cannot release keys" in site.findings(WITH_HSM), "the status names the custodian", 120)
    site.run_job(ARCHIVE)

    process.stop()
    folder.rename(old)
    listen = tomllib.loads((old / "custodian.toml").read_text())["listen"]
    named = "--id", WITH_HSM, "--jurisdiction", "JP", "--cluster", CLUSTER, "--listen", listen
    site.custodian(WITH_HSM, "init", *named, "--lock", "pkcs11-seeds", "--module", MODULE, "--token", spare.label)
    copy_public_files(old, folder)
    site.change_roster("--card", folder / "card.json")
    restart_services(site)
    site.settle()
    admins = list(site.cluster.custodians)
    for key in (ARCHIVE, ROLLING):
        for each in (each for each in reversed(epochs(site, key)) if each["state"] != "destroyed"):
            order = "key", "repair", key, "--epoch", each["epoch"], "--custodian", WITH_HSM, "--replace"
            admins = while_admins_approve(site, admins, *order)  # one approval covers all epochs
        site.client("key", "rotate", key)
    assert not admins
