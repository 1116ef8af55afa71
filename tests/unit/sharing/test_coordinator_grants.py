"""Tests which grant the coordinator chooses for a job, and which one it names when none allows the job."""

import asyncio
from functools import partial

import pytest

from keyquorum_coordinator.data import catalogue
from keyquorum_coordinator.data.sealing_tables import GrantRow
from keyquorum_coordinator.data.tables import DataSetRow
from keyquorum_coordinator.sharing.grants import Grants
from keyquorum_coordinator.storage.database import Database
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.errors import Reason, RefusedError, StateError
from tests.support.bed.clock import START
from tests.support.data_sets import Scene
from tests.support.samples.databases import engine_of

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("reason", [Reason.REVOKED, Reason.EXPIRED])
def test_a_newer_grant_for_other_code_does_not_hide_why_the_jobs_own_has_ended(tmp_path, reason):
    scene, database, now = Scene(tmp_path / "committee"), Database(engine_of(tmp_path / "c.db")), START + 1
    grants, header = Grants(database, lambda: now), scene.header
    own = scene.grant(not_after=START + 30)
    stored = {"owner": "hospital", "name": "cohort", "key_id": "key-1", "epoch": 1, "size": 1, "created_at": START}
    row = DataSetRow(digest=header.digest, header=header.encoded, complete=True, **stored)

    async def refusal():
        nonlocal now
        await database.write(lambda session: session.add(row))
        for grant in (own, scene.grant(issued_at=START + 1, entrypoint_sha256="ab" * 32)):
            await grants.add("hospital", grant)
        assert [each.grant for each in await grants.inputs(scene.job())] == [own]
        if reason is Reason.REVOKED:
            await database.write(lambda session: setattr(session.get(GrantRow, Grant.peek(own).id), "revoked", True))
        else:
            now = START + 30
        with pytest.raises(RefusedError) as caught:
            await grants.inputs(scene.job())
        return caught.value

    try:
        error = asyncio.run(refusal())
    finally:
        database.close()
        scene.committee.close()
    assert (error.reason, Grant.peek(own).id in error.message) == (reason, True)


def test_a_data_set_that_is_named_like_a_digest_does_not_hide_the_one_with_that_digest(tmp_path):
    """A member who may store could otherwise keep its team from granting that data."""
    scene, database = Scene(tmp_path / "committee"), Database(engine_of(tmp_path / "c.db"))
    grants, header = Grants(database, lambda: START), scene.header
    stored = {"owner": "hospital", "key_id": "key-1", "epoch": 1, "size": 1, "created_at": START, "complete": True}
    rows = [
        DataSetRow(digest=each.digest, name=each.description.name, header=each.encoded, **stored)
        for each in (scene.sealed(name=header.digest), header)
    ]

    async def grant():
        await database.write(lambda session: session.add(rows[0]))
        await database.write(lambda session: session.add(rows[1]))
        await grants.add("hospital", scene.grant())
        await database.write(partial(catalogue.forget, header.digest))
        with pytest.raises(StateError) as caught:
            await grants.find("hospital", "hospital", header.digest)
        assert caught.value.reason is Reason.NOT_FOUND

    try:
        asyncio.run(grant())
    finally:
        database.close()
        scene.committee.close()
