#!/usr/bin/env python3
# mypy: ignore-errors
# This script runs against the packages of an earlier release, which mypy does not see.
"""Writes test data with the code of an old release: a small cluster, and files that later releases must still open.

    python scripts/make_release_data.py 6fa53a4 tests/data/release_1
    python scripts/make_release_data.py 9fa55e6 tests/data/release_2
    python scripts/make_release_data.py eb8594e tests/data/release_3
    python scripts/make_release_data.py c2e0a057 tests/data/release_4
    python scripts/make_release_data.py 61fd0ffc tests/data/release_5

The script gets the release's source from git and runs itself again with it, in the current virtual environment. It
starts a local cluster, uses it like owners and operators, and stops it with work unfinished. All files are in one
archive, and the README next to it describes them. Keys are random, so that each run writes different bytes.

Key files use the passphrase below with the fastest Argon2id settings. TLS certificates are valid from 2020 for a
hundred years, because TLS always uses the machine's clock, not that of a test.

From release 0.5 on, the cluster is that of ``tests/support/life``, which has one of everything. It has its own
passphrase, and moves the clock of TLS too.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import json
import os
import runpy
import shutil
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

PASSPHRASE = "only for tests"  # noqa: S105
THREE = (("ch-1", "CH"), ("de-1", "DE"), ("is-1", "IS"))
FIVE = (("ch-1", "CH"), ("de-1", "DE"), ("is-1", "IS"), ("jp-1", "JP"), ("no-1", "NO"))
VALID_FROM, VALID_DAYS = 1_577_836_800, 36_500
JOB = """\
import os, pathlib, time
text = pathlib.Path("input.txt").read_text()
print("the input says", text)
time.sleep(600 if text == "long" else 0)
(pathlib.Path(os.environ["KEYQUORUM_OUTPUT"]) / "result.txt").write_text(text.upper())
"""
SETTINGS = """\
entrypoint = ["python", "main.py"]
classification = "research"
evidence = ["sev-snp"]
[resources]
cpus = 1
memory_mib = 512
gpus = 0
wall_seconds = 900
output_mib = 8
"""
PIPELINE = """\
name = "cohort"
dataset = "clinic"
[keys]
key = "demo"
classification = "research"
[columns.patient]
do = "tokenize"
[columns.age]
do = "generalise"
bins = [18, 65]
[types]
age = "int64"
"""


# -- with the current code ---------------------------------------------------------------------------------------------


def run_release(commit: str, out: Path) -> None:
    """Extracts the release's source and runs this script with it."""
    sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
    from tests.support import releases

    with tempfile.TemporaryDirectory(prefix="keyquorum-release-") as folder:
        path = releases.python_path(releases.extract(commit, Path(folder)))
        out.mkdir(parents=True, exist_ok=True)
        if commit in (releases.FIRST, releases.SECOND, releases.THIRD, releases.FOURTH):
            command = [sys.executable, str(Path(__file__).resolve()), "--write", commit, str(out.absolute())]
            subprocess.run(command, env={**os.environ, "PYTHONPATH": path}, cwd=folder, check=True)
        else:
            write_life(path, Path(folder, "life"), out)


def write_life(python_path: str, root: Path, out: Path) -> None:
    from tests.support.life import live

    live(root, "fill", "back_up_the_coordinator", python_path=python_path)
    for leftover in (*root.glob("[0-9]*.*"), root / "main" / "early.backup"):
        leftover.unlink()
    pack(root, out)


def pack(root: Path, out: Path) -> None:
    with tarfile.open(out / "data.tar.xz", "w:xz", preset=6) as archive:
        for path in sorted(root.iterdir()):
            archive.add(path, path.name)


# -- with the release's code -------------------------------------------------------------------------------------------


def make_keys_cheap_and_certificates_lasting() -> None:
    from keyquorum_core.crypto import keywrap

    tls = import_module("keyquorum_protos.wire.tls")  # its path in the releases

    wrap, create = keywrap.wrap, tls.CertificateAuthority.create
    keywrap.wrap = lambda *given, **named: wrap(*given, **{**named, "opslimit": 1, "memlimit": 8 << 10})
    tls.CertificateAuthority.create = lambda cluster, *, now: create(cluster, now=VALID_FROM, days=VALID_DAYS)
    if first := getattr(tls, "_builder", None):  # release 0.1
        tls._builder = lambda cluster, role, name, key, *_: first(cluster, role, name, key, VALID_FROM, VALID_DAYS)
        return
    certificates = import_module("keyquorum_protos.wire.certificates")  # its path in the releases

    builder, dates = certificates._builder, (VALID_FROM, VALID_FROM + VALID_DAYS * 86400)
    certificates._builder = lambda names, subject, key, *_, **named: builder(names, subject, key, *dates, **named)


