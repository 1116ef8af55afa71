"""The library on a real cluster: in programs that fork, deleting a job, and during a rotation."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

import keyquorum
from keyquorum.cli import run
from keyquorum.cluster import keys

pytestmark = pytest.mark.slow

FORKING = """
import multiprocessing, keyquorum

client = keyquorum.connect()

def epoch(key):
    with client:
        return client.key(key).epoch

def in_fork(key):
    with multiprocessing.get_context("fork").Pool(1) as pool:
        try:
            return pool.apply_async(epoch, [key]).get(60)
        except keyquorum.KeyquorumError as error:
            return error

assert in_fork("e2e") >= 1
assert in_fork("missing").reason == "UNKNOWN_KEY"
assert client.key("e2e")
assert "spawn" in in_fork("e2e").next_step
assert epoch("e2e") >= 1
"""


def test_a_client_works_after_a_fork_or_says_what_to_do(running):
    environment = {**os.environ, "KEYQUORUM_PROFILE": str(running.layout.profile)}
    done = subprocess.run([sys.executable, "-c", FORKING], env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


def test_a_job_runs_with_its_region_in_capitals_and_is_deleted(running, job):
    with running.connect() as client:
        week = {"wall_seconds": 7 * 86400}  # the policy allows a window of two weeks
        submitted = client.submit(job, key=running.key, regions=running.region.upper(), resources=week)
        with client.result(submitted, timeout="90s") as result:
            assert "result.json" in result.files
        assert list(running.layout.root.rglob(f"{submitted.id}*"))
        assert client.delete(submitted)
        with pytest.raises(keyquorum.StateError, match="no such job"):
            client.job(submitted)
        for folder in (running.layout.coordinator, client.profile.state_dir):
            assert not list(folder.rglob(f"{submitted.id}*"))


def test_a_client_that_knows_an_older_epoch_gets_the_key_of_the_newest(running):
    with running.connect() as client:

        def check(epoch=None):
            return client.derive_key("data", "a", key="library", classification="research", epoch=epoch).key_check

        client.key_create("library")
        first = check()
        assert check() == first
        rotated = client.key_rotate("library")
        assert check() == check(rotated.epoch) != first == check(1)


async def test_errors_name_the_valid_keys_and_the_clock_that_differs(running, job):
    profile, secret = keyquorum.load_profile(running.layout.profile), running.layout.owner_passphrase.read_text()
    async with keyquorum.AsyncClient(profile, passphrase=secret, clock=lambda: time.time() + 3650) as client:
        with pytest.raises(keyquorum.StateError, match=(await client.keys())[0].key_id):
            await client.submit(job, key="missing", regions=running.region)
        with pytest.raises(keyquorum.RefusedError) as refused:
            await client.submit(job, key=running.key, regions=running.region)
    assert "the owner's clock is 1 h" in refused.value.next_step
    assert " ahead of the coordinator's" in refused.value.next_step


def test_commands_and_the_library_work_with_an_unlocked_identity(running, job, tmp_path, monkeypatch):
    def command(line):
        return run([*line.split(), "--profile", str(running.layout.profile)])

    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("KEYQUORUM_PASSPHRASE", raising=False)
    with tempfile.TemporaryDirectory(dir="/tmp") as sockets:  # their paths must be short
        monkeypatch.setenv("XDG_RUNTIME_DIR", sockets)
        assert command(f"unlock --expires 10m --passphrase-file {running.layout.owner_passphrase}") == 0
        assert command(f"key export {running.key} --out key.kqpub") == 0
        assert command("seal job/input.json --to key.kqpub --out sealed --name a --classification research") == 0
        assert command("data decrypt sealed back") == 0
        assert (tmp_path / "back").read_bytes() == (job / "input.json").read_bytes()
        with keyquorum.connect(running.layout.profile) as client:
            submitted = client.submit(job, key=running.key, regions=running.region, name="while unlocked")
            with client.result(submitted, timeout="90s") as result:
                assert "result.json" in result.files
            assert client.job(submitted).name == "while unlocked"
            assert run(["lock"]) == 0
            with pytest.raises(keyquorum.RefusedError, match="locked again"):
                client.decrypt("sealed", "again")


def test_a_certificate_is_verified_once_but_custodians_are_asked_each_time(running, tmp_path, monkeypatch):
    verify, ask = Mock(wraps=keys.verify_certificate), AsyncMock(wraps=keys._ask)
    monkeypatch.setattr(keys, "verify_certificate", verify)
    monkeypatch.setattr(keys, "_ask", ask)
    opened = Mock(wraps=keys.open_certificate)
    monkeypatch.setattr(keys, "open_certificate", opened)

    def fresh(**changes):
        return replace(keyquorum.load_profile(running.layout.profile), state_dir=tmp_path, **changes)

    for _ in range(2):
        with keyquorum.connect(fresh()) as client:
            client.key(running.key)
    assert (verify.call_count, ask.call_count) == (1, 2)
    envelope, profile = opened.call_args.args[0], fresh()
    forged = json.loads(envelope)
    forged["signatures"] = forged["signatures"][2:]
    for _ in range(2):
        with pytest.raises(keyquorum.RefusedError, match="SIGNATURE"):
            keys.open_certificate(json.dumps(forged).encode(), profile)
    verify.reset_mock()
    other = Mock(wraps=profile.roster, digest="0" * 64, custodians=profile.roster.custodians)
    keys.open_certificate(envelope, fresh(roster=other, earlier={}))
    assert verify.call_count == 1
