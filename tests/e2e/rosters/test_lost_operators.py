"""An operator's key is lost on a real cluster, and the commands of the runbook bring every key back to work."""

from __future__ import annotations

import contextlib
import json
import shutil
import sqlite3
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import typer.main
from click.testing import CliRunner

from keyquorum.cluster.files.keyfiles import create_keys
from keyquorum_core.crypto.keywrap import load_keys
from keyquorum_custodian.cli import app
from tests.support.cluster import eventually
from tests.support.processes.operated import Operated, operated
from tests.support.scenes.lost_operators import renew_documents, wait_a_week

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
ALL = ("ch-1", "ch-2", "de-1", "is-1", "jp-1")
DECIDING = ALL[:4]


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Operated]:
    with operated(tmp_path_factory.mktemp("lost") / "local") as found:
        yield found


def operators(running: Operated, name: str, *arguments: object, status: int = 0) -> dict[str, Any]:
    """``keyquorum-custodian operators …`` in this process, for a running custodian: there are many of them."""
    where = ["--dir", str(running.layout.custodian(name)), "--json"]
    done = CliRunner().invoke(typer.main.get_command(app), ["operators", *map(str, arguments), *where])
    assert done.exit_code == status, done.output
    found: dict[str, Any] = json.loads(done.stdout)
    return found


def alarms(running: Operated) -> set[tuple[str, str]]:
    with contextlib.closing(sqlite3.connect(running.layout.coordinator / "ledger.db")) as database:
        rows = [json.loads(bytes(leaf)) for (leaf,) in database.execute("SELECT leaf FROM ledger_leaves")]
    return {(each["alarm"], each["seat"]) for each in rows if each["type"] == "alarm"}


@pytest.mark.release_check
def test_a_job_runs_on_an_old_key_after_new_operators_were_installed(
    running: Operated, job: Path, tmp_path: Path
) -> None:
    layout, cluster = running.layout, running.cluster
    running.client("key", "create", "k1")
    ops, per = map(str, running.operator_keys)
    Path(per).unlink()  # the key is lost with his laptop; the roster requires both operators
    passphrase = layout.owner_passphrase.read_text()
    create_keys(layout.root, "eva", "operator", passphrase)
    eva = str(layout.root / "eva.key.json")
    keys = ["--operator-key", ops, "--operator-key", eva]
    old, new = tmp_path / "old.json", tmp_path / "new.json"
    shutil.copy(layout.coordinator / "roster.json", old)
    running.client("roster", "change", str(old), "--drop-operator", "per", "--operator-pub",
                   str(layout.root / "eva.pub.json"), *keys, "--out", str(new), profile=False)  # fmt: skip
    refused = running.client("roster", "follow", str(new), status=1)["error"]
    assert refused["reason"] == "SIGNATURE_MISSING"

    # Custodians announce the new roster publicly.
    for name in DECIDING:
        said = operators(running, name, "announce", new, "--yes")
        assert any("operator eva, fingerprint" in line for line in said["differences"])
    assert operators(running, "ch-1", "sign", new, status=1)["error"]["reason"] == "STATE"
    assert any("NEW OPERATORS" in each for each in running.custodian("ch-1", "status")["warnings"])
    expected = {("new-operators", f"custodian/{name}") for name in DECIDING}
    eventually(lambda: expected <= alarms(running), "the ledger shows all announcements", 40)

    def findings() -> list[Any]:
        return [each for each in running.client("cluster", "status")["findings"] if "new operators" in each["text"]]

    assert {each["about"] for each in findings()} == set(DECIDING)

    # A week later they sign, and everybody installs it.
    for name in ALL:
        cluster.custodians[name].stop()
    for name in DECIDING:
        wait_a_week(layout.custodian(name), layout.passphrase(name).read_text().strip())
    cluster.start(list(cluster.custodians.values()))
    copies = [tmp_path / f"{name}.json" for name in DECIDING]
    for name, copy in zip(DECIDING, copies, strict=True):
        shutil.copy(new, copy)
        assert operators(running, name, "sign", copy)["signed_at"]
    signed = tmp_path / "signed.json"
    running.client("roster", "merge", *map(str, copies), "--out", str(signed), profile=False)
    people = [load_keys(Path(each).read_bytes(), passphrase) for each in (ops, eva)]
    for place in (*map(layout.custodian, ALL), layout.coordinator):
        renew_documents(place / "bulletins", people, int(time.time()))
    operators(running, ALL[0], "accept", signed, "--yes")  # the command before `install`
    for name in ALL[1:]:
        line = ["install", str(signed), "--yes", "--dir", str(layout.custodian(name))]
        assert "Installed." in CliRunner().invoke(typer.main.get_command(app), line).output
    roster, pins = tmp_path / "roster.json", tmp_path / "operators.json"
    running.client("roster", "follow", str(signed), "--from", str(old), "--out", str(roster), "--operators-out",
                   str(pins), profile=False)  # fmt: skip
    for place in (layout.coordinator, layout.worker):
        shutil.copy(roster, place / "roster.json")
        shutil.copy(pins, place / "operators.json")
    running.restart(*cluster.processes)
    followed = running.client("roster", "follow", str(signed))
    assert (followed["version"], followed["operators"]) == (2, ["eva", "ops"])

    with running.connect() as client:
        submitted = client.submit(job, key="k1", regions=[running.region])
        result = client.result(submitted.id, timeout=90)
        assert json.loads(result.files["result.json"]) == {"echo": "a secret of the owner 4711"}
    assert running.client("key", "rotate", "k1")["epoch"] == 2
    assert not findings()