def run_command(name: str, arguments: list[str]) -> None:
    """Runs a command of the release with the settings above."""
    make_keys_cheap_and_certificates_lasting()
    sys.argv = [name, *arguments]
    importlib.import_module(f"{name.replace('-', '_')}.cli").main()


def program(name: str) -> list[str]:
    return [sys.executable, __file__, "--command", name]


def ask(*command: str) -> dict[str, object]:
    """Runs a command and returns its JSON output."""
    environment = {**os.environ, "KEYQUORUM_PASSPHRASE": PASSPHRASE, "KEYQUORUM_RECIPIENT_PASSPHRASE": PASSPHRASE}
    done = subprocess.run([*command, "--json"], env=environment, stdout=subprocess.PIPE, check=False)
    if done.returncode:
        sys.exit(f"{' '.join(command)}: {done.stdout.decode()}")
    return json.loads(done.stdout)


def write(commit: str, out: Path) -> None:
    make_keys_cheap_and_certificates_lasting()
    with tempfile.TemporaryDirectory(prefix="keyquorum-data-") as folder:
        root = Path(folder)
        writers = {"6fa53a4": write_first, "9fa55e6": write_second, "eb8594e": write_third, "c2e0a057": write_fourth}
        facts = writers[commit](root)
        facts |= {"commit": commit, "written_at": int(time.time()), "passphrase": PASSPHRASE}
        (root / "facts.json").write_text(json.dumps(facts, indent=1, sort_keys=True) + "\n")
        pack(root, out)


def lay_out(folder: Path):
    """Creates a cluster of three custodians, any two of which are a quorum."""
    from keyquorum_local import layout as local

    console_script = local.program
    local.program, local.secrets = program, SimpleNamespace(token_urlsafe=lambda size: PASSPHRASE)
    layout = local.create(folder, custodians=THREE, quorum={"at_least": 2})
    local.program = console_script
    return layout


def back_up(folder: Path, vault: Path) -> None:
    """Makes a backup of is-1, and its recipient's key."""
    custodian = program("keyquorum-custodian")
    vault.mkdir()
    ask(*custodian, "backup", "keygen", str(vault / "vault"))
    ask(*custodian, "backup", "--offline", "--dir", str(folder / "custodians" / "is-1"), "--to",
        str(vault / "vault.pub"), "--out", str(vault / "is-1.backup"))  # fmt: skip


# -- release 0.4 -------------------------------------------------------------------------------------------------------


def write_fourth(root: Path) -> dict[str, object]:
    """Writes the data of release 0.3 with the formats that 0.4 added, such as the records in the store."""
    os.environ["XDG_STATE_HOME"] = str(root / "state")
    return write_second(root, use_fourth)


def use_fourth(running, files: Path) -> dict[str, object]:
    """Adds a job with a private manifest, a cancelled job and a token mapping."""
    from tests.support.json_members import write_job

    facts = use_third(running, files)
    job = write_job(files / "private")
    with running.connect() as client:
        facts["private"] = client.submit(job, key="demo", regions=["eu"], private=True).id
        client.result(facts["private"]).close()
        facts["cancelled"] = client.submit(job, key="demo", regions=["eu"], not_before=int(time.time()) + 3600).id
        client.cancel(facts["cancelled"])
    (files / "table").mkdir()
    prepare_table(running.layout, files / "table")
    return facts


# -- release 0.3 -------------------------------------------------------------------------------------------------------


def write_third(root: Path) -> dict[str, object]:
    """As for release 0.2, in a cluster whose ledger decides."""
    os.environ["XDG_STATE_HOME"] = str(root / "state")  # the key of the packed job
    return write_second(root, use_third)


