"""A push asks the custodians about its epoch, and a restored coordinator fetches the rosters that it has missed."""

import shutil

import pytest
from sqlalchemy import update

from keyquorum_coordinator.ledger.contents import ChangeContents
from keyquorum_coordinator.storage.database import KeyRow
from keyquorum_coordinator.storage.rosters import older_rosters
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason
from keyquorum_core.operators.roster import peek_roster, sign_roster
from tests.support.bed.cluster import ABOUT, connect, fails, next_roster, running_cluster, scene
from tests.support.keys.held_requests import rotate
from tests.support.restores.data import _destroy
from tests.support.rights.stored_data import seal

__all__ = ["running_cluster", "scene"]
pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
@pytest.mark.parametrize("is_retired", [False, True])
async def test_a_push_warns_of_a_retired_epoch(scene, tmp_path, caplog, is_retired):
    await rotate(scene)
    async with connect(scene) as client:
        to = await client.key_export("key-1")
        if is_retired:
            await rotate(scene)
        assert (await client.data_push(seal(scene, to, tmp_path))).complete
        assert ("which is retired" in caplog.text) is is_retired


async def test_a_coordinator_that_denies_an_erasure_gets_no_data(scene, tmp_path):
    await rotate(scene)
    async with connect(scene) as client:
        to = await client.key_export("key-1")
        await rotate(scene)
        await _destroy(scene, 2)
        lie = update(KeyRow).where(KeyRow.epoch == 2).values(state="retired")
        await scene.running.server.database.write(lambda session: session.execute(lie))
        await fails(Reason.KEY_STATE, client.data_push(seal(scene, to, tmp_path)))
        assert not await client.data_sets()


async def test_a_file_of_a_destroyed_epoch_still_repairs_a_rewrapped_data_set(scene, tmp_path):
    await rotate(scene)
    async with connect(scene) as client:
        old = seal(scene, await client.key_export("key-1"), tmp_path)
        await rotate(scene)
        await client.rewrap(new := shutil.copy(old, tmp_path / "new.kqs"))
        await client.data_push(new)
        await _destroy(scene, 2)
        assert (await client.data_push(old, verify=True)).epoch == 3


async def test_a_coordinator_whose_backup_lacks_a_roster_learns_the_later_epochs(scene, monkeypatch):
    backup, honest = scene.backup(), ChangeContents.candidates
    await next_roster(scene)
    false = sign_roster(scene.committee.roster, [Identity.generate()])
    await rotate(scene)
    await next_roster(scene)

    async def liar_first(*given, **named):
        yield false
        async for each in honest(*given, **named):
            yield each

    monkeypatch.setattr(ChangeContents, "candidates", liar_first)
    await scene.restore(backup)
    server = scene.running.server
    await server.tending.look()
    async with connect(scene) as client:
        with await client.data_key("key-1", **ABOUT) as key:
            assert key.epoch == 2
    stored = await server.database.read(lambda session: older_rosters(session, scene.committee.roster))
    assert [peek_roster(each).version for each in stored] == [2, 1]
    assert false not in stored
