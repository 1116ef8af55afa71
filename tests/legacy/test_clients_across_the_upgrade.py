"""A client that runs during the upgrade uses the newer protocol as soon as its profile has the new roster."""

import json
import shutil
from base64 import b64encode

import pytest

import keyquorum.aio
from keyquorum.cli import run
from keyquorum.cli.commands.data.seal import offline
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.encoding import jcs
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.operators.roster import RELEASE
from tests.support.bed.cluster import (
    ABOUT,
    call_newest,
    connect,
    fails,
    next_roster,
    without_repairs,
)
from tests.support.boards.profiles import program
from tests.support.client_world import job_folder
from tests.support.custodian import PASSPHRASE, build_committee
from tests.support.data_sets import FIVE
from tests.support.keys.false_sealing_keys import two_lie
from tests.support.legacy.older_cluster import older
from tests.support.scenes.ceremony_scene import open_scene

__all__ = ["older"]
pytestmark = pytest.mark.slow


async def finish_upgrade(scene, client):
    await next_roster(scene, oldest_release=RELEASE)
    assert (
        run(["roster", "follow", str(scene.committee.folder / "roster.json"), f"--profile={client.profile.path}"]) == 0
    )
    await scene.run(await scene.plan(CeremonyKind.ROTATE))
    async with keyquorum.aio.connect(client.profile.path, passphrase=PASSPHRASE) as command:
        status = await command.status()
    assert (status.verified, list(status.not_promised)) == (True, [])


async def test_after_the_upgrade_it_encrypts_nothing_under_a_retired_epoch(older, monkeypatch, tmp_path):
    async with program(older) as client:
        await client.encrypt("key-1", b"old", tmp_path / "old", **ABOUT)
        await finish_upgrade(older, client)
        call_newest(older, monkeypatch, 1)
        await fails(Reason.EPOCH, client.encrypt("key-1", b"new", tmp_path / "new", **ABOUT))


async def test_after_the_upgrade_its_cipher_works(older):
    async with program(older) as client:
        cipher = client.cipher("key-1", **ABOUT)
        await fails(Reason.UNSUPPORTED, cipher.prepare())
        await finish_upgrade(older, client)
        assert await cipher.prepare() == 2


@pytest.mark.sampled(1)
@pytest.mark.parametrize("history", ["late", "never"])
async def test_a_copied_profile_counts_although_it_skips_a_roster(older, monkeypatch, tmp_path, history):
    folder = older.committee.folder
    async with program(older) as client:
        await client.encrypt("key-1", b"old", tmp_path / "old", **ABOUT)
        await next_roster(older, oldest_release=RELEASE)
        await next_roster(older)
        await older.run(await older.plan(CeremonyKind.ROTATE))
        (folder / "copy").mkdir()
        shutil.copy(folder / "roster.json", folder / "copy")
        text = connect(older).profile.path.read_text()
        client.profile.path.write_text(text.replace("roster.json", "copy/roster.json"))
        if history == "late":
            client._session.connection()  # as any call does
            shutil.copytree(folder / "rosters", folder / "copy/rosters")
        async with keyquorum.aio.connect(client.profile.path, passphrase=PASSPHRASE) as command:
            await command.encrypt("key-1", b"x", tmp_path / "command", **ABOUT)
        call_newest(older, monkeypatch, 1)
        with pytest.raises(keyquorum.KeyquorumError):
            await client.encrypt("key-1", b"new", tmp_path / "new", **ABOUT)
        assert client.profile.roster == older.committee.roster


async def test_the_first_data_key_after_the_upgrade_is_not_of_a_retired_epoch(older, monkeypatch):
    async with program(older) as client:
        (await client.data_key("key-1", **ABOUT)).close()
        await finish_upgrade(older, client)
        call_newest(older, monkeypatch, 1)
        await fails(Reason.EPOCH, client.data_key("key-1", **ABOUT))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("ending", [False, True])
async def test_after_the_upgrade_a_file_has_the_id_that_a_command_gives_it(older, tmp_path, ending):
    async with program(older) as client:
        await finish_upgrade(older, client)
        async with connect(older) as command:
            await command.encrypt("key-1", b"x", tmp_path / "x", data_key=True, **ABOUT)
            ids = await command.data_ids(tmp_path / "x", ending=ending)
        assert await client.data_ids(tmp_path / "x", ending=ending) == ids


async def test_after_the_upgrade_a_code_digest_is_complete(older, tmp_path):
    folder = job_folder(tmp_path / "job")
    with (folder / "job.toml").open("a") as file:
        file.write('\n[data]\n"alice/d" = "/data/d"\n')
    async with program(older) as client:
        await finish_upgrade(older, client)
        assert await client.grant_digest(folder) != await client.grant_digest(folder, legacy=True)


async def test_a_sealing_key_with_an_older_roster_still_needs_its_confirmation(tmp_path, monkeypatch):
    without_repairs(monkeypatch)
    committee = build_committee(tmp_path / "custodians", FIVE, {"at_least": 3})
    async with open_scene(committee, tmp_path / "coordinator") as scene:
        await scene.generate("old")
        async with connect(scene) as client:  # an upgrade keeps only the policies that nodes have used
            (await client.data_key("old", **ABOUT)).close()
        await next_roster(scene, oldest_release=RELEASE)
        await scene.generate()
        two_lie(scene, monkeypatch)
        async with connect(scene) as client:
            file = json.loads((await client.key_export("key-1")).encoded)
    file["roster"] = b64encode((committee.folder / "rosters" / "1.json").read_bytes()).decode()
    (tmp_path / "k.kqpub").write_bytes(jcs.dumps(file))
    with pytest.raises(KeyquorumError, match="not confirmed"):
        offline(tmp_path / "k.kqpub", None, None, committee.folder / "profile.toml")