def use_third(running, files: Path) -> dict[str, object]:
    """Adds a small secret, a derived key, a rewrapped data set and a team."""
    plain, sealed = files / "cohort.csv", files / "moved.kqs"
    with running.connect() as client:
        secret = client.cipher("demo", classification="research").encrypt(b"hunter2")
        derived = client.derive_key("data", "disk", key="demo", classification="research")
        client.key_create("moving")
        client.encrypt("moving", plain, sealed, classification="research", name="moved")
        client.data_push(sealed)
        client.key_rotate("moving")
    sealed.unlink()
    keyquorum, profile = program("keyquorum"), ["--profile", str(running.layout.profile)]
    ask(*keyquorum, "data", "rewrap", "--all", "--key", "moving", *profile)
    ask(*keyquorum, "team", "add", "hospital", "--expires", "10d", "--may", "decrypt", *profile)
    return {"secret": secret.hex(), "key_check": derived.key_check.hex()}


# -- release 0.2 -------------------------------------------------------------------------------------------------------


def write_second(root: Path, more: Callable[..., dict[str, object]] = lambda *_: {}) -> dict[str, object]:
    """Two owners share data. The cluster is killed while an agent runs a service.

    ``more`` adds the data of a later release, and returns its facts.
    """
    from keyquorum_local.cluster import Cluster
    from tests.support.agents import Agent
    from tests.support.cluster import Running
    from tests.support.json_members import write_job

    two_owners = runpy.run_path(str(Path(__file__).resolve().parents[1] / "tests/support/processes/two_owners.py"))
    layout, files = lay_out(root / "cluster"), root / "files"
    client_options, sealing_key = ["--profile", str(layout.profile)], str(files / "demo.kqpub")
    with Cluster(layout) as cluster:
        facts = two_owners["share"](layout, files)
        with Running(layout, cluster).connect() as client:
            facts["finished"] = client.submit(files / "granted", key="demo", regions=["eu"]).id
            client.result(facts["finished"]).close()
        ask(*program("keyquorum"), "key", "export", "demo", "--out", sealing_key, *client_options)
        pack = ["job", "pack", str(write_job(files / "packed")), "--to", sealing_key, "--region", "eu"]
        facts["packed"] = ask(*program("keyquorum"), *pack, "--out", str(files / "job.kqj"), *client_options)["job_id"]
        facts |= more(Running(layout, cluster), files)
        with Agent(layout, "run", "hospital/kept", instance="web-1") as agent:
            agent.ready()
            for process in reversed(cluster.processes):
                process.kill()
    shutil.rmtree(agent.config)
    shutil.rmtree(layout.logs)
    layout.logs.mkdir()
    back_up(layout.root, root / "vault")
    return facts


# -- release 0.1 -------------------------------------------------------------------------------------------------------


def write_first(root: Path) -> dict[str, object]:
    facts = use_cluster(root / "cluster", root)
    facts["derived"] = {"cluster": leave_ceremonies(root / "cluster"), "five": make_five(root / "five")}
    restore_one(root / "cluster", root / "restored", root / "vault")
    return facts


def use_cluster(folder: Path, scratch: Path) -> dict[str, object]:
    """Runs a cluster of three custodians. Makes keys, data files, jobs, a drill, a revocation and a second roster."""
    from keyquorum_core.ceremony.key_policy import KeyPolicy
    from keyquorum_local import layout as local
    from keyquorum_local.cluster import Cluster
    from tests.support.cluster import Running, eventually

    console_script, layout = local.program, lay_out(folder)
    fill_ledger(layout.coordinator)
    job, notes, data = scratch / "job", scratch / "notes.txt", folder / "data"
    job.mkdir()
    data.mkdir()
    (job / "main.py").write_text(JOB)
    (job / "job.toml").write_text(SETTINGS)
    notes.write_text("notes that stay at home\n")
    facts: dict[str, object] = {"notes": notes.read_text()}
    client_options = ["--profile", str(layout.profile)]

    def submit(client: object, text: str) -> str:
        (job / "input.txt").write_text(text)
        return client.submit(job, key="demo", regions=[local.REGION]).id

    with Cluster(layout) as cluster:
        running = Running(layout, cluster)
        with running.connect() as client:
            client.key_create("demo")
            client.encrypt("demo", notes, data / "epoch-1.kqd", classification="research")
            facts["finished"] = submit(client, "first")
            with client.result(facts["finished"]) as result:
                facts["result"] = {name: text.decode() for name, text in result.files.items()}
                (data / "release.tlog-proof").write_bytes(result.proof)
            prepare_table(layout, data)
            client.key_rotate("demo")
            client.encrypt("demo", notes, data / "epoch-2.kqd", classification="research")
            client.key_create("canary", policy=KeyPolicy(canary=True, retain_seconds=0))
            (data / "drill-report.json").write_bytes(client.drill_run("split-view").envelope)
        ask(*console_script("keyquorum"), "revoke", "owner", "5e" * 32, "--reason", "left", *client_options)

        second = folder / "second.json"
        ask(*console_script("keyquorum"), "roster", "change", str(folder / "roster.json"), "--expires", "400",
            "--operator-key", str(folder / "ops.key.json"), "--out", str(second))  # fmt: skip
        for place in (layout.coordinator, layout.worker, *(layout.custodian(name) for name, _ in THREE)):
            shutil.copy(second, place / "roster.json")
        cluster.stop()
        cluster.start()
        ask(*console_script("keyquorum"), "roster", "follow", str(second), *client_options)
        second.unlink()

        with running.connect() as client:
            for key in ("stale", "delivered", "activated", "consented", "unwanted"):
                client.key_create(key)
            client.key_rotate("consented")
            facts["running"], facts["waiting"] = submit(client, "long"), submit(client, "next")
            eventually(lambda: client.job(facts["running"]).state == "running", "the job runs")
            ask(*console_script("keyquorum"), "ledger", "export", str(data / "ledger"), *client_options)
            cluster.custodians["is-1"].stop()
            client.key_rotate("stale")
            cluster.worker.kill()
    shutil.rmtree(job)
    notes.unlink()
    shutil.rmtree(layout.logs)
    layout.logs.mkdir()
    return facts


