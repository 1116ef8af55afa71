"""Tests that a job stops at the deadline if its lease is not renewed, and that plaintext and key are gone (G5).

The test controls the lease's clock, so it never waits for a lease to expire. The coordinator is hostile, and uses real
gRPC over mTLS.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.release.protocol import LeaseTerms
from keyquorum_gpu_worker.jobs.outcome import LAPSED
from keyquorum_protos.v1 import coordinator_pb2 as pb
from tests.support.fakes.fake_worker_service import FakeCluster
from tests.support.jobs.leases import LEASE, SHORT, WAITS, lapsed, scene


async def test_g5_a_job_longer_than_its_lease_is_renewed_with_new_evidence_and_ends_well(tmp_path: Path) -> None:
    async with scene(FakeCluster, tmp_path) as here:
        job = here.cluster.submit({"main.py": SHORT})
        run = asyncio.create_task(here.run(job))
        for renewals in (2, 3):
            await here.until(lambda: "job confined" in here.said)
            here.clock.ahead += 290
            await here.until(lambda count=renewals: len(job.evidence) >= count)  # type: ignore[misc]
        end = await run
        assert (end.outcome, end.exit_code) == ("completed", 0)
        assert len(set(job.evidence)) == len(job.evidence) >= 3
        assert "lease renewed" in here.said
        assert job.log() == "done\n"
        chain, records = job.records()
        assert chain.complete
        assert [each.event for each in records].count("lease-renewed") >= 2
        assert (records[-1].event, records[-1].values["outcome"]) == ("ended", "completed")


class Withholds(FakeCluster):
    """Answers the first release, and no challenge after it."""

    async def GetChallenge(self, request: pb.GetChallengeRequest, context: Any) -> pb.GetChallengeResponse:
        if "Release" in self.calls:
            await asyncio.sleep(3600)
        return await super().GetChallenge(request, context)


class Replays(FakeCluster):
    """Sends the answers to the first release again, whatever is asked."""

    kept: list[pb.AnswerEvent]

    async def Release(self, request: pb.WorkerReleaseRequest, context: Any) -> AsyncIterator[pb.AnswerEvent]:
        if hasattr(self, "kept"):
            self.jobs[request.job_id].evidence.append(request.evidence)
            for event in self.kept:
                yield event
            return
        self.kept = []
        async for event in super().Release(request, context):
            self.kept.append(event)
            yield event


@pytest.mark.parametrize("twin", [Withholds, Replays])
async def test_g5_a_coordinator_that_keeps_renewals_back_ends_the_job_at_the_deadline(
    twin: type[FakeCluster], tmp_path: Path
) -> None:
    async with scene(twin, tmp_path) as here:
        job = here.cluster.submit({"main.py": WAITS})
        run = asyncio.create_task(here.run(job))
        await job.reaches("running")
        await here.until(lambda: "job confined" in here.said)
        assert here.left() != []
        here.clock.ahead += 599 if twin is Withholds else 400
        await here.until(lambda: here.cluster.calls.count("GetChallenge") > 1 or twin is Withholds)
        assert not run.done()
        here.clock.ahead += 300
        lapsed(here, job, await run)


class Stalls(FakeCluster):
    """Never sends the last byte of a bundle, so the worker has plaintext, but no program to stop."""

    async def Download(self, request: pb.DownloadRequest, context: Any) -> AsyncIterator[pb.DownloadChunk]:
        yield pb.DownloadChunk(data=self.bundle_of(self.jobs[request.job_id])[:-1])
        await asyncio.sleep(3600)


async def test_g5_a_malformed_refusal_keeps_no_plaintext_beyond_the_lease(tmp_path: Path) -> None:
    async with scene(Stalls, tmp_path) as here:
        job = here.cluster.submit({"main.py": WAITS, "weights": bytes(3 << 20)})
        run = asyncio.create_task(here.run(job))
        await here.until(lambda: any(here.scratch.rglob("main.py")))
        for custodian in here.cluster.custodians.values():
            custodian.refusal = RefusedError(Reason.REVOKED, "no more", details={"clock_ahead": "soon"})
        here.clock.ahead += 290
        lapsed(here, job, await asyncio.wait_for(run, 20))


@pytest.mark.slow
async def test_g5_a_coordinator_that_is_gone_ends_the_job_at_the_deadline(tmp_path: Path) -> None:
    async with scene(FakeCluster, tmp_path) as here:
        job = here.cluster.submit({"main.py": WAITS})
        run = asyncio.create_task(here.run(job, heartbeat_seconds=3600, telling_seconds=0.2))
        await here.until(lambda: "job confined" in here.said)
        await here.cluster.stop()
        here.clock.ahead += 601
        end = await run
        assert end.outcome == LAPSED
        assert here.left() == []
        assert "could not tell the coordinator that the lease has expired" in here.said


@pytest.mark.slow
async def test_the_lease_goes_on_when_the_coordinator_is_back_in_time(tmp_path: Path) -> None:
    async with scene(FakeCluster, tmp_path) as here:
        job = here.cluster.submit({"main.py": SHORT})
        run = asyncio.create_task(here.run(job, heartbeat_seconds=3600))
        await here.until(lambda: "job confined" in here.said)
        await here.cluster.stop()
        here.clock.ahead += 400
        await asyncio.sleep(0.5)
        await here.cluster.start()
        assert (await run).outcome == "completed"
        assert len(job.evidence) >= 2


@pytest.mark.sampled(2)
@pytest.mark.parametrize("reason", [Reason.QUARANTINED, Reason.DEBUG_ENABLED, Reason.REVOKED])
async def test_g5_a_worker_that_every_custodian_refuses_stops_at_once(reason: Reason, tmp_path: Path) -> None:
    async with scene(FakeCluster, tmp_path) as here:
        job = here.cluster.submit({"main.py": WAITS})
        run = asyncio.create_task(here.run(job))
        await here.until(lambda: "job confined" in here.said)
        for custodian in here.cluster.custodians.values():
            custodian.refusal = RefusedError(reason, "no more")
        here.clock.ahead += 290
        lapsed(here, job, await run)
        assert job.error is not None
        assert job.error.details["refused_with"] == reason


@pytest.mark.slow
async def test_custodians_that_are_no_quorum_cannot_make_the_lease_longer(tmp_path: Path) -> None:
    """Two of the fastest quorum grant a week."""
    async with scene(FakeCluster, tmp_path) as here:
        first, *liars = list(here.cluster.custodians.values())[:3]
        for custodian in liars:
            custodian.lease = LeaseTerms(604800, 604800)
        job = here.cluster.submit({"main.py": WAITS})
        run = asyncio.create_task(here.run(job))
        await here.until(lambda: "job confined" in here.said)
        for custodian in here.cluster.custodians.values():
            custodian.refusal = RefusedError(Reason.STALE, "not now")
        here.clock.ahead += LEASE.seconds + 1
        lapsed(here, job, await run)
        assert first.lease == LEASE


@pytest.mark.slow
async def test_an_owner_s_terms_are_no_worker_s(tmp_path: Path) -> None:
    """A custodian that grants no lease at all is at fault, and its share does not count."""
    async with scene(FakeCluster, tmp_path) as here:
        here.cluster.custodians["ch-1"].lease = LeaseTerms(0, 0)
        job = here.cluster.submit({"main.py": b""})
        end = await here.run(job)
        assert end.outcome == "completed"
        assert end.blamed == ("ch-1",)
