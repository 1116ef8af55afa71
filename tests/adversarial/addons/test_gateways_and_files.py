"""Gateways and sealing keys' files, after their profile has learned of a new roster or an ended epoch."""

import asyncio
import shutil
import time
from base64 import b64encode
from contextlib import asynccontextmanager

import httpx
import pytest

from keyquorum.addons.gateway.config import Options
from keyquorum.addons.gateway.process import serving
from keyquorum.cli import run
from tests.support.bed.cluster import ABOUT, connect, running_cluster, scene
from tests.support.client_world import job_folder
from tests.support.custodian import PASSPHRASE, new_roster
from tests.support.keys.earlier_quorums import LIARS, approved, forge, grow, stub, zeros
from tests.support.keys.held_requests import hold_answers
from tests.support.processes.gateway import allow

__all__ = ["running_cluster", "scene"]
pytestmark = pytest.mark.slow


@asynccontextmanager
async def gateway(client, folder):
    token = allow(folder / "g.toml", "app", "key-1", reuse="5m", **ABOUT)
    unused = {"tls": None, "metrics_listen": "", "kubernetes_socket": None, "kubernetes_key": ""}
    options = Options(config=folder / "g.toml", listen="127.0.0.1:0", timeout=15, check_every=600, **unused)
    async with serving(options, client) as urls, httpx.AsyncClient(trust_env=False, timeout=60) as http:

        def call(route, **body):
            url = f"{urls['transit']}/v1/transit/{route}/key-1"
            return asyncio.create_task(http.put(url, json=body, headers={"X-Vault-Token": token}))

        yield call


def follow(scene, client):
    """Another process pins the new roster in the profile's file."""
    c, path = scene.committee, client.profile.path
    path.write_text(path.read_text().replace(client.profile.roster.digest, c.roster.digest))
    assert client._session.profile.roster.digest == c.roster.digest  # as each check of a key reads it


async def test_a_gateway_with_the_new_roster_encrypts_under_no_earlier_rule(scene, tmp_path):
    await scene.running.server.changes.take_offers(decide=True)
    async with connect(scene) as client, gateway(client, tmp_path) as call:
        held, free = hold_answers(stub(client))
        first = call("encrypt", plaintext="")
        await held.wait()
        await grow(scene)
        follow(scene, client)
        later = call("encrypt", plaintext="bmV3")
        await asyncio.sleep(0.5)
        free.set()
        await first
        assert (await later).json()["data"]["key_version"] == 2


async def test_a_gateway_with_the_new_roster_takes_no_answer_of_replaced_keys(scene, tmp_path):
    async with connect(scene) as client, gateway(client, tmp_path) as call:
        forged = forge(client.cipher("key-1", name="key-1", **ABOUT)._scope, 1, b"forged")
        ciphertext, honest = f"vault:v1:{b64encode(forged).decode()}", stub(client).Derive
        zeros(scene, keys := stub(client), scene.committee.quorum, 1)
        held, free = hold_answers(keys)
        first = call("decrypt", ciphertext=ciphertext)
        await held.wait()
        keys.Derive = honest
        for name in scene.committee.ids:
            await scene.down(name)
        for name in LIARS:
            shutil.rmtree(scene.committee.directory(name))
            new_roster(scene.committee, replace=name)
        follow(scene, client)
        later = call("decrypt", ciphertext=ciphertext)
        await asyncio.sleep(0.5)
        free.set()
        await first
        assert (await later).json().get("data") is None


@pytest.mark.sampled(1)
@pytest.mark.parametrize("command", ["seal", "job pack"])
async def test_a_profile_refuses_an_epoch_that_it_has_destroyed(scene, tmp_path, monkeypatch, capsys, command):
    async with connect(scene) as client:
        key = await client.key_export("key-1")
        await client.key_rotate("key-1")
        await approved(scene, client.key_destroy("key-1", 1))
    assert key.not_after > time.time() + 86400
    (tmp_path / "k").write_bytes(key.encoded)
    monkeypatch.setenv("KEYQUORUM_PASSPHRASE", PASSPHRASE)
    own = "--name n" if command == "seal" else f"--job-key {tmp_path}/job.key"
    line = f"{command} {job_folder(tmp_path / 'job')} {own} --to {tmp_path}/k --out {tmp_path}/out"
    await asyncio.to_thread(run, f"{line} --classification internal --profile {client.profile.path}".split())
    assert "retired or destroyed" in capsys.readouterr().err
    assert not (tmp_path / "out").exists()
