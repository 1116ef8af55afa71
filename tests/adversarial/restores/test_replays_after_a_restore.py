"""A restored coordinator follows the ledger, whatever older signed documents it gets."""

import pytest

from keyquorum_coordinator.storage.database import BulletinRow
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.operators.bulletin import peek_bulletin
from tests.support.bed.cluster import ABOUT, connect, running_cluster, scene
from tests.support.keys.earlier_quorums import push, with_bob
from tests.support.restores.data import next_list
from tests.support.rights.services import TERMS, folder

__all__ = ["folder", "running_cluster", "scene", "with_bob"]
pytestmark = pytest.mark.slow


async def test_a_lifted_revocation_does_not_come_back(scene):
    backup, alice = scene.backup(), scene.committee.owner.identity.public.fingerprint
    async with connect(scene) as client:
        await client.revoke(old := await next_list(scene, client, alice))
        await client.revoke(await next_list(scene, client, alice, lift=True))
    await scene.restore(backup)
    async with connect(scene) as client:
        with pytest.raises(KeyquorumError):
            await client.revoke(old)
        assert (await client.revocations()).is_confirmed
        (await client.data_key("key-1", **ABOUT)).close()


async def test_an_old_void_list_blocks_no_revocation(scene):
    backup = scene.backup()
    async with connect(scene) as client:
        void = await next_list(scene, client, "a" * 64)
        for subject in "bc":
            await client.revoke(await next_list(scene, client, subject * 64))
    await scene.restore(backup)
    async with connect(scene) as client:
        with pytest.raises(KeyquorumError):
            await client.revoke(void)
        assert (await client.revoke(await next_list(scene, client, "d" * 64))).is_confirmed


async def test_a_void_list_that_is_stored_already_blocks_no_revocation(scene):
    server = scene.running.server
    async with connect(scene) as client:
        void = await next_list(scene, client, "a" * 64)
        for subject in "bc":
            await server.changes.enter(await next_list(scene, client, subject * 64))
        row = BulletinRow(
            kind="revocations", version=1, digest=peek_bulletin(void).digest, envelope=void, accepted_at=1
        )
        await server.database.write(lambda session: session.merge(row))
        assert (await client.revoke(await next_list(scene, client, "d" * 64))).is_confirmed


@pytest.mark.sampled(1)
@pytest.mark.parametrize("right", ["grant", "service"])
async def test_an_owners_old_change_ends_no_later_right(scene, folder, tmp_path, right):
    backup = scene.backup()
    async with connect(scene) as client:
        with scene.wire.record("Changes/Enter") as calls:
            if right == "grant":
                await push(scene, client, tmp_path)
                await client.data_remove("d")
                await client.data_push(tmp_path / "d.kqs")
            else:
                for _ in range(2):
                    await client.service_create(folder, **TERMS)
                    await client.service_revoke("model")
    await scene.restore(backup)
    async with connect(scene) as client:
        if right == "grant":
            await client.data_push(tmp_path / "d.kqs")
            await client.grant_create("d", to="bob", until="1d", unrestricted=True)
        else:
            await client.service_create(folder, **TERMS)
        await scene.wire.replay(calls, scene.running.caller("owner", "alice").channel)
        states = [each.state for each in await (client.grants if right == "grant" else client.services)()]
        assert states == (["active"] if right == "grant" else ["active", "revoked", "revoked"])
