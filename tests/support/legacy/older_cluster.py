"""Clusters that were founded on the protocol of release 0.2, before and after their upgrade."""

import pytest

from keyquorum_core.operators.roster import RELEASE
from tests.support.bed.cluster import ABOUT, add_owners, connect, copy_of, enter_roster, next_roster
from tests.support.custodian import build_committee
from tests.support.scenes.ceremony_scene import open_scene


async def _build(folder, owners, policy, upgrade=False):
    committee = build_committee(folder / "custodians")
    add_owners(committee, owners)
    async with open_scene(committee, folder / "coordinator") as scene:
        await scene.generate(policy=policy)
        async with connect(scene) as client:  # an upgrade keeps only the policies that nodes have used
            (await client.data_key("key-1", epoch=1, **ABOUT)).close()  # with an epoch, it registers nothing
        if upgrade:
            await next_roster(scene, oldest_release=RELEASE)
    return committee


async def _build_and_upgrade(folder, owners, policy):
    return await _build(folder, owners, policy, upgrade=True)


@pytest.fixture
async def older(tmp_path, monkeypatch):
    """A cluster whose roster sets no minimum cluster version."""
    async with copy_of(_build, tmp_path, monkeypatch) as scene:
        yield scene


@pytest.fixture
async def running_cluster(tmp_path, monkeypatch):
    """The same cluster after its upgrade. A module imports this instead of the test bed's fixture of that name."""
    async with copy_of(_build_and_upgrade, tmp_path, monkeypatch) as scene:
        await enter_roster(scene)
        yield scene
