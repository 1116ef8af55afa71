"""One worker with one job, whose lease runs on a clock that the test moves."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.errors import Reason
from keyquorum_core.release.protocol import LeaseTerms
from keyquorum_gpu_worker.config import load_config
from keyquorum_gpu_worker.jobs.job import Surroundings, run_one
from keyquorum_gpu_worker.jobs.outcome import LAPSED, JobEnd
from keyquorum_gpu_worker.lease import boottime
from keyquorum_gpu_worker.worker import Worker
from tests.support.fakes.fake_worker_service import FakeCluster, FakeJob

WAITS = b"""
import os, pathlib, time
(pathlib.Path(os.environ["KEYQUORUM_OUTPUT"]) / "secret").write_text("plaintext")
print("working", flush=True)
end = pathlib.Path("go-on")
time.sleep(300)
"""
SHORT = b"""
import time
time.sleep(3)
print("done")
"""
LEASE = LeaseTerms(600, 300)


class Clock:
    """CLOCK_BOOTTIME, and what a test adds to it."""

    ahead = 0.0

    def __call__(self) -> float:
        return boottime() + self.ahead


class Scene:
    """One worker with one job."""

    def __init__(self, cluster: FakeCluster, folder: Path) -> None:
        self.cluster = cluster
        self.clock = Clock()
        self.scratch = folder / "scratch"
        self.scratch.mkdir()
        self.said: list[str] = []
        cluster.certify(KeyPolicy(lease_seconds=LEASE.seconds, reattest_seconds=LEASE.reattest_seconds))
        self.worker = Worker(load_config(cluster.worker_dir(folder / "worker", scratch=self.scratch)))

    async def run(self, job: FakeJob, **changes: Any) -> JobEnd:
        surroundings = Surroundings(
            link=self.worker._connect(),
            roster=self.worker._rosters.current,
            newest_roster=partial(asyncio.sleep, 0, self.worker._rosters.current),
            sources=self.worker._sources,
            provider=self.worker._provider,
            scratch=self.scratch,
            said=lambda event, values: self.said.append(event),
            lease_clock=self.clock,
            telling_seconds=5,
        )
        async with asyncio.timeout(120):
            return await run_one(replace(surroundings, **changes), self.cluster.claimed(job))

    def left(self) -> list[str]:
        return [path.name for path in self.scratch.iterdir()]

    async def until(self, what: Callable[[], bool]) -> None:
        async with asyncio.timeout(60):
            while not what():  # noqa: ASYNC110 - of another process, or of what it said
                await asyncio.sleep(0.02)

    async def close(self) -> None:
        await self.worker.close()


@contextlib.asynccontextmanager
async def scene(twin: type[FakeCluster], folder: Path) -> AsyncIterator[Scene]:
    cluster = twin()
    await cluster.start()
    made = Scene(cluster, folder)
    try:
        yield made
    finally:
        await made.close()
        await cluster.stop()


def lapsed(scene: Scene, job: FakeJob, end: JobEnd) -> None:
    """Assert that the job is over, that nothing of it is left, and that the coordinator was then told why."""
    assert (end.outcome, end.exit_code) == (LAPSED, 126)
    assert end.reason.startswith("LEASE: ")
    assert scene.left() == []
    assert job.statement == b""
    assert job.artifacts == {}
    assert job.error is not None
    assert job.error.reason is Reason.LEASE
    # The worker itself reports this, readable only by the owner, and signs with the key that its evidence binds.
    chain, records = job.records()
    assert chain.complete
    assert chain.last is not None
    assert chain.last.reason == Reason.LEASE
    assert records[0].event == "key-released"
    assert records[-1].event == "wiped"
