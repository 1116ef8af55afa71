"""A large machine needs 62 seconds for its evidence, which is longer than the custodians' nonces last."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from keyquorum_coordinator.jobs.dispatching.causes import Cause, cause_of
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_gpu_worker.config import load_config
from keyquorum_gpu_worker.evidence.development import DevelopmentPlatform
from keyquorum_gpu_worker.jobs.job import Surroundings
from keyquorum_gpu_worker.worker import Worker
from tests.support.fakes.fake_worker_service import FakeCluster, FakeJob


class Later(FakeCluster):
    """A cluster whose clock, like the worker's, jumps while the worker collects evidence."""

    ahead = 0

    def now(self) -> int:
        return int(time.time()) + self.ahead


class EndsWithAnError(Later):
    """As the real coordinator does after the refusals."""

    async def Release(self, request: Any, context: Any) -> AsyncIterator[Any]:
        async for event in super().Release(request, context):
            yield event
        raise RefusedError(Reason.NO_QUORUM, "no quorum released its shares")


async def run(cluster: Later, seconds: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeJob:
    quick = DevelopmentPlatform.collect

    def slow(self: DevelopmentPlatform, binding: bytes) -> object:
        cluster.ahead += seconds
        return quick(self, binding)

    monkeypatch.setattr(
        "keyquorum_gpu_worker.worker.Surroundings",
        lambda **parts: Surroundings(**parts, release_patience=0.0, clock=cluster.now),
    )
    await cluster.start()
    try:
        job = cluster.submit({"main.py": b"print('ran')"})
        (tmp_path / "scratch").mkdir()
        worker = Worker(load_config(cluster.worker_dir(tmp_path / "worker", scratch=tmp_path / "scratch")))
        monkeypatch.setattr(DevelopmentPlatform, "collect", slow)
        try:
            await worker.one(job.id)
        finally:
            await worker.close()
    finally:
        await cluster.stop()
    return job


@pytest.mark.parametrize("kind", [Later, EndsWithAnError])
async def test_the_job_says_how_long_the_evidence_took_and_what_the_limit_is(
    kind: type[Later], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = kind()
    error = (await run(cluster, 62, tmp_path, monkeypatch)).error
    assert error is not None
    assert error.reason is Reason.STALE
    assert error.message.startswith("this machine's evidence took 6")
    assert error.expected.startswith("at most 30 s")
    assert "keyquorum-worker attest" in error.next_step
    # The coordinator shows this, although it has the custodians' own refusals.
    old_nonce = RefusedError(Reason.STALE, "the nonce is not current", details={"check": "recipient"})
    refusals = dict.fromkeys(cluster.custodians, old_nonce)
    assert cause_of(error, refusals, cluster.quorum, valid=True, reachable=True) == (Cause.WORKER, error)


async def test_slow_evidence_is_not_blamed_for_another_refusal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Later()
    for each in cluster.custodians.values():
        each.refusal = RefusedError(Reason.REVOKED, "the operators revoked this owner")
    error = (await run(cluster, 62, tmp_path, monkeypatch)).error
    assert error is not None
    assert error.reason is Reason.REVOKED
