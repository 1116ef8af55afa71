"""A stolen TLS key replaces no good header by one of an epoch whose erasure the database lacks."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from sqlalchemy import update

from keyquorum.data.sealed.file import read_sealed
from keyquorum_coordinator.admin.ceremonies.driver import CeremonyDriver
from keyquorum_coordinator.admin.ceremonies.learning import Learning
from keyquorum_coordinator.storage.database import CeremonyRow
from keyquorum_core.ceremony.plan import OrderedBy
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.errors import Reason
from tests.support.bed.cluster import connect, fails, running_cluster, scene
from tests.support.keys import erasures as spared
from tests.support.keys.erasures import DOWN
from tests.support.keys.held_requests import rotate
from tests.support.restores.data import _destroy, backed_up, opened, pushed, restore
from tests.support.rights.stored_data import announce
from tests.support.scenes.ceremony_scene import refusal

__all__ = ["pushed", "running_cluster", "scene"]
pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
@pytest.mark.parametrize("cause", ["receipt", "restore"])
async def test_a_header_of_an_erased_epoch_replaces_no_good_one(pushed, tmp_path, monkeypatch, cause):
    scene = pushed.scene
    async with connect(scene) as alice:
        await alice.rewrap(tmp_path / "d.kqs")  # the stored copy keeps epoch 2
    await rotate(scene)
    if cause == "receipt":  # a liar withholds it
        monkeypatch.setattr(
            "keyquorum_coordinator.admin.ceremonies.destroy.DestroyDriver._finish", AsyncMock(side_effect=DOWN)
        )
        await refusal(_destroy(scene, 3))
    else:  # the thief is faster than the search
        backup = SimpleNamespace(restore=backed_up(scene))
        await _destroy(scene, 3)
        monkeypatch.setattr(Learning, "_learn_erasures", AsyncMock())
        await restore(scene, backup)
    async with connect(scene) as thief:
        await fails(Reason.KEY_STATE, announce(thief, read_sealed(tmp_path / "d.kqs")))
    assert await opened(connect(scene), tmp_path) == "x"


async def test_an_epoch_that_a_lost_notice_keeps_is_not_marked_as_destroyed(scene, monkeypatch, tmp_path):
    monkeypatch.setattr("keyquorum_custodian.decide.ceremonies.destroying.check_order", Mock())
    await scene.run(await scene.plan(CeremonyKind.ROTATE))
    plan = await scene.plan(CeremonyKind.DESTROY, epoch=1, ordered_by=OrderedBy.POLICY)
    async with spared.approving(scene):
        with monkeypatch.context() as patch:
            patch.setattr(CeremonyDriver, "decide", decide := AsyncMock(side_effect=spared.DOWN))
            await fails(Reason.STORAGE, spared.follow(scene, plan))
            await spared.lose_a_notice(scene, monkeypatch, tmp_path / "backup", erasure := decide.call_args.args[0])
            assert await spared.settled(scene, erasure)
        assert await spared.resumed_until_cancelled(scene)
    server = scene.running.server
    # A restored database lacks the consents, and no quorum has listed its epochs yet.
    await server.database.write(lambda session: session.execute(update(CeremonyRow).values(present="")))
    for link in server.fanout.links.values():
        link.keys = {}
    await server.tending._learning._learn_erasures()
    assert (await server.ceremonies.key("key-1", 1)).state == "retired"
