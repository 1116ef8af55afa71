"""Tests the queue: the order and position of jobs, job lists, and what the coordinator stores while they run."""

import asyncio
import time
from types import SimpleNamespace

import pytest

from keyquorum.jobs.arrays import indexes_of
from keyquorum.jobs.queue import list_jobs
from keyquorum_coordinator.jobs.stored.row_updates import take_all
from keyquorum_core.crypto.keywrap import LoadedKeys
from keyquorum_core.errors import MalformedError, Reason, UnavailableError
from keyquorum_core.job.attachments import SharedBundle
from keyquorum_core.job.manifest import Resources, open_manifest
from keyquorum_core.job.options import JobOptions
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.errors import to_status
from tests.support.jobs.deletions import job_deletion
from tests.support.scenes.coordinator import Owner, Running, Worker, claim, refusal, run_job, submit

pytestmark = pytest.mark.slow

IMAGE = "sha256:" + "1" * 64
FULL = UnavailableError(Reason.STORAGE, "no space left")


async def ready(owner, caller, priority=0, gpus=0, **changes):
    job, manifest = owner.manifest(resources=Resources(gpus=gpus), **changes)
    await caller.jobs.Submit(pb.SubmitRequest(manifest=manifest, priority=priority))
    await caller.upload(job, "bundle", b"x")
    await caller.jobs.Commit(pb.CommitRequest(job_id=job, opening=owner.opening(job, b"x")))
    return job


async def ask(worker, running=(), free=8, wait=0, job="", **machine):
    room = pb.Room(running=running, gpus=free, cpus=8, memory_mib=1 << 20)
    machine = pb.Machine(**{"gpus": 8, "evidence_types": ["sev-snp"], "features": ["gpu-share"], **machine})
    request = pb.ClaimRequest(job_id=job, machine=machine, room=room, wait_seconds=wait)
    return (await worker.workers.Claim(request)).job.job_id


@pytest.fixture
async def running(tmp_path, committee):
    """A coordinator whose clock moves only when a test says so."""
    now = [time.time()]
    running = await Running.start(tmp_path / "coordinator", committee, clock=lambda: now[0])
    running.now = now
    yield running
    await running.stop()


@pytest.mark.quick
async def test_owners_share_by_gpus_and_priorities_order_only_their_own_jobs(
    running, owner, alice, worker, monkeypatch
):
    monkeypatch.setattr("keyquorum_coordinator.jobs.dispatching.queue._PAGE", 1)
    other, bob = Owner("bob"), running.caller("owner", "bob")
    await ready(owner, alice, 100, gpus=64)  # no worker can run it
    later, first = [await ready(owner, alice, priority, gpus=2) for priority in (98, 99)]
    small = [await ready(other, bob, priority, gpus=1) for priority in (-1, -2, -3)]
    order = []
    for _ in range(5):
        order.append(await ask(worker, order))
    assert order == [first, small[0], small[1], later, small[2]]
    assert (await refusal(ready(owner, alice, 101))).reason is Reason.MALFORMED


@pytest.mark.quick
async def test_the_jobs_of_one_second_run_in_the_order_of_their_submits(running, owner, alice, worker, monkeypatch):
    monkeypatch.setattr("keyquorum_coordinator.jobs.dispatching.queue._PAGE", 3)
    second, submitted = int(running.now[0]) + 1, []
    for tenths in range(1, 9):
        running.now[0] = second + tenths / 10
        submitted.append(await ready(owner, alice, gpus=1))
    order = []
    for _ in submitted:
        order.append(await ask(worker, order))
    assert order == submitted


async def test_small_jobs_do_not_starve_a_large_one(owner, alice, worker):
    first, large, _ = [await ready(owner, alice, priority, gpus) for priority, gpus in ((3, 1), (2, 8), (1, 1))]
    assert await ask(worker) == first
    assert (await refusal(ask(worker, [first], free=7))).reason is Reason.NOT_FOUND
    await alice.jobs.Cancel(pb.CancelJobRequest(job_id=first))
    assert await ask(worker) == large


async def test_a_job_goes_where_its_image_is_cached_and_else_to_the_smallest_machine(running, owner, alice):
    manifest, _ = open_manifest(owner.manifest(options=JobOptions(image=IMAGE))[1], owner.identity.public)
    machines = {"large": {}, "small": {"gpus": 1}, "warm": {"cached": [manifest.software_id]}}
    asking = {
        name: asyncio.create_task(ask(running.caller("worker", name), wait=30, features=["image"], **machine))
        for name, machine in machines.items()
    }
    while len((await alice.cluster.ListWorkers(pb.ListWorkersRequest())).workers) < 3:  # noqa: ASYNC110 - no event
        await asyncio.sleep(0.01)
    for name in ("warm", "small", "large"):
        assert await ready(owner, alice, options=JobOptions(image=IMAGE)) == await asking[name]


