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


async def test_a_running_client_does_nothing_after_the_end_of_its_roster(scene, tmp_path):
    """Thieves of a quorum's keys can give everything else a new date.

    They could also state that a stranger may seal for the owner, or name their own identity for a grant.
    """
    await scene.run(await scene.plan(CeremonyKind.ROTATE))
    async with connect(scene) as used, connect(scene) as unused:
        assert (await used.encrypt("key-1", b"data", tmp_path / "sealed", **ABOUT)).sealed
        grants = GrantMethods(used._session)
        assert await grants.fingerprint_of("alice")
        for client in (used, unused):
            object.__setattr__(client.profile.roster, "expires_at", int(time.time()))
        for call in (
            unused.submit(job_folder(tmp_path / "job"), key="key-1"),
            unused.encrypt("key-1", b"data", tmp_path / "new", **ABOUT),
            used.decrypt(tmp_path / "sealed", tmp_path / "plain"),
            grants.fingerprint_of("alice"),
        ):
            assert (await fails(Reason.EXPIRED, call)).message == "the roster has expired"
