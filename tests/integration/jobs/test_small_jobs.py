"""Tests a worker whose coordinator lets small artifacts and reports travel inside Claim and Complete."""

from __future__ import annotations

import pytest

from keyquorum_core.errors import Reason, RefusedError
from keyquorum_gpu_worker import worker as workers
from keyquorum_gpu_worker.config import load_config
from keyquorum_gpu_worker.jobs import job as one_job
from tests.support.fakes.fake_worker_service import FakeCluster

pytestmark = pytest.mark.slow


class Enclosing(FakeCluster):
    older = False
    """Whether Complete reaches a coordinator of an earlier release, which ignores what it encloses."""
    spoils = False

    def claimed(self, job):
        message = super().claimed(job)
        message.small_bytes, message.bundle = 65536, job.bundle[::-1] if self.spoils else job.bundle
        message.window_statements.extend(self.windows())
        return message

    async def Report(self, request, context):
        self.calls.append("Report")
        self.jobs[request.job_id].reports += request.passed
        return await super().Report(request, context)

    async def Complete(self, request, context):
        job = self.jobs[request.job_id]
        if self.older and not job.complete:
            raise RefusedError(Reason.DIGEST, "the result is not complete")
        answer = await super().Complete(request, context)
        if request.artifacts:
            job.artifacts |= request.artifacts
            job.telemetry.append((request.telemetry.statement, request.telemetry.content))
            job.reports += request.passed
        return answer


@pytest.fixture
async def cluster():
    made = Enclosing()
    await made.start()
    yield made
    await made.stop()
    assert made.unforeseen == []


@pytest.fixture
async def run(cluster, tmp_path, monkeypatch):
    monkeypatch.setattr(workers, "GATHER_SECONDS", 3600)
    monkeypatch.setattr(one_job, "_FRESH_SECONDS", 3600)
    (tmp_path / "scratch").mkdir()
    worker = workers.Worker(load_config(cluster.worker_dir(tmp_path / "worker", scratch=tmp_path / "scratch")))

    async def one():
        cluster.calls.clear()
        job = cluster.submit({"main.py": b"print('hello')"})
        assert (await worker.one()).outcome == "completed"
        assert (job.log(), job.output(), job.records()[1][-1].event) == ("hello\n", {}, "ended")
        return job

    yield one
    await worker.close()


async def test_a_job_needs_four_calls_but_the_first_one_of_a_process_is_reported_at_once(cluster, run):
    await run()
    assert cluster.calls.count("Report") > 1
    job = await run()
    assert cluster.calls == ["Claim", "Release", "Report", "Complete"]
    assert job.reports == ["attesting", "downloading", "running", "uploading"]


async def test_a_full_store_is_waited_for(cluster, run):
    cluster.full = 2
    await run()
    assert cluster.calls.count("Complete") == 3


async def test_a_wrong_bundle_is_not_used_and_a_refused_end_is_delivered_step_by_step(cluster, run):
    cluster.older = cluster.spoils = True
    await run()
    assert {"Download bundle from 0", "Upload result from 0", "Upload log from 0"} <= set(cluster.calls)
