"""A service keeps a header of its data that its own custodians can open, through several changes of the rule (G6)."""

import pytest

from keyquorum_gpu_worker.services.leasing import Leasing
from tests.support.bed.cluster import connect, next_roster, running_cluster, scene
from tests.support.jobs.changed_rules import EGRESS, change_rule, impatient, model, rewrap
from tests.support.keys.earlier_quorums import approved, give_policy, grow
from tests.support.keys.invented_epochs import agents_config

__all__ = ["impatient", "model", "running_cluster", "scene"]
pytestmark = pytest.mark.slow


async def test_it_keeps_its_lease_if_it_and_both_headers_have_three_rules(scene, model, tmp_path):
    await change_rule(scene, 3)
    async with connect(scene) as alice:
        await alice.service_create(model, key="key-1", until="1d")
    await grow(scene, epoch=3)
    await change_rule(scene, 4)
    give_policy(scene, EGRESS, version=51)
    agent = Leasing(agents_config(scene, tmp_path / "agent"), "agent-1")
    try:
        await agent.fetch("alice/model")
        await agent.lease()
        epochs = await rewrap(scene)
        await agent.lease()
    finally:
        await agent.close()
    assert epochs == (1, 2)


async def test_a_header_of_an_erased_epoch_makes_room_for_the_next(scene, model):
    async with connect(scene) as alice:
        await approved(scene, alice.key_rotate("key-1"))
        await alice.service_create(model, key="key-1", until="1d")
    await change_rule(scene, 3)
    assert await rewrap(scene) == (1, 2)
    await change_rule(scene, 2)
    async with connect(scene) as alice:
        await approved(scene, alice.key_destroy("key-1", 1))
    assert await rewrap(scene) == (2, 4)
    await change_rule(scene, 3)
    assert await rewrap(scene) == (2, 4)


async def test_a_rewrap_warns_if_it_leaves_data_under_the_earlier_rule(scene, model, tmp_path, caplog):
    async def warnings():
        async with connect(scene) as alice:
            assert (await alice.data_rewrap("d")).epoch == (await alice.rewrap(tmp_path / "d.kqs")).epoch == 1
        return caplog.text.count("epoch 1 of key key-1 has the earlier custodians or rule")

    assert await warnings() == 0
    await next_roster(scene, rule={"at_least": 3})
    assert await warnings() == 2
