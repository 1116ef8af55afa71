"""No one seals data to a false key, or to a canary. The rule is "3 of 5"."""

import io
import logging
from contextlib import nullcontext
from unittest.mock import Mock

import pytest

import keyquorum.aio
from keyquorum_coordinator.admin.keys import sealing_keys
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.errors import KeyquorumError, Reason
from tests.support.bed.cluster import ABOUT, connect
from tests.support.client_world import job_folder
from tests.support.custodian import PASSPHRASE
from tests.support.keys.false_sealing_keys import scene, two_lie

__all__ = ["scene"]
pytestmark = pytest.mark.slow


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


@pytest.mark.parametrize("away", [1, 2])
async def test_stored_endorsements_stand_in_for_custodians_that_are_away(scene, tmp_path, away):
    (tmp_path / "plain").write_bytes(b"data")
    async with connect(scene) as client:
        await client.key_export("key-1")
    for name in scene.committee.ids[:away]:
        await scene.down(name)
    async with connect(scene) as client:
        assert seal(scene, tmp_path, await client.key_export("key-1")).exists()
        encrypting = client.encrypt("key-1", tmp_path / "plain", tmp_path / "own.kqs", name="own", **ABOUT)
        # Three of five custodians are no commit quorum, so they cannot register the file.
        with pytest.raises(KeyquorumError, match="was written, but is not registered") if away == 2 else nullcontext():
            await encrypting
