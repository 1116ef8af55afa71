"""What one owner has left unfinished shows in its status, and does not make the cluster fail. A loss still does."""

import asyncio
import shutil
from pathlib import Path

import pytest

from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_runtime.readiness.findings import state_and_cause
from tests.support.bed.cluster import ABOUT, connect, running_cluster, scene
from tests.support.rights.stored_data import seal

__all__ = ["running_cluster", "scene"]
pytestmark = pytest.mark.slow


async def at_coordinator(scene):
    """Its state, and the states of the data sets that its alerts see."""
    server = scene.running.server
    state, _ = state_and_cause(await server.readiness.current())
    server.metrics.judged((await server.readiness.look())[0])
    sample = server.metrics.registry.get_sample_value
    names = "works", "fails", "needs_owner"
    return state, [n for n in names if sample("keyquorum_coordinator_prospects", {"kind": "data", "state": n})]


async def interrupt_push(scene, client, file):
    """The store has all blocks, and the owner does not get as far as the name."""

    def lose_answer(_):
        raise KeyquorumError(Reason.INTERNAL, "the owner is gone")

    with scene.wire.rewrite("DataStore/Complete", lose_answer), pytest.raises(KeyquorumError, match="is gone"):
        await client.data_push(file)


async def test_an_interrupted_push_needs_its_owner_and_lost_blocks_fail_the_cluster(scene, tmp_path):
    async with connect(scene) as alice:
        file = seal(scene, await alice.key_export("key-1"), tmp_path)
        await interrupt_push(scene, alice, file)
        assert await at_coordinator(scene) == ("healthy", ["needs_owner"])
        status = await alice.status()
        (finding,) = (finding for finding in status.findings if finding.about == "data set alice/d")
        assert (status.state, "interrupted" in finding.text) == ("healthy", True)
        assert "except data set alice/d" in status.headline

        blocks = Path(scene.running.config.store_place, "data")
        shutil.move(blocks, tmp_path / "blocks")
        await until_coordinator_says(scene, "failing", ["fails"])
        assert not (await alice.status()).healthy

        shutil.move(tmp_path / "blocks", blocks)
        await alice.data_push(file)
        await until_coordinator_says(scene, "healthy", ["works"])


async def until_coordinator_says(scene, *expected):
    """It reuses a check of the store for a moment."""
    async with asyncio.timeout(60):
        while await at_coordinator(scene) != expected:  # noqa: ASYNC110
            await asyncio.sleep(0.25)


async def test_a_push_fails_while_its_name_is_not_committed(scene, tmp_path):
    async def lose_custodian(_):
        await scene.down("no-1")

    async with connect(scene) as alice:
        file = seal(scene, await alice.key_export("key-1"), tmp_path)
        with (
            scene.wire.rewrite("DataStore/Complete", lose_custodian),
            pytest.raises(KeyquorumError, match="the name d is in the ledger, but not committed"),
        ):
            await alice.data_push(file)


async def test_a_job_without_a_worker_is_a_warning(scene, tmp_path):
    (tmp_path / "job").mkdir()
    (tmp_path / "job/main.py").write_text("pass")
    async with connect(scene) as alice:
        await alice.submit(tmp_path / "job", key="key-1", entrypoint="python main.py", regions=["CH"], **ABOUT)
        status = await alice.status()
    for findings in (status.findings, await scene.running.server.readiness.current()):
        assert [finding.text[:25] for finding in findings if finding.about == "jobs"] == ["1 is waiting for a worker"]
        assert state_and_cause(findings)[0] == "healthy"