@pytest.mark.quick
async def test_lists_and_metrics_name_what_is_missing(running, owner, alice, worker):
    job = await ready(owner, alice, options=JobOptions(image=IMAGE))
    assert (await refusal(claim(worker))).reason is Reason.NOT_FOUND  # as a worker of release 0.1 asks
    assert (await refusal(claim(worker, job))).reason is Reason.UNSUPPORTED
    assert (await refusal(ask(worker, region="us"))).reason is Reason.NOT_FOUND
    (listed,) = (await alice.jobs.List(pb.ListJobsRequest())).jobs
    assert listed.waits_for.endswith("w1: it is in region us, and the job allows CH. It does not support image")
    value = running.server.metrics.registry.get_sample_value
    assert await asyncio.to_thread(value, "keyquorum_coordinator_jobs_waiting", {"reason": "region"}) == 1


async def test_a_restart_ends_the_pause_of_a_worker(owner, alice, worker):
    job = await ready(owner, alice)
    await ask(worker, instance="first")
    await worker.workers.Complete(pb.CompleteRequest(job_id=job, error=to_status(FULL)))
    assert (await refusal(ask(worker, instance="first"))).reason is Reason.NOT_FOUND
    assert await ask(worker, instance="second") == job


async def test_pages_end_at_a_size_and_the_client_reads_them_all(owner, alice, monkeypatch):
    monkeypatch.setattr("keyquorum_coordinator.api.handlers._PAGE_BYTES", 1)
    jobs = sorted([await submit(alice, owner) for _ in range(3)], reverse=True)
    assert len((await alice.jobs.List(pb.ListJobsRequest(paged=True))).jobs) == 1
    assert len((await alice.jobs.List(pb.ListJobsRequest())).jobs) == 3
    connection = SimpleNamespace(jobs=alice.jobs, unary=lambda method, request: method(request))
    assert [
        each.id
        for each in await list_jobs(
            connection, LoadedKeys(owner.name, "owner", owner.identity, owner.recipient), 5000, ""
        )
    ] == jobs


@pytest.mark.quick
async def test_only_the_worker_of_a_job_reaches_its_checkpoint_and_log(running, owner, alice, worker, monkeypatch):
    job, another = await ready(owner, alice), await ready(owner, alice)
    stranger = running.caller("worker", "w2")
    await claim(worker, job)
    await claim(stranger, another)
    await worker.upload(job, "ckpt-a", b"state")
    append = pb.AppendLogRequest(job_id=job, piece=pb.LogPiece(signer="0" * 64, content=b"text"))
    for caller in (stranger, alice):
        assert (await refusal(caller.download(job, "ckpt-a"))).reason is Reason.ROLE
        assert (await refusal(caller.workers.AppendLog(append))).reason is Reason.ROLE
        await refusal(caller.upload(job, "ckpt-a", b"forged"))
    assert await worker.download(job, "ckpt-a") == b"state"
    for _ in range(2):
        await worker.workers.AppendLog(append)
    read = pb.ReadLogRequest(job_id=job)
    assert list((await alice.jobs.ReadLog(read)).pieces) == [append.piece]
    assert (await refusal(running.caller("owner", "bob").jobs.ReadLog(read))).reason is Reason.NOT_FOUND
    monkeypatch.setattr("keyquorum_coordinator.jobs.stored.live_artifacts.MAX_LOG_BYTES", 7)
    append.piece.offset = 4
    assert (await refusal(worker.workers.AppendLog(append))).reason is Reason.TOO_LARGE


async def test_an_owner_gives_a_first_checkpoint_only_to_a_job_whose_manifest_shows_that(running, owner, alice, worker):
    assert (await refusal(alice.upload(await submit(alice, owner), "ckpt-a", b"unseen"))).reason is Reason.ROLE
    job = await submit(alice, owner, options=JobOptions(env={"RESUMED_FROM_JOB": "a" * 26}))
    for kind in ("ckpt-a1", "part-1", "result"):
        assert (await refusal(alice.upload(job, kind, b"state"))).reason is Reason.ROLE
    await alice.upload(job, "ckpt-a", b"state")
    await alice.upload(job, "bundle", b"x")
    await alice.jobs.Commit(pb.CommitRequest(job_id=job, opening=owner.opening(job, b"x")))
    assert (await refusal(alice.upload(job, "ckpt-b", b"later"))).reason is Reason.STATE
    assert (await refusal(ask(worker, features=["env"]))).reason is Reason.NOT_FOUND
    assert await ask(worker, features=["env", "resume"]) == job
    assert await worker.download(job, "ckpt-a") == b"state"


