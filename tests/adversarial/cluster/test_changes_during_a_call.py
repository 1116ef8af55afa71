"""A rotation or a roster comes during a call. The call goes on, and uses nothing that has ended."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from keyquorum.addons.prepare import api
from keyquorum.addons.prepare.pipeline import PipelineKeySettings
from keyquorum.cluster import key_release
from keyquorum.cluster.progress import silent
from keyquorum.data.ledger_changes import DataSetChanges
from keyquorum.data.sealed import key_release as opening
from keyquorum.jobs import submit
from keyquorum.services.ledger_changes import ServiceListing
from keyquorum.sharing.grants.methods import GrantMethods
from keyquorum_core.errors import Reason
from tests.support.bed.cluster import ABOUT, connect, fails, next_roster, running_cluster, scene
from tests.support.client_world import job_folder
from tests.support.custodian import PASSPHRASE
from tests.support.keys.earlier_quorums import bobs_profile, with_bob
from tests.support.keys.held_requests import hold, rotate
from tests.support.logs.rewriting import before_next_answer
from tests.support.rights.services import folder

__all__ = ["folder", "running_cluster", "scene", "with_bob"]
pytestmark = pytest.mark.slow


async def seen_rotation(scene, client):
    await rotate(scene)
    await client.key("key-1")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("data_key", [False, True])
async def test_an_encryption_goes_on(scene, tmp_path, data_key):
    await rotate(scene)
    async with connect(scene) as client:
        before_next_answer(scene, "Keys/Derive", lambda: seen_rotation(scene, client))
        assert (await client.encrypt("key-1", b"data", tmp_path / "out", data_key=data_key, **ABOUT)).epoch == 3


async def test_an_update_goes_on(scene, folder, monkeypatch):
    await rotate(scene)
    async with connect(scene) as client:
        await client.service_create(folder, key="key-1", until="1d")
        hold(monkeypatch, ServiceListing, "service", lambda: seen_rotation(scene, client))
        assert (await client.service_update(folder, until="2d")).epoch == 3
        assert len(await (await ServiceListing.of(client._session)).services("model")) == 1


async def test_a_delegates_job_goes_on(scene, tmp_path, monkeypatch):
    async def late(*given):
        monkeypatch.setattr(submit, "sealing_key_of", opening.sealing_key_of)
        hold(monkeypatch, type(bob._session.connection()), "unary", lambda: seen_rotation(scene, bob))
        return await opening.sealing_key_of(*given)

    await rotate(scene)
    async with connect(scene) as alice:
        await alice.team_add("bob", until="1d", identity=scene.committee.folder / "bob.pub.json")
    async with bobs_profile(scene, 'acts_for = "alice"\n') as bob:
        monkeypatch.setattr(submit, "sealing_key_of", late)
        assert (await bob.submit(job_folder(tmp_path / "job"), key="key-1")).job.manifest.epoch == 3


async def test_prepare_takes_no_epoch_that_has_ended(scene):
    settings = PipelineKeySettings(key="key-1", classification=ABOUT["classification"])
    await rotate(scene)
    async with connect(scene) as client:
        before_next_answer(scene, "Keys/Derive", lambda: seen_rotation(scene, client))
        keys = await asyncio.to_thread(api._keys, client.profile, PASSPHRASE, "people", settings, silent)
        assert keys.header.epoch == 3


@pytest.mark.sampled(1)
@pytest.mark.parametrize("lie", [False, True])
async def test_no_grant_goes_to_an_identity_that_only_earlier_custodians_state(scene, tmp_path, monkeypatch, lie):
    async def meanwhile():
        await next_roster(scene, rule={"at_least": 3})
        await client.key("key-1")

    await rotate(scene)
    async with connect(scene) as client:
        await client.encrypt("key-1", b"data", tmp_path / "out", **{**ABOUT, "name": "people"})
        await client.data_push(tmp_path / "out")
        stated = AsyncMock(side_effect=["ab" * 32, ("cd" if lie else "ab") * 32])
        monkeypatch.setattr(GrantMethods, "fingerprint_of", stated)
        hold(monkeypatch, DataSetChanges, "grant", meanwhile)
        call = client.grant_create("people", to="bob", until="1d", decrypt=True)
        await (fails(Reason.ROSTER, call) if lie else call)


async def test_a_renewed_roster_brings_back_no_ended_epoch(scene, monkeypatch):
    async def meanwhile():
        await seen_rotation(scene, client)
        await next_roster(scene)
        client.profile.advance([(scene.committee.folder / "roster.json").read_bytes()])

    await rotate(scene)
    async with connect(scene) as client:
        hold(monkeypatch, key_release, "_ask", meanwhile)
        with await client.data_key("key-1", **ABOUT) as key:
            assert key.epoch == 3
