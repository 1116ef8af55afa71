"""Deleted jobs, the retention time, and submits that their owners abandon."""

from __future__ import annotations

import time
from dataclasses import replace

import pytest

from keyquorum_coordinator.jobs.stored.uncommitted import ABANDONED_SECONDS, CUT_SECONDS, IDLE_SECONDS
from keyquorum_core.errors import Reason
from keyquorum_protos.v1 import coordinator_pb2 as pb
from tests.support.jobs.deletions import job_deletion
from tests.support.scenes.coordinator import Running, claim, make_folder, refusal, run_job, submit

pytestmark = pytest.mark.slow


class Clock:
    ahead = 0

    def __call__(self):
        return time.time() + self.ahead


@pytest.fixture
def clock():
    return Clock()


@pytest.fixture
async def running(tmp_path, committee, clock):
    config = make_folder(tmp_path / "coordinator", committee, job_retention_days=2)
    running = await Running.again(replace(config, max_open_jobs_per_owner=2), committee, clock=clock)
    yield running
    await running.stop()


def stored(running):
    root = running.config.directory / "artifacts" / "jobs"
    return {path.relative_to(root).parts[0] for path in root.rglob("*") if path.is_file()}


async def states(caller):
    return {job.job_id: job.state for job in (await caller.jobs.List(pb.ListJobsRequest())).jobs}


async def test_only_its_owner_deletes_a_job_and_only_after_its_end(running, owner, alice):
    job, other = await run_job(owner, alice), await run_job(owner, alice)
    request = job_deletion(running, owner, job)
    assert (await refusal(alice.jobs.Delete(request))).reason is Reason.STATE
    assert (await refusal(alice.jobs.Delete(pb.GetJobRequest(job_id=job)))).reason is Reason.SIGNATURE_MISSING
    cancelled = await alice.jobs.Cancel(pb.CancelJobRequest(job_id=job))
    assert not (await running.caller("owner", "bob").jobs.Delete(request)).deleted
    assert (await refusal(running.caller("worker", "alice").jobs.Delete(request))).reason is Reason.ROLE
    assert stored(running) == {job, other}
    assert (await alice.jobs.Delete(request)).deleted
    assert not (await alice.jobs.Delete(request)).deleted
    assert stored(running) == set(await states(alice)) == {other}
    again = alice.jobs.Submit(pb.SubmitRequest(manifest=cancelled.manifest))
    assert (await refusal(again)).reason is Reason.EXISTS


async def test_finished_jobs_are_deleted_after_the_retention_time(running, owner, alice, clock):
    job, waiting = await run_job(owner, alice), await run_job(owner, alice, not_after=int(time.time()) + 9 * 86400)
    await alice.jobs.Cancel(pb.CancelJobRequest(job_id=job))
    for clock.ahead, left in ((2 * 86400 - 100, {job, waiting}), (2 * 86400 + 100, {waiting})):
        await running.server.job_requests.retention.sweep()
        assert stored(running) == set(await states(alice)) == left


async def test_a_cut_upload_says_so_and_soon_expires(running, owner, alice, clock):
    end = int(time.time()) + 86400
    cut, unapproved = await submit(alice, owner, not_after=end), await submit(alice, owner, not_after=end)
    await running.server.job_requests.jobs.opened(cut)
    assert "its owner's upload" in (await alice.jobs.Get(pb.GetJobRequest(job_id=cut))).waits_for
    clock.ahead = CUT_SECONDS + 10
    await running.server.job_requests.retention.sweep()
    assert await states(alice) == {cut: "expired", unapproved: "submitted"}
    assert "upload was abandoned" in (await alice.jobs.Get(pb.GetJobRequest(job_id=cut))).error.message


async def test_a_deleted_job_keeps_only_its_part_and_only_while_another_needs_it(running, owner, alice):
    first = await submit(alice, owner)
    for kind in ("inputs", "bundle"):
        await alice.upload(first, kind, b"data")
    await alice.jobs.Commit(pb.CommitRequest(job_id=first, opening=owner.opening(first, b"data")))
    second = await submit(alice, owner)
    requests = running.server.job_requests
    await requests.artifacts.reuse(second, owner.name, "inputs", first)
    await alice.jobs.Cancel(pb.CancelJobRequest(job_id=first))
    assert (await alice.jobs.Delete(job_deletion(running, owner, first))).deleted
    await requests.retention.sweep()
    folder = running.config.directory / "artifacts" / "jobs" / first
    assert {path.relative_to(folder).parts[0] for path in folder.rglob("*") if path.is_file()} == {"inputs"}
    assert set(await states(alice)) == {second}
    await alice.jobs.Cancel(pb.CancelJobRequest(job_id=second))
    await requests.retention.sweep()
    assert stored(running) == set()


async def test_an_abandoned_submit_stops_counting_and_then_expires(running, owner, alice, clock):
    end = int(time.time()) + 86400
    abandoned, slow = await submit(alice, owner, not_after=end), await submit(alice, owner, not_after=end)
    await alice.upload(abandoned, "bundle", b"never committed")
    full = await refusal(submit(alice, owner))
    assert (full.reason, full.retry_after) == (Reason.QUOTA, 1)
    assert "max_open_jobs_per_owner" in full.next_step

    clock.ahead = 3 * IDLE_SECONDS
    await alice.upload(slow, "bundle", b"still arriving")
    third = await submit(alice, owner, not_after=end)
    assert (await refusal(submit(alice, owner, not_after=end))).reason is Reason.QUOTA

    clock.ahead = ABANDONED_SECONDS + IDLE_SECONDS
    await running.server.job_requests.retention.sweep()
    assert await states(alice) == {abandoned: "expired", slow: "submitted", third: "submitted"}
    assert stored(running) == {slow}


async def test_the_checkpoints_of_a_cancelled_job_stay_as_long_as_the_job_also_without_the_database(
    running, committee, owner, alice, worker, clock
):
    job = await run_job(owner, alice)
    await claim(worker, job)
    for clock.ahead, kind in enumerate(("ckpt-b", "ckpt-a")):
        await worker.upload(job, kind, kind.encode())
    await alice.jobs.Cancel(pb.CancelJobRequest(job_id=job))
    clock.ahead = 2 * 86400 - 100
    await running.server.job_requests.retention.sweep()
    await running.stop()
    clock.ahead = 10
    for file in running.config.directory.glob("coordinator.db*"):
        file.unlink()
    rebuilt = await Running.again(running.config, committee, clock=clock)
    try:
        alice = rebuilt.caller("owner", owner.name)
        listed = (await alice.jobs.Get(pb.GetJobRequest(job_id=job))).checkpoints.stored
        assert [await alice.download(job, state.kind) for state in listed] == [b"ckpt-a", b"ckpt-b"]
        assert (await refusal(rebuilt.caller("owner", "bob").download(job, "ckpt-a"))).reason is Reason.NOT_FOUND
        clock.ahead = 2 * 86400 + 100
        await rebuilt.server.job_requests.retention.sweep()
        assert stored(rebuilt) == set()
    finally:
        await rebuilt.stop()
