"""The coordinator holds an answer until the client knows a later roster or epoch. No new data may depend on it.

The custodians keep their keys, and so stand for thieves of the earlier roster's keys.
"""

import asyncio

import pytest

from keyquorum.cluster import changes, key_release
from keyquorum.data import key_requests
from keyquorum.data.formats import keyed
from keyquorum.data.sealed import key_release as opening
from keyquorum.jobs import submission
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.errors import KeyquorumError, Reason
from tests.support.bed.cluster import (
    ABOUT,
    connect,
    fails,
    next_roster,
    running_cluster,
    scene,
    without_previous_rules,
)
from tests.support.client_world import job_folder
from tests.support.keys.earlier_quorums import bobs_profile, with_bob
from tests.support.keys.held_requests import end, hold, rekey, rotate
from tests.support.logs.rewriting import before_next_answer
from tests.support.rights.services import folder

__all__ = ["folder", "running_cluster", "scene", "with_bob"]
pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
@pytest.mark.parametrize("work", ["job", "data key", "cipher", "sealed file", "sealing key"])
async def test_new_work_takes_no_epoch_that_has_ended_meanwhile(scene, tmp_path, work):
    async def meanwhile():
        await rotate(scene)
        assert (await client.key("key-1")).epoch == 3

    await rotate(scene)
    async with connect(scene) as client:
        before_next_answer(scene, "Jobs/Open" if work == "job" else "Keys/Derive", meanwhile)
        if work == "job":
            assert (await client.submit(job_folder(tmp_path / "job"), key="key-1")).job.manifest.epoch == 3
        elif work == "data key":
            with await client.data_key("key-1", **ABOUT) as key:
                assert key.epoch == 3
        elif work == "cipher":
            assert (await client.cipher("key-1", stock=0, **ABOUT)._new_keys(1))[0].epoch == 3
        elif work == "sealed file":
            assert (await client.encrypt("key-1", b"data", tmp_path / "sealed", **ABOUT)).epoch == 3
        else:
            stated = await client.key("key-1")
            before_next_answer(scene, "Sealing/GetKey", meanwhile)
            await fails(Reason.KEY_STATE, opening.sealing_key_of(client._session, stated))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("work", ["encrypt", "rewrap", "age"])
async def test_nothing_is_sealed_to_the_key_of_a_replaced_committee(scene, tmp_path, monkeypatch, work):
    async def meanwhile():
        await next_roster(scene, rule={"at_least": 3})
        await client.key("key-1")
        assert client.profile.roster.digest == scene.committee.roster.digest

    without_previous_rules(monkeypatch)
    await rotate(scene)
    async with connect(scene) as client:
        if work == "rewrap":
            await client.encrypt("key-1", b"data", tmp_path / "sealed", **ABOUT)
            await rotate(scene)
            call = client.rewrap(tmp_path / "sealed")
        elif work == "age":
            call = client.age_recipient("key-1", **ABOUT)
        else:
            call = client.encrypt("key-1", b"data", tmp_path / "sealed", **ABOUT)
        hold(monkeypatch, key_release, "_ask", meanwhile)
        await fails(Reason.QUORUM_RULE if work == "encrypt" else Reason.ROSTER, call)


async def test_an_early_key_of_replaced_custodians_is_not_used(scene, monkeypatch):
    answered, look_up, asked = asyncio.Event(), keyed.retained_epoch, []

    async def derive(session, *given, **named):
        asked.append(session.profile.roster.digest)
        found = await key_requests.derive(session, *given, **named)
        answered.set()
        return found

    async def delayed(*given):
        await answered.wait()
        await next_roster(scene, rule={"at_least": 3})
        return await look_up(*given)

    async with connect(scene) as client:
        await client.key("key-1")
        monkeypatch.setattr(keyed, "derive", derive)
        monkeypatch.setattr(keyed, "retained_epoch", delayed)
        (await client.data_key("key-1", epoch=1, **ABOUT)).close()
        assert asked[-1] == client.profile.roster.digest


async def test_a_roster_that_comes_with_the_question_about_an_erasure_counts(scene, monkeypatch):
    async def meanwhile():
        rekey(scene, client.profile)

    await next_roster(scene, rule={"at_least": 3})
    async with connect(scene) as client:
        hold(monkeypatch, key_requests, "require_not_erased", meanwhile)
        with pytest.raises(KeyquorumError):
            (await client.data_key("key-1", epoch=1, **ABOUT)).close()


async def test_statements_do_not_count_if_the_roster_changes_while_they_are_verified(scene, monkeypatch):
    real = changes.LedgerStatements

    def slow(*given):
        monkeypatch.setattr(changes, "LedgerStatements", real)
        rekey(scene, client.profile)
        return real(*given)

    async with connect(scene) as client:
        monkeypatch.setattr(changes, "LedgerStatements", slow)
        await fails(Reason.NO_QUORUM, client.key("key-1"))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("change", [end, rekey])
async def test_a_delegate_sends_no_files_under_a_key_of_an_earlier_roster(scene, tmp_path, monkeypatch, change):
    def meanwhile(*given):
        change(scene, bob.profile)

    async def send(*given):
        pytest.fail("the files are sent")

    folder = scene.committee.folder
    await rotate(scene)
    async with connect(scene) as alice:
        await alice.team_add("bob", until="1d", identity=folder / "bob.pub.json")
    async with bobs_profile(scene, 'acts_for = "alice"\n') as bob:
        scene.wire.rewrite("Jobs/Submit", meanwhile)
        monkeypatch.setattr(submission, "send", send)
        with pytest.raises(KeyquorumError):
            await bob.submit(job_folder(tmp_path / "job"), key="key-1")


async def test_no_service_is_sent_under_the_key_of_a_replaced_committee(scene, folder, monkeypatch):
    await rotate(scene)
    async with connect(scene) as client:
        hold(monkeypatch, opening, "sealing_key_of", lambda: next_roster(scene, rule={"at_least": 3}))
        await fails(Reason.ROSTER, client.service_create(folder, key="key-1", until="1d"))


async def test_an_export_warns_if_the_sealing_key_can_outlast_its_epoch(scene, caplog):
    await scene.generate("brief", policy=KeyPolicy(retain_seconds=3599))
    async with connect(scene) as client:
        await client.key_export("key-1")
        assert "can outlast its epoch" not in caplog.text
        await client.key_export("brief")
        assert "can outlast its epoch" in caplog.text
