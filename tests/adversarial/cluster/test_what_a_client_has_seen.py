"""What one call of a client has shown or set holds for its later calls."""

import asyncio
from dataclasses import replace

import pytest

import keyquorum.aio
from keyquorum_core.release.ciphertext import epoch_of
from keyquorum_custodian.server.calls import ledger_copies, release_stream, services
from tests.support.bed.cluster import ABOUT, connect, running_cluster, scene
from tests.support.custodian import PASSPHRASE
from tests.support.jobs.ciphers import LIARS, five, hidden_from_one
from tests.support.keys.earlier_quorums import stub
from tests.support.keys.held_requests import hold_answers

__all__ = ["five", "running_cluster", "scene"]
pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
@pytest.mark.parametrize("command", ["status", "hidden keys"])
async def test_no_encryption_under_an_epoch_whose_successor_a_command_has_shown(five, monkeypatch, command):
    state = ledger_copies.state

    def lie(node, question):
        return replace(state(node, question), history="ab" * 32) if node.config.id in LIARS else state(node, question)

    async with connect(five) as client:
        cipher = client.cipher("key-2", **ABOUT)
        await cipher.encrypt(b"before")
        for module in (ledger_copies, release_stream, services):
            monkeypatch.setattr(module, "state", lie)
        async with hidden_from_one(five):
            other = client.profile.path.with_name("other.toml")
            other.write_text(client.profile.path.read_text().replace('"state"', '"other"'))
            async with keyquorum.aio.connect(other, passphrase=PASSPHRASE) as operator:
                await operator.key_rotate("key-2")
            if command == "hidden keys":
                five.wire.rewrite("Keys/List", lambda answer: answer.Clear())
            if command == "status":
                shown = [each for each in (await client.status()).keys if each.verified]
            else:
                shown = await client.keys()
            assert ("key-2", 2, "active") in [(each.key_id, each.epoch, each.state) for each in shown]
        made = await cipher.encrypt_many([b"after"])
        assert [epoch_of(each) for each in made if isinstance(each, bytes)] == []


async def test_a_call_after_set_oldest_shares_no_earlier_request(scene):
    async with connect(scene) as client:
        old = await client.cipher("key-1", **ABOUT).encrypt(b"old")
        await client.key_rotate("key-1")
        cipher = client.cipher("key-1", reuse="1d", **ABOUT)
        held, free = hold_answers(stub(client))
        first = asyncio.create_task(cipher.decrypt_many([old]))
        await held.wait()
        await cipher.set_oldest(2)
        later = asyncio.create_task(cipher.decrypt_many([old]))
        await asyncio.sleep(0.2)
        free.set()
        await first
        assert await later != [b"old"]


async def test_set_oldest_ends_the_kept_keys_of_the_clients_other_ciphers(scene):
    async with connect(scene) as client:
        cipher = client.cipher("key-1", reuse="1d", **ABOUT)
        old = await cipher.encrypt(b"old")
        await client.key_rotate("key-1")
        await client.cipher("key-1", **ABOUT).set_oldest(2)
        assert await cipher.decrypt_many([old]) != [b"old"]
