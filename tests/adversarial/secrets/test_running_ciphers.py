"""A process that only decrypts knows its epoch, so it has no reason to ask what is in force."""

import time

import pytest

from keyquorum.cluster.changes import ClusterChanges
from keyquorum.sharing.grants.methods import GrantMethods
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.errors import Reason
from tests.support.bed.cluster import ABOUT, connect, fails, running_cluster, scene
from tests.support.client_world import job_folder

__all__ = ["running_cluster", "scene"]
pytestmark = pytest.mark.slow


async def test_it_looks_for_a_newer_roster_now_and_then_and_stops_at_the_end_of_its_own(scene, monkeypatch):
    readings, reading = [], ClusterChanges._reading  # each one follows the roster that a quorum states

    async def counted(*given):
        readings.append(await reading(*given))
        return readings[-1]

    async with connect(scene) as client:
        session, cipher = client._session, client.cipher("key-1", name="secrets", **ABOUT)
        sealed = await cipher.encrypt(b"secret")
        monkeypatch.setattr(ClusterChanges, "_reading", counted)
        session._looked = time.time() - 300
        assert [await cipher.decrypt(sealed) for _ in range(2)] == [b"secret"] * 2
        assert [len(each.statements.current) >= 2 for each in readings] == [True]
        session.clock = lambda: session.profile.roster.expires_at
        error = await fails(Reason.EXPIRED, cipher.decrypt(sealed))
        assert error.message == "the roster has expired"


@pytest.mark.sampled(1)
@pytest.mark.parametrize("work", ["job", "sealed file"])
async def test_a_running_client_begins_no_new_work_after_the_end_of_its_roster(scene, tmp_path, work):
    await scene.run(await scene.plan(CeremonyKind.ROTATE))
    async with connect(scene) as client:
        session = client._session
        # Only the roster ends. A thief of a quorum's keys can give everything else a new date.
        object.__setattr__(session.profile.roster, "expires_at", int(session.clock()))
        if work == "job":
            error = await fails(Reason.EXPIRED, client.submit(job_folder(tmp_path / "job"), key="key-1"))
        else:
            error = await fails(Reason.EXPIRED, client.encrypt("key-1", b"data", tmp_path / "sealed", **ABOUT))
        assert error.message == "the roster has expired"


async def test_a_running_client_opens_no_sealed_file_after_the_end_of_its_roster(scene, tmp_path):
    """Whoever has stolen a quorum's keys can state that a stranger may seal for the owner."""
    await scene.run(await scene.plan(CeremonyKind.ROTATE))
    async with connect(scene) as client:
        assert (await client.encrypt("key-1", b"data", tmp_path / "sealed", **ABOUT)).sealed
        session = client._session
        object.__setattr__(session.profile.roster, "expires_at", int(session.clock()))
        error = await fails(Reason.EXPIRED, client.decrypt(tmp_path / "sealed", tmp_path / "plain"))
        assert error.message == "the roster has expired"


async def test_it_believes_no_statement_after_the_end_of_its_roster(scene):
    """Thieves of a quorum's old keys could name their own identity for a grant, or for the code of a request."""
    async with connect(scene) as client:
        session = client._session
        assert await GrantMethods(session).fingerprint_of("alice")
        object.__setattr__(session.profile.roster, "expires_at", int(session.clock()))
        error = await fails(Reason.EXPIRED, GrantMethods(session).fingerprint_of("alice"))
        assert error.message == "the roster has expired"
