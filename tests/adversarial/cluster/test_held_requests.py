"""The coordinator holds a key request until the caller's roster is replaced or has ended.

The custodians keep their keys, and so stand for thieves of the earlier roster's keys.
"""

from functools import partial

import pytest

from keyquorum.cluster import key_release
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_gpu_worker.services.leasing import Leasing
from tests.support.bed.cluster import (
    ABOUT,
    connect,
    fails,
    next_roster,
    running_cluster,
    scene,
    without_previous_rules,
)
from tests.support.client_world import job_folder
from tests.support.keys.held_requests import end, rekey, renew
from tests.support.keys.invented_epochs import EarlierQuorum, agents_config
from tests.support.logs.rewriting import before_next_answer

__all__ = ["running_cluster", "scene"]
pytestmark = pytest.mark.slow


async def held(scene, folder, work, meanwhile):
    async def change_roster():
        meanwhile(scene, client.profile)

    async with connect(scene) as client:
        if work == "sealed file":
            await scene.run(await scene.plan(CeremonyKind.ROTATE))
            assert (await client.encrypt("key-1", b"data", folder / "sealed", **ABOUT)).sealed
        before_next_answer(scene, "Jobs/Open" if work == "job" else "Keys/Derive", change_roster)
        if work == "job":
            await client.submit(job_folder(folder / "job"), key="key-1")
        elif work == "data key":
            (await client.data_key("key-1", **ABOUT)).close()
        elif work == "cipher":
            await client.cipher("key-1", stock=0, **ABOUT).encrypt(b"secret")
        else:
            await client.decrypt(folder / "sealed", folder / "plain")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("work", ["job", "data key", "cipher", "sealed file"])
async def test_a_client_takes_no_key_after_the_end_of_its_roster(scene, tmp_path, work):
    await fails(Reason.EXPIRED, held(scene, tmp_path, work, end))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("work", ["job", "data key", "sealed file"])
async def test_a_client_takes_no_key_from_replaced_custodians(scene, tmp_path, work):
    with pytest.raises(KeyquorumError, match=r"custodian|signature"):
        await held(scene, tmp_path, work, rekey)


async def test_a_job_takes_no_key_under_a_replaced_rule(scene, tmp_path, monkeypatch):
    without_previous_rules(monkeypatch)
    await fails(Reason.QUORUM_RULE, held(scene, tmp_path, "job", partial(renew, quorum={"at_least": 3})))


async def test_a_job_goes_on_with_the_custodians_that_remain(scene, tmp_path, monkeypatch):
    ask = key_release._ask

    async def delayed(*given, **named):
        monkeypatch.setattr(key_release, "_ask", ask)
        await ask(*given, **named)
        await scene.down("no-1")
        scene.committee.directory("no-1").rename(tmp_path / "replaced")
        await next_roster(scene, replace="no-1")
        client.profile.advance([(scene.committee.folder / "roster.json").read_bytes()])

    async with connect(scene) as client:
        monkeypatch.setattr(key_release, "_ask", delayed)
        made = await client.submit(job_folder(tmp_path / "job"), key="key-1")
        assert len(made.custodians) == 2


async def test_an_agent_takes_no_lease_after_the_end_of_its_roster(scene, tmp_path):
    committee, certificate = scene.committee, (await scene.running.server.ceremonies.key("key-1", 1)).certificate
    thieves = EarlierQuorum(committee, certificate, committee.roster, Identity.generate())
    agent = Leasing(agents_config(scene, tmp_path / "agent"), "agent-1")

    def delayed(*given, **named):
        agent._rosters._clock = lambda: committee.roster.expires_at
        return thieves.stream(*given, **named)

    agent._stub, agent.link.stream = thieves, delayed
    try:
        await agent.fetch("alice/model")
        await fails(Reason.EXPIRED, agent.lease())
    finally:
        await agent.close()
