"""A running cipher does not go back behind what its own client has verified."""

import asyncio

import pytest

from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.errors import Reason
from keyquorum_core.release.ciphertext import epoch_of
from tests.support.bed.cluster import ABOUT, connect, fails, running_cluster, scene
from tests.support.jobs.ciphers import five, hidden_from_one
from tests.support.keys.earlier_quorums import stub
from tests.support.keys.held_requests import hold_answers

__all__ = ["five", "running_cluster", "scene"]
pytestmark = pytest.mark.slow


async def test_no_encryption_under_an_epoch_that_the_client_has_rotated(five):
    async with connect(five) as client:
        cipher = client.cipher("key-2", **ABOUT)
        old = await cipher.encrypt(b"before")
        async with hidden_from_one(five):
            assert (await client.key_rotate("key-2")).epoch == 2
        await fails(Reason.NO_QUORUM, client.cipher("key-2", **ABOUT).encrypt(b"a new cipher refuses"))
        await fails(Reason.NO_QUORUM, cipher.encrypt(b"after"))
        await fails(Reason.NO_QUORUM, cipher.rewrap(old))


async def test_a_kept_key_ends_when_a_quorum_states_a_later_epoch(scene):
    (first,) = await scene.epochs()
    async with connect(scene) as client:
        cipher = client.cipher("key-1", reuse="1d", **ABOUT)
        await cipher.encrypt(b"before")
        await scene.run(await scene.plan(CeremonyKind.ROTATE))
        scene.wire.rewrite("Keys/Get", lambda answer: answer.CopyFrom(first))
        await fails(Reason.EPOCH, cipher.prepare())
        await fails(Reason.EPOCH, cipher.encrypt(b"after"))


async def test_a_kept_key_ends_when_a_check_finds_its_epoch_destroyed(scene):
    async with connect(scene) as client:
        cipher = client.cipher("key-1", reuse="1d", **ABOUT)
        await cipher.encrypt(b"before")
        erasure = asyncio.create_task(scene.run(await scene.plan(CeremonyKind.DESTROY)))
        while not erasure.done():
            scene.approve()
            await asyncio.sleep(0.1)
        await erasure
        await fails(Reason.KEY_STATE, cipher.prepare())
        await fails(Reason.KEY_STATE, cipher.encrypt(b"no one could open this"))


async def test_a_kept_key_ends_with_the_clients_own_rotation(scene):
    async with connect(scene) as client:
        cipher = client.cipher("key-1", reuse="1d", **ABOUT)
        await cipher.encrypt(b"before")
        assert (await client.key_rotate("key-1")).epoch == 2
        assert epoch_of(await cipher.encrypt(b"after")) == 2


async def test_a_kept_key_ends_with_the_clients_own_destruction(scene):
    async with connect(scene) as client:
        cipher = client.cipher("key-1", reuse="1d", **ABOUT)
        await cipher.encrypt(b"before")
        erasure = asyncio.create_task(client.key_destroy("key-1", 1))
        while not erasure.done():
            scene.approve()
            await asyncio.sleep(0.1)
        await erasure
        await fails(Reason.KEY_STATE, cipher.encrypt(b"no one could open this"))


async def test_a_later_call_shares_no_delayed_key_of_an_ended_epoch(scene):
    async with connect(scene) as client:
        cipher = client.cipher("key-1", reuse="1d", **ABOUT)
        await cipher.prepare()
        held, free = hold_answers(stub(client))
        first = asyncio.create_task(cipher.encrypt(b"before"))
        await held.wait()
        await scene.run(await scene.plan(CeremonyKind.ROTATE))
        assert (await client.key("key-1")).epoch == 2
        later = asyncio.create_task(cipher.encrypt(b"after"))
        await asyncio.sleep(0.1)
        free.set()
        await first
        assert epoch_of(await later) == 2
