"""A cipher with ``reuse``, behind a gateway, while a custodian or the coordinator is away."""

import asyncio
import json
import os
from base64 import b64encode
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from keyquorum.addons.gateway.callers import add_caller
from keyquorum.addons.gateway.calls import GatewayMetrics
from keyquorum.addons.gateway.http import RequestHead
from keyquorum.addons.gateway.keys import Keyring
from keyquorum.addons.gateway.kubernetes import KmsPlugin
from keyquorum.addons.gateway.shares import Shares
from keyquorum.addons.gateway.transit import Transit
from keyquorum.secrets import slot_keys
from keyquorum.secrets.cipher import AsyncCipher, KeyCacheLimit
from keyquorum_core.errors import Reason, RefusedError, UnavailableError
from keyquorum_core.release.ciphertext import Header, SlotKey, epoch_of
from keyquorum_protos.v1 import kubernetes_kms_pb2 as kms

NO_COPY = {"count.return_value": None, "claim.return_value": False}


class Scene:
    """Only the cluster is imitated. ``away`` is the step that fails."""

    def __init__(self, folder, monkeypatch):
        self.epoch, self.away, self.keys = 1, "", {}
        self.session = session = AsyncMock(profile=Mock(state_dir=folder), connection=Mock(), grace=1.0)
        session.profile.principal.return_value.name = "alice"
        session.profile.roster.version = 1
        session.profile.has_ended.return_value = False
        session.pinned = session.profile
        session.unlocked.return_value = Mock(**{"identity.public.to_bytes.return_value": b"alice"})
        session.newest = self.newest
        session.require_not_ended = session.known_epoch = Mock()
        monkeypatch.setattr(slot_keys, "SecretEpochs", lambda *_: SimpleNamespace(keep=self.keep))
        monkeypatch.setattr(slot_keys, "ReserveCopies", lambda *_: AsyncMock(left=0, **NO_COPY))
        monkeypatch.setattr(slot_keys, "most_slots", lambda _: 1000)
        monkeypatch.setattr(slot_keys.SlotKeySource, "_new", self.new)
        monkeypatch.setattr(slot_keys.SlotKeySource, "_open", self.open)
        self.cipher = AsyncCipher(session, "app", "app", ("research", ""), "1d", 2, KeyCacheLimit())
        self.token = add_caller(folder / "g.toml", "a", ["app"], ["encrypt", "decrypt"], None, {"classification": "a"})
        self.keyring = Keyring(folder / "g.toml", lambda _: self.cipher, GatewayMetrics(), timeout=60, check_every=0)
        self.transit = Transit(self.keyring, Mock(), Shares(list, GatewayMetrics()))

    async def newest(self, *_):
        return Mock(epoch=self.epoch, certificate_sha256=str(self.epoch))

    async def keep(self, epoch):
        if self.away == "notice":
            raise UnavailableError(Reason.NO_QUORUM, "the notice is not decided")

    async def new(self, record, tickets, grace, **_):
        if self.away == "custodian":
            return UnavailableError(Reason.NO_QUORUM, "no new slot can be confirmed")
        keys = [SlotKey(self.cipher._scope.digest, record.epoch, each, bytes(16), os.urandom(32)) for each in tickets]
        self.keys |= {each.header: each for each in keys}
        return keys

    async def open(self, record, headers):
        unknown = RefusedError(Reason.UNSEAL, "no such slot")
        return {each.to_bytes(): self.keys.get(each.to_bytes(), unknown) for each in headers}

    async def call(self, route, **body):
        head = RequestHead("PUT", f"/v1/transit/{route}/app", {b"x-vault-token": self.token.encode()}, "unix", 0)
        return await self.transit.answer(head, json.dumps(body).encode())


@pytest.fixture
def scene(tmp_path, monkeypatch):
    return Scene(tmp_path, monkeypatch)


@pytest.mark.parametrize("away", ["custodian", "notice"])
async def test_a_check_that_finds_a_rotation_ends_the_kept_key_although_it_then_fails(scene, away):
    assert b"vault:v1:" in (await scene.call("encrypt", plaintext="")).body
    scene.epoch, scene.away = 2, away
    await scene.keyring.check_due()
    assert scene.keyring.keys["app"].problem.reason is Reason.NO_QUORUM
    assert scene.cipher._encrypt_at_once(b"", b"") is None
    assert (await scene.call("encrypt", plaintext="")).status == 503
    scene.away = ""
    assert epoch_of(await scene.cipher.encrypt(b"")) == 2


async def test_a_failed_check_without_a_rotation_leaves_the_kept_key(scene):
    await scene.cipher.encrypt(b"")
    scene.session.newest = AsyncMock(side_effect=UnavailableError(Reason.UNAVAILABLE, "away"))
    await scene.keyring.check_due()
    assert scene.cipher._encrypt_at_once(b"", b"") is not None


def invented(scene, epoch):
    header = Header.of(scene.cipher._scope.digest, epoch, os.urandom(24), bytes(16)).to_bytes()
    return {"ciphertext": f"vault:v{epoch}:{b64encode(header + bytes(28)).decode()}"}