def fill_ledger(coordinator: Path) -> None:
    """Adds enough leaves to the ledger for its first full tile, which is written to a file."""
    from keyquorum_coordinator.config import load_config
    from keyquorum_coordinator.ledger.setup import open_log

    log, now = open_log(load_config(coordinator)), int(time.time())
    leaves = [
        import_module("keyquorum_core.leaves.types").RosterInUse(
            roster_sha256="5e" * 32, roster_version=1, custodians=3, expires_at=now, time=now - 256 + number
        )
        for number in range(256)
    ]
    log.add([(b"%d" % number, leaf.to_bytes()) for number, leaf in enumerate(leaves)])
    log.close()


def prepare_table(layout, data: Path) -> None:
    """Makes a table with tokens for patients, the mapping to reverse them, and a privacy budget."""
    from keyquorum_local.layout import program as console_script

    pipeline, table = data / "cohort.toml", data / "cohort.csv"
    pipeline.write_text(PIPELINE)
    table.write_text("patient,age\np1,17\np2,40\np1,70\n")
    prepare, profile = [*console_script("keyquorum"), "prepare"], ["--profile", str(layout.profile)]
    ask(*prepare, "budget", "clinic", "--set", "1", *profile)
    ask(*prepare, "run", str(pipeline), str(table), str(data / "prepared.csv"), "--mapping", str(data / "mapping"),
        *profile)  # fmt: skip


def committee_of(folder: Path):
    """Returns the custodians of the stopped cluster. They can be opened in this process."""
    from keyquorum_core.crypto.keywrap import load_keys
    from keyquorum_core.crypto.signing import peek_payload
    from keyquorum_core.operators.roster import ROSTER_TYPE, Roster
    from tests.support.custodian import Committee

    envelope = (folder / "coordinator" / "roster.json").read_bytes()
    keys = [load_keys((folder / f"{name}.key.json").read_bytes(), PASSPHRASE) for name in ("ops", "alice")]
    roster = Roster.parse(peek_payload(envelope, ROSTER_TYPE, "roster"))
    return Committee(folder / "custodians", roster, envelope, *keys, None, SimpleNamespace(size=0), time.time)


def derived(committee) -> dict[str, str]:
    """Returns the root that the custodians derive from each epoch of each key, in hex, always for the same context.

    Epochs that too few custodians use are left out.
    """
    from keyquorum_core.errors import MalformedError
    from tests.support.ceremonies import derived_by_holders

    found = {}
    for key_id, epoch in sorted(
        {(row.key_id, row.epoch) for each in committee.nodes.values() for row in each.keystore.epochs()}
    ):
        with contextlib.suppress(MalformedError):
            found[f"{key_id} {epoch}"] = derived_by_holders(committee, epoch, key_id).hex()
    return found


