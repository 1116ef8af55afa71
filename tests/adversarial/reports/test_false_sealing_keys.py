"""No one seals data to a false key, or to a canary. The rule is "3 of 5"."""

import io
import logging
from unittest.mock import AsyncMock, Mock

import pytest

import keyquorum.aio
from keyquorum_coordinator.ceremonies.maintenance import Tending
from keyquorum_coordinator.keys import sealing_keys
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.operators.roster import RELEASE
from keyquorum_custodian.server.calls import data_sets as calls
from keyquorum_custodian.trust.owners import add_owner
from tests.adversarial.promises.test_keys_as_stated import ABOUT, connect, next_roster
from tests.support.client_world import job_folder
from tests.support.custodian import PASSPHRASE, build_committee, save_keys
from tests.support.data_sets import FIVE
from tests.support.scenes.ceremony_scene import open_scene


@pytest.fixture
async def scene(tmp_path, monkeypatch):
    monkeypatch.setattr(Tending, "forever", AsyncMock())
    c = build_committee(tmp_path / "custodians", FIVE, {"at_least": 3})
    save_keys(c.folder, "bob", "owner")
    for name in c.ids:
        add_owner(c.directory(name) / "owners", (c.folder / "bob.pub.json").read_bytes())
    async with open_scene(c, tmp_path / "coordinator") as scene:
        await scene.generate("old")
        async with connect(scene) as client:
            (await client.data_key("old", **ABOUT)).close()
        await next_roster(scene, oldest_release=RELEASE)
        await scene.generate()
        yield scene


def two_lie(scene, monkeypatch):
    """Two custodians endorse a random key for one seed. The coordinator is honest, and all five answer."""
    c, honest, false = scene.committee, calls.sealing_keys, RecipientKey.generate()
    *liars, _ = c.quorum.holders(0)
    theirs = [c.nodes[name].epochs.active("key-1", 1) for name in liars]

    def keys(epoch, *more, **options):
        found = honest(epoch, *more, **options)
        return {**found, 0: false} if any(epoch is each for each in theirs) else found

    monkeypatch.setattr(calls, "sealing_keys", keys)


def seal(scene, tmp_path, key):
    c, out = scene.committee, tmp_path / "data.kqs"
    (tmp_path / "key-1.kqpub").write_bytes(key.encoded)
    keyquorum.seal(
        io.BytesIO(b"the only copy"), out, to=tmp_path / "key-1.kqpub", fingerprint=c.roster.digest,
        identity=c.folder / "alice.key.json", passphrase=PASSPHRASE, name="data", **ABOUT,
    )  # fmt: skip
    return out


def warnings(caplog):
    return [r.getMessage() for r in caplog.records if r.name == "keyquorum" and r.levelno >= logging.WARNING]


async def test_a_confirmed_key_gives_no_warning(scene, tmp_path, caplog):
    async with connect(scene) as client:
        assert seal(scene, tmp_path, await client.key_export("key-1")).exists()
    assert not warnings(caplog)


async def test_no_data_is_sealed_to_a_key_of_two_liars(scene, monkeypatch, tmp_path, caplog):
    two_lie(scene, monkeypatch)
    monkeypatch.setattr(sealing_keys, "_log", log := Mock())
    async with connect(scene) as client:
        key = await client.key_export("key-1")
    assert "is not confirmed" in warnings(caplog)[0]
    holders = scene.committee.quorum.holders(0)
    log.warning.assert_any_call("sealing_key.disputed", key="key-1", epoch=1, holders=", ".join(sorted(holders)))
    with pytest.raises(KeyquorumError, match=f"but not of {holders[-1]}") as caught:
        seal(scene, tmp_path, key)
    assert caught.value.reason is Reason.NO_QUORUM
    assert not list(tmp_path.glob("*data.kqs*"))


async def test_a_members_job_is_not_called_confirmed(scene, monkeypatch, tmp_path):
    c = scene.committee
    async with connect(scene) as client:
        await client.team_add("bob", until="1d", identity=c.folder / "bob.pub.json")
    scene.running.caller("owner", "bob")
    text = (c.folder / "profile.toml").read_text().partition("[operator]")[0].replace("alice", "bob")
    (c.folder / "bob.toml").write_text(text + 'acts_for = "alice"\n')
    two_lie(scene, monkeypatch)
    async with keyquorum.aio.connect(c.folder / "bob.toml", passphrase=PASSPHRASE) as bob:
        made = await bob.submit(job_folder(tmp_path / "job"), key="key-1")
    assert not made.confirmed


async def test_no_custodian_endorses_a_canary(scene):
    await scene.generate("drill", policy=KeyPolicy(canary=True))
    with pytest.raises(KeyquorumError) as caught:
        await scene.running.server.sealing_keys.get("drill", 1)
    assert caught.value.reason is Reason.CANARY
