"""A push notices an epoch's end. A restored coordinator learns rosters, whichever envelopes the ledger has."""

import asyncio

import pytest

from keyquorum.data.store import Store
from keyquorum_core.errors import Reason
from keyquorum_core.operators.roster import sign_roster
from tests.support.bed.cluster import connect, fails, next_roster, running_cluster, scene
from tests.support.custodian import new_roster, save_keys
from tests.support.keys.held_requests import rotate
from tests.support.restores.data import _destroy
from tests.support.rights.services import folder
from tests.support.rights.stored_data import announced, seal

__all__ = ["announced", "folder", "running_cluster", "scene"]
pytestmark = pytest.mark.slow


async def rotate_later(scene):
    """A push takes answers that arrive within a tenth of a second for simultaneous, and a rotation can be that fast."""
    await asyncio.sleep(1.5)
    await rotate(scene)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("state", ["retired", "destroyed"])
async def test_a_held_push_notices_the_end_of_its_epoch(scene, tmp_path, monkeypatch, caplog, announced, state):
    honest = Store.get

    async def held(*given):
        monkeypatch.setattr(Store, "get", honest)
        await rotate_later(scene)
        if state == "destroyed":
            await _destroy(scene, 2)
        assert (await client.key("key-1", epoch=2)).state == state
        return await honest(*given)

    await rotate(scene)
    async with connect(scene) as client:
        file = seal(scene, await client.key_export("key-1"), tmp_path)
        monkeypatch.setattr(Store, "get", held)
        if state == "destroyed":
            await fails(Reason.KEY_STATE, client.data_push(file))
            assert not announced
        else:
            await client.data_push(file)
            assert "which is retired" in caplog.text


async def test_a_client_follows_new_operators_through_a_restored_coordinator(scene, monkeypatch):
    def with_new_operator(committee):
        (keys := committee.folder / f"operator-{committee.roster.version}").mkdir()
        old, committee.operator = committee.operator, save_keys(keys, "olga", "operator")
        new_roster(committee)
        envelope = sign_roster(committee.roster, [old.identity, committee.operator.identity])
        for name in committee.ids:
            (rosters := committee.directory(name) / "rosters").mkdir(exist_ok=True)
            (rosters / f"{committee.roster.version}.json").write_bytes(envelope)

    backup = scene.backup()
    async with connect(scene) as client:
        await next_roster(scene)
        await rotate(scene)
        monkeypatch.setattr(f"{next_roster.__module__}.new_roster", with_new_operator)
        await next_roster(scene)
        await next_roster(scene)
        await scene.restore(backup)
        await scene.running.server.tending.look()
        assert ((await client.key("key-1")).epoch, client.profile.roster.version) == (2, 4)
