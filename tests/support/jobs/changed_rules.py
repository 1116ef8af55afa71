"""Jobs and services that run while the quorum's rule changes."""

import asyncio
import tempfile
from dataclasses import replace
from pathlib import Path

import pytest

from keyquorum_gpu_worker.sandbox.scratch import choose_base
from keyquorum_gpu_worker.worker import Worker
from tests.support.agents import describe
from tests.support.bed.cluster import connect, next_roster
from tests.support.client_world import job_folder
from tests.support.keys.earlier_quorums import approved, bobs_profile, give_policy, push
from tests.support.keys.invented_epochs import agents_config


@pytest.fixture(autouse=True)
def impatient(monkeypatch):
    monkeypatch.setattr("keyquorum_core.release.answers.Answers.worth_asking_again", lambda self: False)
    monkeypatch.setattr("keyquorum_gpu_worker.jobs.job._RUN_SECONDS", 0)


async def change_rule(scene, count):
    await next_roster(scene, rule={"at_least": count})
    async with connect(scene) as client:
        await approved(scene, client.key_rotate("key-1", renew=True))


async def granted(scene, tmp_path, **terms):
    """A job folder that uses a new data set of alice, which bob may use."""
    async with connect(scene) as alice:
        await push(scene, alice, tmp_path)
        made = await alice.grant_create("d", to="bob", until="1d", unrestricted=True, **terms)
    folder = job_folder(tmp_path / "job")
    with (folder / "job.toml").open("a") as file:
        file.write(f'[data]\n{made.grant.data_sha256} = "/data/d"\n')
    return folder


async def submit(scene, folder):
    async with bobs_profile(scene) as bob:
        return await bob.submit(folder, key="key-1", classification="personal", regions="CH")


async def attempt(scene, job, folder, scratch):
    scene.running.server.job_requests.dispatcher._held_up.clear()
    worker = Worker(replace(agents_config(scene, folder), scratch=scratch))
    await asyncio.to_thread(worker.prepare)
    try:
        return await worker.one(job.id)
    finally:
        await worker.close()


EGRESS = '@id("out") permit (principal, action == Action::"egress", resource) when { context.destination == "*" };'


@pytest.fixture
async def model(scene, tmp_path):
    """The folder of a service whose data is under epoch 1."""
    async with connect(scene) as alice:
        await push(scene, alice, tmp_path)
    give_policy(scene, EGRESS, version=40)
    folder = describe(tmp_path / "model", "model", 'shared = true\ndata = ["d"]', 'sev-snp.image = "worker"')
    settings = folder / "service.toml"
    settings.write_text(settings.read_text().replace('"eu"', '"CH"'))
    return folder


async def rewrap(scene):
    """Returns the epochs that the service needs afterwards."""
    async with connect(scene) as alice:
        await alice.data_rewrap("d")
        (service,) = (each for each in (await alice.status()).prospects if each.kind == "service")
    return service.epochs


@pytest.fixture
def scratch():
    with tempfile.TemporaryDirectory(dir=choose_base(None)) as name:
        Path(name).chmod(0o755)
        yield Path(name)
