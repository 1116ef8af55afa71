"""A custodian's folder is stolen from a real cluster. Two operators renew its keys with the guided command. The copy is
then worthless, while jobs and data go on."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from keyquorum_local.cluster import Process
from keyquorum_local.layout import program
from tests.support import forked
from tests.support.cluster import eventually
from tests.support.processes.operated import Operated, operated

pytestmark = pytest.mark.slow

VICTIM = "de-1"
OTHERS = ("ch-1", "ch-2", "is-1", "jp-1")


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Operated]:
    with operated(tmp_path_factory.mktemp("renewed") / "local", without_port={VICTIM}) as found:
        yield found


def second_desk(running: Operated, folder: Path) -> Path:
    """The profile of the operator ``per``, on a machine of its own."""
    layout = running.layout
    folder.mkdir()
    for name in ("roster.json", "operators.json", "per.key.json"):
        shutil.copy(layout.root / name, folder)
    command = [*program("keyquorum-coordinator"), "issue-cert", "--dir", str(layout.coordinator), "--role", "operator"]
    forked.run([*command, "--name", "per", "--out", str(folder)], check=True, capture_output=True, timeout=60)
    profile, _, _ = layout.profile.read_text().replace('drill = "drill.pub.json"\n', "").partition("\n[owner]")
    section = 'name = "per"\nkey = "per.key.json"\ntls_certificate = "per-cert.pem"\ntls_key = "per-key.pem"\n'
    (folder / "profile.toml").write_text(f"{profile}\n[operator]\n{section}")
    return folder / "profile.toml"


def answer(running: Operated, job: str) -> Any:
    with running.connect() as client:
        return json.loads(client.result(job, timeout=300).files["result.json"])


def works_under(running: Operated, digest: str, *names: str) -> bool:
    with running.connect() as client:
        found = {each.custodian: each for each in client.status().custodians}
    return all(found[name].serving and found[name].roster_digest == digest for name in names)


@pytest.mark.release_check
@pytest.mark.timeout(1200)
def test_a_stolen_folder_is_worthless_after_one_command_and_work_goes_on(
    running: Operated, job: Path, tmp_path: Path
) -> None:
    layout, cluster = running.layout, running.cluster
    per = second_desk(running, tmp_path / "per")
    for key in ("k1", "k2"):
        running.client("key", "create", key)
    with running.connect() as client:
        before = client.submit(job, key="k1", regions=[running.region]).id
        client.wait(before)
        cluster.worker.stop()
        meanwhile = client.submit(job, key="k1", regions=[running.region]).id
    plain, sealed = tmp_path / "plain", tmp_path / "sealed"
    plain.write_text("a private record\n")
    running.client("data", "encrypt", str(plain), str(sealed), "--key", "k2", "--classification", "research",
                   "--name", "cohort")  # fmt: skip

    cluster.custodians[VICTIM].stop()
    copy = tmp_path / "copy"
    shutil.copytree(layout.custodian(VICTIM), copy)
    cluster.start([cluster.custodians[VICTIM]])

    # The custodian's admin makes new keys while it is running.
    made = running.custodian(VICTIM, "rekey")
    assert (made["custodian"], made["made"]) == (VICTIM, True)
    assert running.custodian(VICTIM, "rekey") == {**made, "made": False}
    card = str(shutil.copy(made["card"], tmp_path / "card.json"))

    # The cluster's operators sign, one after the other.
    unseen = running.client("renew", card, status=1)["error"]
    assert (unseen["reason"], VICTIM in unseen["next_step"]) == ("APPROVAL", True)
    first = running.client("renew", card, "--yes")
    assert (first["stage"], first["missing_signatures"], first["fingerprint"]) == ("signatures", 1, made["fingerprint"])
    assert running.client("renew", card, "--yes") == first, "asked again, it is where it was"
    shared = per.parent / "from-ops.json"
    shutil.copy(first["roster"]["file"], shared)

    def second(*options: str, status: int = 0) -> dict[str, Any]:
        return running.client("renew", card, "--profile", str(per), *options, status=status, profile=False)

    signed = second("--roster", str(shared), "--yes", "--no-wait")
    assert (signed["stage"], signed["roster"]["version"]) == ("install", 2)
    assert set(signed["waiting"]) == {"coordinator", VICTIM, *OTHERS}

    # Everyone installs it, and restarts in the order that the command says.
    roster = per.parent / "roster-2.json"
    running.install_roster(roster)
    running.restart(cluster.custodians[VICTIM])
    running.restart(cluster.coordinator)
    running.client("roster", "follow", str(roster))
    digest = signed["roster"]["sha256"]
    eventually(lambda: works_under(running, digest, VICTIM), "the coordinator reaches it by its new certificate", 120)
    assert set(second("--no-wait")["waiting"]) == set(OTHERS)
    for name in OTHERS:
        running.restart(cluster.custodians[name])
    done = second()
    assert (done["stage"], done["waiting"]) == ("done", {})
    assert [(each["key_id"], each["epoch"], each["error"]) for each in done["keys"]] == [
        ("k1", 2, None),
        ("k2", 2, None),
    ]
    assert [each["command"].split(" --reason")[0] for each in done["open"]] == [
        "keyquorum key destroy k1 --epoch 1",
        "keyquorum key destroy k2 --epoch 1",
        f"keyquorum revoke roster {first_roster(copy)}",
    ]
    assert second()["keys"] == done["keys"], "asked again, it rotates nothing"

    # Data still opens, and jobs still work: finished ones, started ones and new ones.
    cluster.start([cluster.worker])
    with running.connect() as client:
        after = client.submit(job, key="k1", regions=[running.region])
        assert after.job.epoch == 2
    for each in (before, meanwhile, after.id):
        assert answer(running, each) == {"echo": "a secret of the owner 4711"}
    assert running.client("data", "decrypt", str(sealed), str(tmp_path / "again"))["epoch"] == 1
    assert (tmp_path / "again").read_text() == plain.read_text()

    # The stolen copy does not start under the new roster. Under the old roster, no other service talks to it.
    passphrase = ["--passphrase-file", str(copy / layout.passphrase(VICTIM).name)]
    old = (copy / "roster.json").read_bytes()
    shutil.copy(roster, copy / "roster.json")
    command = [*program("keyquorum-custodian"), "serve", "--dir", str(copy), *passphrase]
    refused = forked.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=120, check=False)
    assert refused.returncode == 1
    assert "identity on disk is not the one in the roster" in refused.stderr
    (copy / "roster.json").write_bytes(old)
    cluster.custodians[VICTIM].stop()
    thief = Process("thief", command, layout.logs / "thief.log", cluster.custodians[VICTIM].environment)
    cluster.start([thief])
    try:
        with running.connect() as client:
            rotated = client.key_rotate("k1")
            assert (rotated.epoch, rotated.absent) == (3, (VICTIM,))
            last = client.submit(job, key="k1", regions=[running.region]).id
            result = client.result(last, timeout=300)
            assert VICTIM not in result.custodians
            assert not works_under(running, digest, VICTIM)
        shown = forked.run(
            [*program("keyquorum-custodian"), "status", "--dir", str(copy), "--json"],
            stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=120, check=True,
        )  # fmt: skip
        held = json.loads(shown.stdout)
        assert {(each["key_id"], each["epoch"]) for each in held["keys"]} == {("k1", 1), ("k2", 1)}
        assert held["releases"] == 0
    finally:
        thief.stop()
    cluster.start([cluster.custodians[VICTIM]])
    # No admin has seen its new keys yet. Three of the four others have all its seeds.
    eventually(lambda: bool(running.pending(OTHERS[0])), "the repair begins", 120)
    assert not holds(running, "k1", 3, VICTIM)
    running.approve(*OTHERS[:3])
    eventually(lambda: holds(running, "k1", 3, VICTIM), "the real one is repaired", 120)


def first_roster(folder: Path) -> str:
    from keyquorum_core.operators.roster import peek_roster

    return peek_roster((folder / "roster.json").read_bytes()).digest


def holds(running: Operated, key: str, epoch: int, custodian: str) -> bool:
    with running.connect() as client:
        found = {each.custodian: each for each in client.status().custodians}
    return (key, epoch) in found[custodian].holds
