"""One custodian refuses a sound worker while another one restarts. Afterwards, the honest quorum is enough (G6)."""

import time

import pytest

from keyquorum_coordinator.jobs.dispatching.causes import Cause, cause_of
from keyquorum_coordinator.jobs.dispatching.matching import WorkerMachine
from keyquorum_coordinator.jobs.dispatching.workers import WorkerRegistry
from keyquorum_core.errors import Reason, RefusedError, StateError
from keyquorum_custodian.server.calls.release_stream import Answering
from keyquorum_gpu_worker.jobs.environment.provider import ALWAYS
from tests.support.bed.cluster import connect, running_cluster, scene
from tests.support.client_world import job_folder
from tests.support.jobs.releases import QUORUM
from tests.support.keys.invented_epochs import worker_of

__all__ = ["running_cluster", "scene"]

ELSEWHERE = RefusedError(Reason.REGION, "it is elsewhere", actual="us", details={"check": "recipient"})
DENIED = RefusedError(Reason.POLICY, "not this worker", details={"check": "policy"})


@pytest.mark.slow
@pytest.mark.parametrize("lie", [ELSEWHERE, DENIED], ids=["region", "policy"])
async def test_the_worker_soon_gets_the_job_again(scene, tmp_path, monkeypatch, lie):
    await scene.generate("new")
    liar, away, _ = scene.committee.nodes.values()
    refusals = {id(liar): lie, id(away): StateError(Reason.SEALED, "it has restarted")}
    released, dispatcher = Answering._released, scene.running.server.job_requests.dispatcher

    def answer(self, request, outcome):
        return released(self, request, refusals.get(id(self._node), outcome))

    worker = worker_of(scene, tmp_path / "w")
    try:
        async with connect(scene) as client:
            job = await client.submit(job_folder(tmp_path / "j"), key="new", classification="internal", regions="CH")
            monkeypatch.setattr(Answering, "_released", answer)
            assert (await worker.one(job.id)).reason.startswith("NO_QUORUM")
    finally:
        await worker.close()
    assert dispatcher.workers.hear("gpu-1").machine.region != "us"
    monkeypatch.setattr(dispatcher, "_clock", lambda: time.time() + 6)
    assert (await dispatcher.claim("gpu-1", WorkerMachine(features=ALWAYS), 1)).job_id == job.id


def test_jobs_that_come_back_together_are_one_fault():
    now = 0
    workers = WorkerRegistry(lambda: now)
    assert [workers.blame("gpu-1", DENIED).until for _ in range(8)] == [5] * 8
    now = 5
    assert workers.blame("gpu-1", DENIED).until == 20


def test_repeated_refusals_of_a_few_make_the_pause_longer():
    now, pauses = 0, []
    workers = WorkerRegistry(lambda: now)
    for _ in range(7):
        for job in ("a", "b"):
            workers.part("gpu-1", job, DENIED, is_certain=False)
        pauses.append(workers.hear("gpu-1").unsuited["b"].until - now)
        now += pauses[-1]
    assert pauses == [5, 15, 45, 135, 405, 1200, 1200]


@pytest.mark.parametrize(("second", "region"), [(DENIED, ""), (ELSEWHERE, "us")])
def test_one_custodian_adds_no_region_to_true_refusals(second, region):
    refusals = {"c-0": ELSEWHERE, "c-1": second, "c-2": second}
    cause, shown = cause_of(DENIED, refusals, QUORUM, valid=True, reachable=True)
    assert (cause, shown.actual) == (Cause.MISMATCH, region)
