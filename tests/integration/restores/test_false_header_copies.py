"""A false copy of a header harms no data set, and a restored coordinator gives up no epoch that custodians keep."""

from functools import partial
from unittest.mock import AsyncMock, Mock

import pytest
from sqlalchemy import update

from keyquorum_coordinator.ceremonies.driver import Driver
from keyquorum_coordinator.data import catalogue
from keyquorum_coordinator.storage.database import CeremonyRow
from keyquorum_core.ceremony.plan import OrderedBy
from keyquorum_core.ceremony.states import Kind
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.header import Sealed, sign_header
from keyquorum_core.errors import Reason
from tests.support.keys import erasures as spared
from tests.support.keys.held_requests import rotate
from tests.support.keys.live_cluster import connect, fails, scene, upgraded_cluster
from tests.support.restores.data import _destroy, moved, recover, restore, stored_epoch
from tests.support.scenes.ceremony_scene import refusal

__all__ = ["moved", "scene", "upgraded_cluster"]
pytestmark = pytest.mark.slow


async def plant(scene, moved, signer):
    """Make epoch 4, and a copy for it that opens nothing."""
    await rotate(scene)
    real = await scene.running.server.database.read(partial(catalogue.header_of, moved.digest))
    false = sign_header(real.description, Sealed("key-1", 4, 1, bytes(48), bytes(64)), signer)
    (moved.copies / "4").write_bytes(false.encoded)


async def test_a_strangers_copy_hides_no_good_one(scene, moved):
    await plant(scene, moved, Identity.generate())
    await _destroy(scene, 2)
    await restore(scene, moved)
    await recover(scene)
    async with connect(scene) as client:
        assert [each.epoch for each in await client.data_sets()] == [3]


async def test_a_void_erasure_lets_no_copy_replace_a_header(scene, moved, monkeypatch):
    await plant(scene, moved, scene.committee.owner.identity)  # a stolen key
    with monkeypatch.context() as patch:
        patch.setattr(scene.running.server.changes, "settle", AsyncMock(return_value=False))
        assert "came too late" in (await refusal(_destroy(scene, 3))).message
    await recover(scene)
    assert await stored_epoch(scene, moved) == 3


async def test_a_missing_receipt_stops_no_recovery(scene, moved, monkeypatch):
    await restore(scene, moved)
    finish = "keyquorum_coordinator.ceremonies.destroy.Destroying._finish"
    monkeypatch.setattr(finish, AsyncMock(side_effect=spared.DOWN))
    await refusal(_destroy(scene, 2))
    assert await recover(scene)
    assert await stored_epoch(scene, moved) == 3


async def test_one_failing_listing_stops_no_other_recovery(scene, moved, monkeypatch):
    await _destroy(scene, 2)
    await restore(scene, moved)
    objects, stranded = scene.running.server._objects, catalogue.stranded
    paths = objects.paths

    def failing(prefix):
        if prefix == "headers/other":
            raise PermissionError(prefix)
        return paths(prefix)

    monkeypatch.setattr(objects, "paths", failing)
    monkeypatch.setattr(catalogue, "stranded", lambda session: [("other", 2), *stranded(session)])
    assert not await recover(scene)
    assert await stored_epoch(scene, moved) == 3


async def test_an_epoch_that_a_lost_notice_keeps_is_not_marked_as_destroyed(scene, monkeypatch, tmp_path):
    monkeypatch.setattr("keyquorum_custodian.ceremonies.destroy.check_order", Mock())
    await scene.run(await scene.plan(Kind.ROTATE))
    plan = await scene.plan(Kind.DESTROY, epoch=1, ordered_by=OrderedBy.POLICY)
    async with spared.approving(scene):
        with monkeypatch.context() as patch:
            patch.setattr(Driver, "decide", decide := AsyncMock(side_effect=spared.DOWN))
            await fails(Reason.STORAGE, spared.follow(scene, plan))
            await spared.lose_a_notice(scene, monkeypatch, tmp_path / "backup", erasure := decide.call_args.args[0])
            assert await spared.settled(scene, erasure)
        assert await spared.resumed_until_cancelled(scene)
    server = scene.running.server
    # A restored database lacks the consents, and no quorum has listed its epochs yet.
    await server.database.write(lambda session: session.execute(update(CeremonyRow).values(present="")))
    for link in server.fanout.links.values():
        link.keys = {}
    await server.tending._learning._learn_erasures(server.tending._learning._lost)
    assert (await server.ceremonies.key("key-1", 1)).state == "retired"
