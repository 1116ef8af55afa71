"""A service keeps a header of its data that its own custodians can open, through several changes of the rule (G6)."""

import pytest

from keyquorum_gpu_worker.agent.leasing import Leasing
from tests.adversarial.callers.test_runs_under_two_rules import change_rule, impatient, next_roster
from tests.adversarial.promises.test_keys_as_stated import connect, older, scene
from tests.adversarial.promises.test_real_epochs import agents_config
from tests.adversarial.reports.test_earlier_quorums import approved, give_policy, grow, push
from tests.support.agents import describe

__all__ = ["impatient", "older", "scene"]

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
