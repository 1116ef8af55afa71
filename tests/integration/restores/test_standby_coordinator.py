"""A restored copy and the original coordinator share one store, and only the one that custodians serve uses it."""

import asyncio

import pytest

from keyquorum_core.errors import Reason
from keyquorum_protos.v1 import coordinator_pb2 as pb
from tests.support.restores.copies import job_states, restored_copy, stored_files
from tests.support.restores.ledger import eventually, founded_scene
from tests.support.scenes.coordinator import refusal

pytestmark = pytest.mark.slow


@pytest.fixture
async def original(tmp_path):
    async with founded_scene(tmp_path) as scene:
        async with scene.coordinator() as running:
            await scene.release(running)
        yield scene


@pytest.mark.parametrize("reachable", [0, 1])
@pytest.mark.sampled(1)
async def test_a_copy_leaves_the_store_alone_until_enough_custodians_have_answered(original, tmp_path, reachable):
    copy = restored_copy(original, tmp_path / "copy")
    for server in list(original.servers.values())[reachable:]:
        await server.stop(0)
    before = stored_files(original)

    async with copy.coordinator("asking") as running:
        alice = running.caller("owner", "alice")
        reserve = pb.StockRequest(key_id="key-1", name="secrets", scope=bytes(32), stock=b"key slots")
        calls = alice.jobs.List(pb.ListJobsRequest()), alice.keys.Stock(reserve)
        for refused in await asyncio.gather(*map(refusal, calls)):
            assert refused.reason is Reason.UNAVAILABLE
            assert "no other coordinator is running" in refused.message
        assert not [finding for finding in running.server.readiness.latest() if "rebuilding" in repr(finding)]
        assert stored_files(original) == before

        await original.stop_custodians()
        await original.start_custodians()
        await eventually(lambda: running.server.confirmation.state == "current")
        assert len(await job_states(running)) == 1
