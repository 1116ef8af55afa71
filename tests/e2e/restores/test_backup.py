"""Tests backup on a real cluster: a running custodian is backed up, destroyed, restored and put back in service."""

from __future__ import annotations

import asyncio
import json
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from keyquorum_custodian.operator.client import fetch_status
from keyquorum_local.layout import program
from tests.support import forked
from tests.support.cluster import eventually
from tests.support.processes.operated import Operated, operated

LOST = "de-1"


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Operated]:
    with operated(tmp_path_factory.mktemp("backed-up") / "local") as found:
        yield found


def _restored(running: Operated) -> bool:
    found = asyncio.run(fetch_status(running.layout.custodian(LOST)))
    return any("RESTORED" in warning for warning in found["warnings"])


def test_a_wrecked_custodian_comes_back_from_its_backup_and_its_twin_does_not(
    running: Operated, job: Path, tmp_path: Path
) -> None:
    layout, cluster = running.layout, running.cluster
    passphrase = tmp_path / "vault.passphrase"
    passphrase.write_text("a vault's own\n")
    vault = ["--recipient-passphrase-file", str(passphrase)]
    backup, key, operators = tmp_path / "de-1.backup", tmp_path / "vault", tmp_path / "operators.json"
    shutil.copy(layout.custodian("ch-1") / "operators.json", operators)
    running.client("key", "create", "k1")
    with running.connect() as client:
        submitted = client.submit(job, key="k1", regions=[running.region])
        first = json.loads(client.result(submitted.id).files["result.json"])

    _run("backup", "keygen", str(key), *vault)
    made = running.custodian(LOST, "backup", "--to", f"{key}.pub", "--out", str(backup))
    assert [(each["key_id"], each["state"], each["seeds"]) for each in made["epochs"] if each["key_id"] == "k1"] == [
        ("k1", "active", 6)
    ]
    assert not _run("backup", "verify", str(backup))["signature_checked"]
    verified = _run("backup", "verify", str(backup), "--recipient-key", str(key), "--operators", str(operators), *vault)
    assert verified["seeds_checked"]
    assert verified["operators_checked"]

    # The backup lacks this change. The others testify to it, so the restored custodian must read it in the ledger.
    running.client(
        "revoke", "worker", "ab" * 32, "--unknown", "--reason", "x", "--operator-key", str(running.operator_keys[1])
    )
    cluster.custodians[LOST].kill()
    twin = tmp_path / "twin"
    shutil.move(layout.custodian(LOST), twin)
    unlocks = twin / layout.passphrase(LOST).name
    restored = running.custodian(
        LOST, "restore", str(backup), "--recipient-key", str(key), "--operators", str(operators), *vault,
        "--passphrase-file", str(unlocks),
    )  # fmt: skip
    for name in ("policy.json", "inventory.json", "reference-values.json"):
        assert (layout.custodian(LOST) / "bulletins" / name).read_bytes() == (twin / "bulletins" / name).read_bytes()
    shutil.copy(unlocks, layout.passphrase(LOST))
    signed = running.change_roster("--card", restored["card"])
    running.install_roster(signed)
    cluster.custodians[LOST] = cluster._custodian(LOST)
    running.restart(*cluster.processes)
    running.client("roster", "follow", str(signed))
    assert _restored(running)
    with running.connect() as client:  # the others serve meanwhile
        other = client.submit(job, key="k1", regions=[running.region])
        assert LOST not in client.result(other.id).custodians
    (request,) = running.pending(LOST)
    assert (request["kind"], request["request_id"]) == ("restore", restored["request"])
    running.approve(LOST)
    eventually(lambda: not _restored(running), "a coordinator brings it back by itself", 60)

    shutil.copy(signed, twin / "roster.json")
    done = forked.run(
        [*program("keyquorum-custodian"), "serve", "--dir", str(twin),
         "--passphrase-file", str(unlocks)],
        stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip
    assert done.returncode == 1
    assert "identity on disk is not the one in the roster" in done.stderr

    # Stop two others, so that the restored custodian is needed. It must derive the same key as before.
    for name in ("ch-2", "jp-1"):
        cluster.custodians[name].stop()
    shutil.rmtree(layout.root / "state", ignore_errors=True)  # the owner asks the custodians again
    with running.connect() as client:
        result = client.result(submitted.id, timeout=90)
        assert json.loads(result.files["result.json"]) == first
    cluster.start([cluster.custodians["ch-2"], cluster.custodians["jp-1"]])


def _run(*arguments: str) -> dict[str, object]:
    done = forked.run(
        [*program("keyquorum-custodian"), *arguments, "--json"],
        stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip
    assert done.returncode == 0, (done.stdout, done.stderr)
    found: dict[str, object] = json.loads(done.stdout)
    return found
