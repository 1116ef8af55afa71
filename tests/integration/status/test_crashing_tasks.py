"""The status names a background task that keeps crashing, at the coordinator and at custodians."""

import asyncio
import sqlite3
from contextlib import closing

import pytest

from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_runtime.readiness.findings import state_and_cause
from tests.support.bed.cluster import connect, running_cluster, scene

__all__ = ["running_cluster", "scene"]
pytestmark = pytest.mark.slow


async def status_in_state(client, state):
    async with asyncio.timeout(60):
        while True:
            if (status := await client.status()).state == state:
                return status
            await asyncio.sleep(0.5)


def alter_database(scene, statement):
    config = scene.running.config
    with closing(sqlite3.connect(config.path(config.database), timeout=30)) as database, database:
        database.execute(statement)


async def test_the_status_fails_while_the_coordinator_cannot_follow_its_ledger(scene):
    async with connect(scene) as client:
        alter_database(
            scene, "CREATE TRIGGER damage BEFORE INSERT ON valid_changes BEGIN SELECT RAISE(ABORT, 'damaged'); END"
        )
        await scene.run(await scene.plan(CeremonyKind.ROTATE))
        status = await status_in_state(client, "failing")
        assert status.cause == "the coordinator's task for following the ledger keeps crashing"
        assert "Its admin finds the error in the server's log" in status.findings[0].text
        assert state_and_cause(scene.running.server.readiness.latest()) == ("failing", status.cause)

        alter_database(scene, "DROP TRIGGER damage")
        await status_in_state(client, "healthy")


async def test_a_crashing_task_degrades_one_custodian_and_fails_the_cluster_without_a_quorum(scene, monkeypatch):
    def crash():
        raise ValueError("a secret")

    async with connect(scene) as client:
        with monkeypatch.context() as defect:
            defect.setattr(scene.committee.nodes["ch-1"].rosters, "follow", crash)
            status = await status_in_state(client, "degraded")
            assert status.cause == "the task of ch-1 for following the ledger's rosters keeps crashing"
            assert status.findings[0].verified
            assert "(ValueError)" in status.findings[0].text
            assert "a secret" not in str(status.as_dict())
            assert any("KEEPS CRASHING" in warning for warning in scene.committee.nodes["ch-1"].warnings())

            await scene.down("is-1")
            assert (await status_in_state(client, "failing")).cause == status.cause
            await scene.probe("ch-1")
            assert state_and_cause(scene.running.server.readiness.latest()) == ("failing", status.cause)
        assert "is-1" in (await status_in_state(client, "degraded")).cause
