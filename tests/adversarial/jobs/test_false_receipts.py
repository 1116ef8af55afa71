"""One custodian's false receipt does not keep a result from its owner."""

import asyncio
import time

import pytest

from keyquorum_custodian.release.windows import Windows
from keyquorum_custodian.server.calls import services
from keyquorum_custodian.server.calls.release_stream import Answering
from keyquorum_protos.v1 import custodian_pb2 as pb
from tests.support.bed.cluster import connect, running_cluster, scene
from tests.support.client_world import job_folder
from tests.support.keys.invented_epochs import worker_of

__all__ = ["running_cluster", "scene"]
pytestmark = pytest.mark.slow


@pytest.fixture
def liar(monkeypatch):
    """Changes only what the custodian ``state['node']`` sends."""
    state = {"node": None, "second": None, "armed": False}
    real, released = services.CustodianService.GetWindow, Answering._released

    async def window(self, request, context):
        state[self._node.config.id] = self
        if self._node is state["node"] and state["second"]:
            return pb.GetWindowResponse(statement=state["second"])
        return await real(self, request, context)

    def answer(self, request, outcome):
        made, node = released(self, request, outcome), self._node
        if node is state["node"] and request.evidence and made.HasField("share"):
            if state["armed"] == "bad signature":
                made.share.signature = bytes(64)
            elif state["armed"]:
                if state["armed"] == "two statements":
                    state["second"] = Windows("demo", node.config.id, node.identity, time.time).current().statement
                state["armed"], made.request_id = False, "none"
                state[node.config.id].end_streams()  # the coordinator probes, and sends the request again
        return made

    monkeypatch.setattr(services.CustodianService, "GetWindow", window)
    monkeypatch.setattr(Answering, "_released", answer)
    return state


@pytest.mark.sampled(1)
@pytest.mark.parametrize("how", ["bad signature", "two statements"])
async def test_one_liar_loses_no_result(liar, scene, tmp_path, how):
    await scene.generate("new")
    worker = worker_of(scene, tmp_path / "w")
    name = scene.running.server.fanout.ranked()[0].id
    liar["node"] = scene.committee.nodes[name]
    try:
        async with connect(scene) as client:
            for i in range(5):
                liar["second"] = None
                liar[name].end_streams()
                await asyncio.sleep(1.6)
                job = await client.submit(
                    job_folder(tmp_path / f"j{i}"), key="new", classification="internal", regions="CH"
                )
                liar["armed"] = how
                end = await worker.one(job.id)
                assert end.outcome == "completed"
                (await client.result(job.id, timeout=60)).close()
    finally:
        await worker.close()
