"""Tests revocation on a cluster: running jobs stop, the ledger records it, and lifting it restores service."""

from __future__ import annotations

import contextlib
import hashlib
import json
import sqlite3
from pathlib import Path
from typing import Any

import pytest

from keyquorum.cli import run
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_local.layout import Layout
from tests.support.agents import push
from tests.support.ceremonies import refused
from tests.support.cluster import Running, eventually
from tests.support.software import write

pytestmark = pytest.mark.slow


def operator(running: Running, capfd: pytest.CaptureFixture[str], *arguments: str, status: int = 0) -> dict[str, Any]:
    layout = running.layout
    options = ["--profile", str(layout.profile), "--passphrase-file", str(layout.owner_passphrase), "--json"]
    capfd.readouterr()
    assert run([*arguments, *options]) == status
    found: dict[str, Any] = json.loads(capfd.readouterr().out)
    return found


def hardware_of(layout: Layout) -> str:
    """Return the name of the cluster's only machine in the inventory."""
    custodian = layout.custodian(layout.custodians[0][0])
    envelope = (custodian / "bulletins" / "inventory.json").read_bytes()
    body: dict[str, Any] = dict(peek_bulletin(envelope).body)
    (machine,) = body["machines"]
    return f"sev-snp:{machine['hardware']['sev-snp'][0]}"


def test_a_machine_revoked_in_the_middle_of_a_job_stops_and_serves_again_once_lifted(
    running: Running, job: Path, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    (job / "input.json").write_text('{"text": "until it is revoked", "seconds": 8}')
    hardware = hardware_of(running.layout)
    with running.connect() as client:
        submitted = client.submit(job, key=running.key, regions=[running.region])
        eventually(lambda: client.job(submitted.id).state == "running", "the job runs")
        made = operator(running, capfd, "revoke", "hardware", hardware, "--reason", "stolen from the rack")
        try:
            assert made["jobs"] == [submitted.id]
            assert {each["version"] for each in made["custodians"]} == {made["version"]}
            # The worker stops the job and wipes its files. The job waits, and the revoked machine gets no jobs.
            eventually(lambda: client.job(submitted.id).state == "ready", "the job waits for another worker")
            eventually(lambda: _said(running, "job lost"), "the worker stopped the job")
            assert operator(running, capfd, "revoke", "list")["revoked"][0]["subject"] == hardware
            eventually(lambda: _in_ledger(running, hardware) == 1, "the ledger shows it")
            again = operator(running, capfd, "revoke", "hardware", hardware, "--reason", "twice", status=1)
            assert again["error"]["reason"] == "EXISTS"
        finally:
            operator(running, capfd, "revoke", "hardware", hardware, "--reason", "it was found", "--lift")
        result = client.result(submitted.id)
        assert json.loads(result.files["result.json"]) == {"echo": "until it is revoked"}


def test_a_revoked_job_is_over_for_everybody(running: Running, job: Path, capfd: pytest.CaptureFixture[str]) -> None:
    (job / "input.json").write_text('{"text": "nobody reads this", "seconds": 30}')
    with running.connect() as client:
        submitted = client.submit(job, key=running.key, regions=[running.region])
        eventually(lambda: client.job(submitted.id).state == "running", "the job runs")
        made = operator(running, capfd, "revoke", "job", submitted.id, "--reason", "the owner asked for it")
        assert made["jobs"] == [submitted.id]
        assert client.job(submitted.id).state == "cancelled"
        with pytest.raises(KeyquorumError) as caught:
            client.result(submitted.id)
        assert caught.value.reason in (Reason.REVOKED, Reason.STATE, Reason.JOB_FAILED)
        # Other jobs are not affected.
        (job / "input.json").write_text('{"text": "another one"}')
        other = client.submit(job, key=running.key, regions=[running.region])
        assert json.loads(client.result(other.id).files["result.json"]) == {"echo": "another one"}


def _in_ledger(running: Running, subject: str) -> int:
    """Count the leaves about the subject in the ledger's database."""
    digest = hashlib.sha256(subject.encode()).hexdigest()
    with contextlib.closing(sqlite3.connect(running.layout.coordinator / "ledger.db")) as database:
        rows = database.execute("SELECT leaf FROM ledger_leaves").fetchall()
    return sum(digest in bytes(data).decode() for (data,) in rows)


def _said(running: Running, text: str) -> bool:
    return text in running.cluster.worker.log.read_text()


def test_a_revoked_owner_deletes_and_adds_nothing(running, capfd, tmp_path, job):
    source = write(tmp_path / "source", {"a.csv": "1"})
    with running.connect() as client:
        push(running, client, source, "left-behind")
        ended = client.submit(job, key=running.key, regions=["ch"])
        client.cancel(ended.id)
        owner = client.job(ended.id).manifest.owner_identity.fingerprint
        operator(running, capfd, "revoke", "owner", owner, "--reason", "has left")
        try:
            refused(Reason.REVOKED, client.data_remove, "left-behind")
            refused(Reason.REVOKED, client.delete, ended.id)
            refused(Reason.REVOKED, push, running, client, source, "another")
        finally:
            operator(running, capfd, "revoke", "owner", owner, "--reason", "is back", "--lift")
        assert client.data_set("left-behind").complete