def leave_ceremonies(folder: Path) -> dict[str, str]:
    """Leaves ceremonies whose coordinator stopped in the middle, and one that was cancelled after its confirmation.

    Returns the derived roots of the epochs.
    """
    from tests.support.ceremonies import Destroy, Make, Rebuild

    committee = committee_of(folder)
    committee.open_all()
    database = folder / "coordinator" / "coordinator.db"
    for ceremony, calls in (
        (Make(committee, committee.plan("new-proposed")), 3),
        (Make(committee, committee.plan("new-delivered")), 6),
        (Make(committee, committee.plan("new-confirmed")), 9),
        (Make.rotate(committee, "delivered"), 6),
        (Make.rotate(committee, "activated"), 10),
        (Rebuild(committee, "stale", 2, "is-1"), 5),
        (Destroy(committee, "consented", 1).approve(), 3),
        (Destroy(committee, "unwanted", 1), 3),
    ):
        asyncio.run(drive(committee, database, ceremony.envelope, calls))
    cancelled = Make(committee, committee.plan("new-cancelled")).confirm()
    cancelled.cancel()
    found = derived(committee)
    committee.close()
    return found


async def drive(committee, database: Path, plan: bytes, calls: int) -> None:
    """Runs a ceremony until the coordinator stops, after the answer to its ``calls``-th call."""
    from tests.support.direct import DirectFanout, DirectLink, open_database
    from tests.support.fuses import Death

    made = []

    class Link(DirectLink):
        async def call(self, method, request):
            if len(made) == calls:
                raise Death
            made.append(method)
            try:
                return await super().call(method, request)
            finally:
                if len(made) == calls:
                    raise Death

    asyncio.get_running_loop().set_exception_handler(lambda loop, context: None)
    stored = open_database(database)
    # Releases before 0.4 have one class for both protocols.
    manager = import_module("keyquorum_coordinator.ceremonies.manager")  # its path in the releases
    make = getattr(import_module("tests.support.direct"), "ceremonies_of", manager.Ceremonies)
    ceremonies = make(stored, DirectFanout(committee, Link))
    with contextlib.suppress(Death):
        async for _ in ceremonies.run(plan):
            pass
    await ceremonies.close()
    stored.close()


def restore_one(folder: Path, restored: Path, vault: Path) -> None:
    """Makes a backup of is-1, restores the custodian from it, and makes a roster with the restored one."""
    custodian, vault_key = program("keyquorum-custodian"), vault / "vault"
    restored.mkdir()
    backup, operators = vault / "is-1.backup", folder / "operators.json"
    back_up(folder, vault)
    ask(*custodian, "restore", str(backup), "--recipient-key", str(vault_key), "--operators", str(operators), "--dir",
        str(restored / "is-1"))  # fmt: skip
    ask(*program("keyquorum"), "roster", "change", str(folder / "coordinator" / "roster.json"), "--card",
        str(restored / "is-1" / "card.json"), "--operator-key", str(folder / "ops.key.json"), "--out",
        str(restored / "roster.json"))  # fmt: skip


def make_five(folder: Path) -> dict[str, str]:
    """Makes five custodians with a quorum of three. One of them was absent when the second epoch was made.

    Another one has a worker in quarantine, and an alarm about the ledger that its admin has cleared.
    """
    from keyquorum_core.errors import Reason, RefusedError
    from keyquorum_custodian.operator import ledger_alarms
    from tests.support.ceremonies import Make
    from tests.support.custodian import build_committee

    committee = build_committee(folder, FIVE, {"at_least": 3})
    committee.generate()
    Make.rotate(committee, "key-1", present=[name for name in committee.ids if name != "no-1"]).activate()
    found = derived(committee)
    node = committee.open("ch-1")
    node.quarantine.put(reason=Reason.MEASUREMENT, message="another image", now=int(time.time()), workers=["5e" * 32])
    committee.ledger.fill(3)
    committee.ledger.bring(node.witness)
    with contextlib.suppress(RefusedError):
        node.witness.update(committee.ledger.fork(2).update(3))
    committee.close()
    ledger_alarms.clear_offline(committee.directory("ch-1"), PASSPHRASE, 1, "a rehearsal", int(time.time()))
    return found


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["--command", name, *arguments]:
            run_command(name, arguments)
        case ["--write", commit, out]:
            write(commit, Path(out))
        case [commit, out]:
            run_release(commit, Path(out))
        case _:
            sys.exit(__doc__)
