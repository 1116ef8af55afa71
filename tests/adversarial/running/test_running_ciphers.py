"""A running cipher does not go back behind what its own client has verified."""

import asyncio
import shutil
from contextlib import asynccontextmanager
from unittest.mock import AsyncMock

import pytest

from keyquorum.data.small.source import Source
from keyquorum_coordinator.ceremonies.maintenance import Tending
from keyquorum_core.ceremony.states import Kind
from keyquorum_core.errors import Reason
from keyquorum_core.operators.roster import RELEASE
from keyquorum_core.release.ciphertext import epoch_of
from keyquorum_protos.v1 import coordinator_pb2 as pb
from tests.adversarial.promises.test_keys_as_stated import ABOUT, connect, fails, next_roster, older, scene
from tests.adversarial.reports.test_false_stored_headers import on_wire
from tests.adversarial.running.test_running_clients import CUT, FIVE, LIARS
from tests.support.custodian import build_committee
from tests.support.scenes.ceremony_scene import open_scene
from tests.support.scenes.coordinator import Running

__all__ = ["older", "scene"]


@pytest.fixture
async def five(tmp_path, monkeypatch):
    monkeypatch.setattr(Tending, "forever", AsyncMock())
    async with open_scene(build_committee(tmp_path / "c", FIVE, {"at_least": 3}), tmp_path / "k") as made:
        await made.generate()
        async with connect(made) as client:
            (await client.data_key("key-1", **ABOUT)).close()
        await next_roster(made, oldest_release=RELEASE)
        await made.generate("key-2")
        yield made


async def start(scene, names):
    for name in names:
        await scene.up(name)
    scene.running = await Running.again(scene.running.config, scene.committee)
    await scene.running.server.sequencer.writable()


@asynccontextmanager
async def hidden_from_one(scene):
    """One honest custodian misses the block. Then the coordinator and the liars go on with it, on their old disks."""
    folders = [scene.folder, *map(scene.committee.directory, LIARS)]
    await scene.stop()
    for each in folders:
        shutil.copytree(each, f"{each}.old")
    await start(scene, set(scene.committee.ids) - {CUT})
    yield
    await scene.stop()
    for each in folders:
        shutil.rmtree(each)
        shutil.move(f"{each}.old", each)
    await start(scene, [CUT, *LIARS])


async def test_no_encryption_under_an_epoch_that_the_client_has_rotated(five):
    async with connect(five) as client:
        cipher = client.cipher("key-2", **ABOUT)
        old = await cipher.encrypt(b"before")
        async with hidden_from_one(five):
            assert (await client.key_rotate("key-2")).epoch == 2
        await fails(Reason.NO_QUORUM, client.cipher("key-2", **ABOUT).encrypt(b"a new cipher refuses"))
        await fails(Reason.NO_QUORUM, cipher.encrypt(b"after"))
        await fails(Reason.NO_QUORUM, cipher.rewrap(old))


async def test_a_kept_key_ends_when_a_quorum_states_a_later_epoch(scene, monkeypatch):
    (first,) = await scene.epochs()
    async with connect(scene) as client:
        cipher = client.cipher("key-1", reuse="1d", **ABOUT)
        await cipher.encrypt(b"before")
        await scene.run(await scene.plan(Kind.ROTATE))
        on_wire(monkeypatch, lambda _, answer: answer.CopyFrom(first) if isinstance(answer, pb.Key) else None)
        await fails(Reason.EPOCH, cipher.prepare())
        await fails(Reason.EPOCH, cipher.encrypt(b"after"))


async def test_a_kept_key_ends_when_a_check_finds_its_epoch_destroyed(scene):
    async with connect(scene) as client:
        cipher = client.cipher("key-1", reuse="1d", **ABOUT)
        await cipher.encrypt(b"before")
        erasure = asyncio.create_task(scene.run(await scene.plan(Kind.DESTROY)))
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


async def test_a_later_call_shares_no_delayed_key_of_an_ended_epoch(scene, monkeypatch):
    ask, held, free = Source._ask, asyncio.Event(), asyncio.Event()

    async def delayed(*arguments, **options):  # the coordinator holds the custodians' answers back
        answers = await ask(*arguments, **options)
        held.set()
        await free.wait()
        return answers

    async with connect(scene) as client:
        cipher = client.cipher("key-1", reuse="1d", **ABOUT)
        await cipher.prepare()
        monkeypatch.setattr(Source, "_ask", delayed)
        first = asyncio.create_task(cipher.encrypt(b"before"))
        await held.wait()
        await scene.run(await scene.plan(Kind.ROTATE))
        assert (await client.key("key-1")).epoch == 2
        later = asyncio.create_task(cipher.encrypt(b"after"))
        await asyncio.sleep(0.1)
        free.set()
        await first
        assert epoch_of(await later) == 2
