"""One custodian's false receipt does not keep a result from its owner."""

import asyncio
import shutil
import time

import pytest

from keyquorum_custodian.release.windows import Windows
from keyquorum_custodian.server.calls import services
from keyquorum_custodian.server.calls.release_stream import Answering
from keyquorum_gpu_worker.config import load_config
from keyquorum_gpu_worker.worker import Worker
from keyquorum_protos.v1 import custodian_pb2 as pb
from tests.adversarial.promises.test_keys_as_stated import connect, older, scene
from tests.support.client_world import job_folder
from tests.support.vendor import MEASUREMENT, development_chip

__all__ = ["older", "scene"]


def worker_of(scene, d):
    c, config = scene.committee, scene.running.config
    scene.running.caller("worker", "gpu-1")
    tls = config.directory / "callers/worker/gpu-1"
    (d / "platform").mkdir(parents=True)
    (d / "scratch").mkdir()
    for n, data in {**development_chip().to_files(), "measurement": MEASUREMENT.hex().encode()}.items():
        (d / "platform" / n).write_bytes(data)
        (d / "platform" / n).chmod(0o600)
    for n in ("roster.json", "operators.json"):
        shutil.copy(c.folder / n, d)
    (d / "worker.toml").write_text(
        f'name="gpu-1"\ncluster="demo"\ncoordinator="{config.listen}"\ncoordinator_name="main"\nroster="roster.json"\n'
        f'operators="operators.json"\ntls_certificate="{tls}-cert.pem"\ntls_key="{tls}-key.pem"\n'
        f'scratch="{d}/scratch"\n'
        '[development]\ndir="platform"\n'
    )
    return Worker(load_config(d))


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
