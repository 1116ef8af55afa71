"""Every method of a running client notices that its profile has a new roster."""

from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

import keyquorum.aio
from keyquorum_core.release.ciphertext import HEADER_BYTES
from tests.support.bed.cluster import (
    ABOUT,
    next_roster,
    running_cluster,
    scene,
)
from tests.support.boards.profiles import follow, program
from tests.support.custodian import PASSPHRASE

__all__ = ["running_cluster", "scene"]
pytestmark = pytest.mark.slow


async def test_uses_are_verified_under_the_roster_of_the_profile(scene, tmp_path):
    async with program(scene) as client:
        await next_roster(scene)
        follow(scene, client.profile.path)
        with pytest.raises(keyquorum.KeyquorumError):  # there is no log
            await client.grant_uses("0" * 64, log=str(tmp_path))
        assert client.profile.roster.version == scene.committee.roster.version


async def test_a_cipher_reuses_no_key_from_an_earlier_roster(scene):
    async with program(scene) as client:
        cipher = client.cipher("key-1", reuse="1h", **ABOUT)
        before = await cipher.encrypt(b"x")
        await next_roster(scene)
        await cipher.prepare()
        assert client.profile.roster == scene.committee.roster
        assert (await cipher.encrypt(b"x"))[:HEADER_BYTES] != before[:HEADER_BYTES]


async def test_a_workload_follows_rosters_after_the_coordinator_has_moved(scene):
    path = program(scene).profile.path
    text = path.read_text()
    async with keyquorum.aio.connect(path, passphrase=PASSPHRASE) as client:
        await client.keys()
        connection = client._session.connection()
        path.write_text(text.replace("127.0.0.1:", "localhost:"))
        connection._follow_profile()  # as after a broken call
        await next_roster(scene)
        follow(scene, path)
        await client.keys()
        await connection._log_in(workload := AsyncMock())
        assert workload.renew.call_args.args[0].version == client.profile.roster.version


async def test_a_roster_that_the_file_contradicts_is_forgotten(scene):
    await next_roster(scene)  # a forged first roster would have another cluster id
    async with program(scene) as client:
        profile, true = client.profile, client.profile.roster
        profile._pin(false := replace(true, expires_at=true.expires_at + 1), b"", {})
        await next_roster(scene)
        follow(scene, profile.path)
        profile.follow_file()
        assert profile.roster == scene.committee.roster
        assert (true.digest in profile.earlier, false.digest in profile.earlier) == (True, False)
