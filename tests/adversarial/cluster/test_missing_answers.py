"""A peer ends a call with OK but without a message, or lies while an honest custodian is away."""

import asyncio

import grpc
import pytest

from keyquorum_coordinator.admin.keys.certificates import fetch_certificate
from keyquorum_coordinator.custodians.advice import check_classification
from keyquorum_core.errors import Reason, StateError
from keyquorum_custodian.keys.epochs import HeldEpoch
from keyquorum_custodian.server.calls.release_stream import Answering
from keyquorum_runtime.rpc.guard import RpcGuard
from tests.support.bed.cluster import connect, running_cluster, scene
from tests.support.client_world import job_folder
from tests.support.keys.invented_epochs import worker_of

__all__ = ["running_cluster", "scene"]
pytestmark = pytest.mark.slow


async def nothing(request, context):
    pass


@pytest.fixture
async def server(scene, monkeypatch):
    """The coordinator. In two methods, the custodian that is reached first sends no message."""
    await scene.generate("new")
    real, liars = RpcGuard.intercept_service, []

    async def intercept(self, continuation, details):
        if details.method.endswith(("/ListClassifications", "/GetCertificate")):
            liars.append(self)
            if self is liars[0]:
                return grpc.unary_stream_rpc_method_handler(nothing)
            await asyncio.sleep(0.1)
        return await real(self, continuation, details)

    monkeypatch.setattr(RpcGuard, "intercept_service", intercept)
    return scene.running.server


async def test_the_advice_of_a_quorum_is_enough(server):
    assert await check_classification(server.fanout, "internal")


async def test_another_custodian_gives_the_certificate(server):
    assert await fetch_certificate(server.fanout.links, [server.fanout.roster], "new", 1)


async def test_a_job_waits_for_the_custodian_that_can_outvote_a_liar(scene, tmp_path, monkeypatch):
    await scene.generate("new")
    liar, away, _ = scene.committee.nodes.values()
    honest, released = HeldEpoch.contributions, Answering._released
    sealed = [away]

    def contributions(self, context):
        found = honest(self, context)
        return dict.fromkeys(found, bytes(32)) if any(self is each for each in liar.epochs.all()) else found

    def answer(self, request, outcome):
        is_sealed = any(self._node is each for each in sealed)
        return released(self, request, StateError(Reason.SEALED, "it has restarted") if is_sealed else outcome)

    worker = worker_of(scene, tmp_path / "w")
    try:
        async with connect(scene) as client:
            job = await client.submit(job_folder(tmp_path / "j"), key="new", classification="internal", regions="CH")
            monkeypatch.setattr(HeldEpoch, "contributions", contributions)
            monkeypatch.setattr(Answering, "_released", answer)
            assert (await worker.one(job.id)).reason.startswith("BLAME")
            sealed.clear()
            assert (await worker.one(job.id)).outcome == "completed"
    finally:
        await worker.close()