async def test_checkpoints_outlast_many_crashes_but_no_quarantine(running, owner, alice, worker):
    job = await ready(owner, alice)
    await claim(worker)
    for kind in ("ckpt-a", "ckpt-b") * 2:
        await worker.report(job, "running")
        running.now[0] += 2
        await worker.upload(job, kind, b"state")
        assert (await claim(worker)).checkpoints.stored[0].kind == kind
    await running.server.database.write(lambda session: take_all(session, "w1", FULL, int(running.now[0])))
    assert not (await claim(running.caller("worker", "w2"))).checkpoints.stored


@pytest.mark.quick
@pytest.mark.parametrize("then", ["completes", "restarts", "is silent", "goes on"])
async def test_a_cancelled_job_ends_as_cancelled_whatever_its_worker_does(running, owner, alice, worker, then):
    job, keys = await run_job(owner, alice, not_after=int(time.time()) + 9000), Worker()
    await claim(worker)
    evidence = keys.evidence((await worker.workers.GetChallenge(pb.GetChallengeRequest())).window_statements)
    await worker.release(job, evidence)
    report = pb.ReportRequest(job_id=job, state="running", keeps_output=True)
    await worker.workers.Report(report)
    assert (await alice.jobs.Cancel(pb.CancelJobRequest(job_id=job, why="enough"))).state == "cancelled"
    assert (await worker.workers.Report(report)).cancelled
    assert (await refusal(worker.release(job, evidence))).reason is Reason.STATE
    if then == "completes":
        late = pb.CompleteRequest(job_id=job, statement=keys.statement(job))
        outcome = (await refusal(worker.workers.Complete(late))).details["sign_as"]
        await worker.workers.Complete(pb.CompleteRequest(job_id=job, statement=keys.statement(job, outcome)))
    elif then == "restarts":
        assert (await refusal(claim(worker))).reason is Reason.NOT_FOUND
    else:
        running.now[0] += 3700 if then == "goes on" else 40
        if then == "goes on":
            await worker.workers.Report(report)
        await running.server.jobs.sweep()
    last = (await running.server.jobs.events(job, 0))[-1]
    assert (last.state, last.detail) == ("cancelled", "enough")


@pytest.mark.quick
async def test_a_shared_folder_is_its_owners_and_stays_while_a_job_needs_it(running, owner, alice, worker, monkeypatch):
    first = await ready(owner, alice)
    sharing = JobOptions(folder_of=first)
    stolen = ready(Owner("bob"), running.caller("owner", "bob"), options=sharing)
    assert (await refusal(stolen)).reason is Reason.NOT_FOUND
    second = await ready(owner, alice, options=sharing)
    await alice.jobs.Cancel(pb.CancelJobRequest(job_id=first))
    assert (await refusal(ask(worker))).reason is Reason.NOT_FOUND
    assert await ask(worker, features=["folder_of"]) == second
    assert await worker.download(second, "folder") == b"x"
    assert (await refusal(running.caller("worker", "w2").download(second, "folder"))).reason is Reason.ROLE
    assert (await refusal(worker.upload(second, "folder", b"forged"))).reason is Reason.ROLE
    monkeypatch.setattr(running.server.job_requests.retention, "_seconds", -1)  # every ended job is due
    await running.server.job_requests.retention.sweep()
    assert "array" in (await refusal(alice.jobs.Delete(job_deletion(running, owner, first)))).message
    await alice.jobs.Cancel(pb.CancelJobRequest(job_id=second))
    await running.server.job_requests.retention.sweep()
    assert not (await alice.jobs.List(pb.ListJobsRequest())).jobs
    assert (await refusal(ready(owner, alice, options=sharing))).reason is Reason.NOT_FOUND


def test_a_reference_to_a_shared_folder_has_these_bytes():
    shared = SharedBundle(bytes(32), 7, "1" * 64)
    assert shared.encode() == b'{"key":"%s=","sha256":"%s","size":7}' % (b"A" * 43, b"1" * 64)
    assert SharedBundle.parse(shared.encode()) == shared


def test_arrays_are_written_as_for_slurm():
    assert indexes_of("7, 0-10:5") == (7, 0, 5, 10)
    for wrong in ("", "5-1", "1,1", "0-999999999", "0-5:0", [-1], [0.5], 5):
        with pytest.raises(MalformedError):
            indexes_of(wrong)
