"""``cluster apply --wait`` ends with "Every key is ready for new work" when nothing is awaited. That must be true."""

import dataclasses

import pytest

from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.errors import KeyquorumError
from tests.support.bed.cluster import (
    ABOUT,
    awaited_keys,
    connect,
    next_roster,
    running_cluster,
    scene,
    without_previous_rules,
)
from tests.support.bed.lies import (
    rewrite_epoch_list,
)
from tests.support.keys.erasures import approved

__all__ = ["running_cluster", "scene"]
pytestmark = pytest.mark.slow


async def awaited(scene):
    async with connect(scene) as client:
        return await awaited_keys(scene, dataclasses.replace(await client.status(), roster_pinned=True))


async def takes_no_work(scene):
    async with connect(scene) as client:
        with pytest.raises(KeyquorumError):
            await client.data_key("key-1", **ABOUT)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("lie", ["hidden", "retired"])
async def test_a_key_that_only_a_liar_still_holds(scene, monkeypatch, lie):
    """The two honest custodians list what new ones do: the ledger has the epoch, and they lack it."""

    def lack_epoch(listed):
        del listed.epochs[:]
        listed.lacking.append("key-1/1")

    def deny_epoch(listed):
        listed.epochs[0].retired_at = 1
        if lie == "hidden":
            del listed.epochs[:]

    for name, edit in {"ch-1": lack_epoch, "is-1": lack_epoch, "no-1": deny_epoch}.items():
        rewrite_epoch_list(scene, name, edit)
    without_previous_rules(monkeypatch)
    await next_roster(scene, rule={"at_least": 3})
    if lie == "hidden":
        scene.wire.rewrite("Cluster/Status", lambda status: status.ClearField("epochs"))
    await takes_no_work(scene)
    assert "key-1" in await awaited(scene)


async def test_a_key_that_was_ended_on_purpose_is_not_awaited(scene):
    await scene.run(await scene.plan(CeremonyKind.ROTATE, "key-1"))
    assert await awaited(scene) == ""
    await approved(scene, scene.run(await scene.plan(CeremonyKind.DESTROY, "key-1", 2)))
    assert await awaited(scene) == ""