@pytest.mark.slow
@pytest.mark.parametrize(("calls", "items"), [(12, 1000), (200, 1)])
async def test_calls_that_time_out_leave_a_limited_number_of_requests(scene, calls, items):
    made = await scene.cipher.encrypt(b"kept")
    scene.cipher._forget()
    back = asyncio.Event()

    async def certified(*_):
        await back.wait()
        raise UnavailableError(Reason.UNAVAILABLE, "away")

    scene.session.certified, scene.keyring.timeout = certified, 0
    before = asyncio.all_tasks()
    for _ in range(calls):
        batch = [invented(scene, each + 1) for each in range(items)]
        assert (await scene.call("decrypt", batch_input=batch)).status == 503
    left, waiting = asyncio.all_tasks() - before, len(scene.cipher._fetching)
    scene.session.certified = AsyncMock()
    assert await scene.cipher.decrypt(made) == b"kept"
    scene.session.certified = certified
    back.set()
    await asyncio.wait(left)
    assert len(left) <= 2 * 128  # each request can have a batch of its own
    assert waiting <= 4096
    assert not scene.cipher._fetching


async def test_a_rotation_that_one_cipher_finds_ends_the_kept_keys_of_the_others(scene):
    """A gateway checks four keys at a time, so with many keys, the check of the last one can be minutes late."""
    room = scene.cipher._room
    same, other = (AsyncCipher(scene.session, key, "b", ("research", ""), "1d", 2, room) for key in ("app", "other"))
    for each in (scene.cipher, same, other):
        await each.encrypt(b"")
    scene.epoch = 2
    await scene.cipher.prepare()
    assert epoch_of(await same.encrypt(b"")) == 2
    assert other._encrypt_at_once(b"", b"") is not None


async def test_the_kept_key_ends_while_the_look_up_still_waits(scene):
    await scene.cipher.encrypt(b"")
    reached, back = asyncio.Event(), asyncio.Event()

    async def keep(epoch):
        reached.set()
        await back.wait()

    scene.epoch, scene.cipher._opened.epochs.keep = 2, keep
    check = asyncio.create_task(scene.cipher.prepare())
    await reached.wait()
    meanwhile = scene.cipher._encrypt_at_once(b"", b"")
    back.set()
    assert await check == 2
    assert meanwhile is None


async def test_a_call_that_asks_alone_and_shares_too_gets_all_its_keys(scene):
    first = await scene.cipher.encrypt(b"first")
    scene.cipher._forget()
    second = await scene.cipher.encrypt(b"second")
    scene.cipher._forget()
    scene.cipher._room.shared = 4096 - 32
    found = await asyncio.gather(scene.cipher.decrypt(first), scene.cipher.decrypt_many([first, second]))
    assert found == [b"first", [b"first", b"second"]]
    assert scene.cipher._room.shared == 4096 - 32


async def test_a_delayed_answer_does_not_extend_reuse(scene, monkeypatch):
    made, now = await scene.cipher.encrypt(b"kept"), [0.0]
    scene.cipher._forget()
    monkeypatch.setattr("keyquorum.secrets.cipher._now", lambda: now[0])

    def delayed(answer):
        async def call(_, *arguments, **options):
            now[0] += 86400
            return await answer(*arguments)

        return call

    monkeypatch.setattr(slot_keys.SlotKeySource, "_new", delayed(scene.new))
    monkeypatch.setattr(slot_keys.SlotKeySource, "_open", delayed(scene.open))
    assert await scene.cipher.decrypt(made) == b"kept"
    assert scene.cipher._decrypt_at_once(made, b"") is None
    later = await scene.cipher.encrypt(b"")
    assert scene.cipher._encrypt_at_once(b"", b"") is scene.cipher._decrypt_at_once(later, b"") is None


async def test_an_answer_that_arrives_after_the_cipher_was_closed_is_not_kept(scene, monkeypatch):
    made = await scene.cipher.encrypt(b"kept")
    scene.cipher._forget()

    async def closing(_, *arguments):
        scene.cipher.close()
        return await scene.open(*arguments)

    monkeypatch.setattr(slot_keys.SlotKeySource, "_open", closing)
    assert await scene.cipher.decrypt(made) == b"kept"
    assert (await scene.cipher.decrypt_many([made]))[0].reason is Reason.STATE


@pytest.mark.parametrize("edit", ['name = "b"', 'key = "b"', 'export_control = "EAR99"', 'classification = "b"'])
async def test_the_kubernetes_key_id_changes_with_each_edit_that_changes_the_key(scene, tmp_path, edit):
    """Otherwise the API server goes on writing under a seed that the gateway can no longer decrypt."""

    def open_cipher(settings):
        labels = settings.classification, settings.export_control
        scene.cipher = AsyncCipher(scene.session, settings.key, settings.name, labels, 0, 2, KeyCacheLimit())
        return scene.cipher

    async def key_id(section):
        file.write_text(f"[keys.etcd]\n{section}\n" + ("" if "classification" in section else 'classification = "a"'))
        keyring.reload()
        await keyring.check_due()
        stated = await plugin.Status(kms.StatusRequest(), context)
        made = await plugin.Encrypt(kms.EncryptRequest(plaintext=b"seed"), context)
        request = kms.DecryptRequest(ciphertext=made.ciphertext, key_id=stated.key_id)
        assert (made.key_id, (await plugin.Decrypt(request, context)).plaintext) == (stated.key_id, b"seed")
        return stated.key_id

    (file := tmp_path / "kms.toml").write_text("")
    keyring = Keyring(file, open_cipher, GatewayMetrics(), timeout=60, check_every=0, probed="etcd")
    plugin, context = KmsPlugin(keyring, "etcd", Mock()), Mock(abort=AsyncMock(side_effect=AssertionError))
    first = await key_id("")
    assert await key_id(edit) != first
    assert await key_id('reuse = "1m"') == first
