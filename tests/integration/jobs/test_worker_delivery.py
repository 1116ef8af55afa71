"""A finished job's result waits at the worker until the coordinator can take it. Only ciphertext waits."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from keyquorum_core.errors import Reason
from keyquorum_gpu_worker.config import load_config
from keyquorum_gpu_worker.jobs.job import Surroundings
from keyquorum_gpu_worker.jobs.outcome import JobEnd
from keyquorum_gpu_worker.lease import boottime
from keyquorum_gpu_worker.worker import Worker
from keyquorum_runtime.rpc.retry import Backoff
from tests.support.fakes.fake_worker_service import FakeCluster, FakeJob

pytestmark = pytest.mark.slow


@pytest.fixture
async def cluster() -> AsyncIterator[FakeCluster]:
    cluster = FakeCluster()
    await cluster.start()
    yield cluster
    await cluster.stop()
    assert cluster.unforeseen == []


class Scene:
    def __init__(self, cluster: FakeCluster, folder: Path) -> None:
        self.scratch = folder / "scratch"
        self.scratch.mkdir()
        self._worker = Worker(load_config(cluster.worker_dir(folder / "worker", scratch=self.scratch)))

    async def run(self, job_id: str) -> JobEnd:
        try:
            return await self._worker.one(job_id)
        finally:
            await self._worker.close()


async def waits(job: FakeJob) -> None:
    """Until the worker says that it waits for the store."""
    async with asyncio.timeout(30):
        while not any("STORAGE" in detail and "No space left" in detail for detail in job.details):
            job.reported.clear()
            await job.reported.wait()


async def test_a_result_waits_for_a_full_store_without_plaintext_and_without_a_lease(
    cluster: FakeCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """While the coordinator's stores are away, custodians can't renew the lease. The result does not need it."""
    later = 0
    monkeypatch.setattr(
        "keyquorum_gpu_worker.worker.Surroundings",
        lambda **parts: Surroundings(**parts, lease_clock=lambda: boottime() + later),
    )
    job = cluster.submit({"main.py": b"import os; open(os.environ['KEYQUORUM_OUTPUT'] + '/r', 'wb').write(b'x' * 9)"})
    scene = Scene(cluster, tmp_path)
    running = asyncio.create_task(scene.run(job.id))
    await job.reaches("running")
    cluster.full = 10**6
    await waits(job)
    assert list(scene.scratch.iterdir()) == []
    later = 10**6
    await asyncio.sleep(0.5)
    cluster.full = 0
    assert (await running).outcome == "completed"
    assert job.output() == {"r": b"x" * 9}
    assert cluster.calls.count("Release") == 1, "no renewal"


async def test_a_bundle_and_a_statement_wait_too(cluster: FakeCluster, tmp_path: Path) -> None:
    job = cluster.submit({"main.py": b"print('done')"})
    cluster.full = 2
    running = asyncio.create_task(Scene(cluster, tmp_path).run(job.id))
    await waits(job)
    await job.reaches("uploading")
    cluster.full = 2
    assert (await running).outcome == "completed"
    assert job.log() == "done\n"


async def test_the_worker_gives_up_when_the_jobs_time_is_over(
    cluster: FakeCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("keyquorum_gpu_worker.cluster.transfer.patient", lambda until: Backoff(0.2, until=0.0))
    job = cluster.submit({"main.py": b""})
    running = asyncio.create_task(Scene(cluster, tmp_path).run(job.id))
    await job.reaches("running")
    cluster.full = 10**6
    assert (await running).outcome == "refused"
    assert job.error is not None
    assert job.error.reason is Reason.STORAGE
