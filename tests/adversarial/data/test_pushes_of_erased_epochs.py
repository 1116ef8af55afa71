"""A push sends nothing that the stolen seeds of an erased epoch open, even if one custodian denies the erasure."""

import shutil
from dataclasses import replace

import pytest
from sqlalchemy import delete, update

from keyquorum_coordinator.storage.database import KeyRow
from keyquorum_core.changes.epochs import ERASED
from keyquorum_core.changes.statement import TopicState
from keyquorum_core.errors import Reason
from tests.support.bed.cluster import connect, fails, running_cluster, scene
from tests.support.keys.held_requests import rotate
from tests.support.logs.rewriting import restate
from tests.support.restores.data import _destroy
from tests.support.rights.stored_data import announced, seal

__all__ = ["announced", "running_cluster", "scene"]
pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
@pytest.mark.parametrize("state", ["destroyed", "hidden"])
async def test_a_repair_does_not_send_the_old_header(scene, tmp_path, announced, state):
    await rotate(scene)
    async with connect(scene) as client:
        old = seal(scene, await client.key_export("key-1"), tmp_path)
        await rotate(scene)
        await client.rewrap(new := shutil.copy(old, tmp_path / "new.kqs"))
        await client.data_push(new)
        if state == "destroyed":
            await _destroy(scene, 2)
        else:
            await scene.running.server.database.write(lambda each: each.execute(delete(KeyRow).filter_by(epoch=2)))
        assert (await client.data_push(old, verify=True)).complete
    assert set(announced) == {3}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("is_newest", [False, True])
async def test_one_custodian_cannot_deny_the_erasure(scene, tmp_path, announced, is_newest):
    def deny(found):
        denied = tuple(TopicState(tag=each.tag) if each.newest_means == ERASED else each for each in found.topics)
        return replace(found, topics=denied)

    await rotate(scene)
    async with connect(scene) as client:
        file = seal(scene, await client.key_export("key-1"), tmp_path)
        if not is_newest:
            await rotate(scene)
        await _destroy(scene, 2)
        lie = update(KeyRow).filter_by(epoch=2).values(state="retired")
        await scene.running.server.database.write(lambda session: session.execute(lie))
        await scene.down("no-1")
        restate(scene, ["ch-1"], deny)
        await fails(Reason.NO_QUORUM, client.data_push(file))
    assert not announced
