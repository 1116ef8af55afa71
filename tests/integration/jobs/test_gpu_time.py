"""The coordinator counts for how long each owner's jobs hold GPUs."""

import time

import pytest
from sqlalchemy.orm import Session

from keyquorum_coordinator.jobs.stored import gpu_time
from keyquorum_coordinator.jobs.stored.gpu_tables import GpuDayRow, day_id
from keyquorum_coordinator.jobs.stored.row_updates import claim_again, move, row_of, take_all, take_away
from keyquorum_coordinator.jobs.stored.states import JobState
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_core.job.manifest import Resources
from keyquorum_protos.v1 import coordinator_pb2 as pb
from tests.support.jobs.deletions import job_deletion
from tests.support.scenes.coordinator import Owner, Running, claim, run_job

pytestmark = pytest.mark.slow

DAY = 86400
ALWAYS = pb.GpuTimeRequest(until=1 << 40)


def with_gpus(count):
    return Resources(gpus=count, cpus=1, memory_mib=1024, output_mib=1)


async def totals(caller):
    found = {}
    for day in (await caller.cluster.GpuTime(ALWAYS)).days:
        found[day.owner] = found.get(day.owner, 0) + day.gpu_seconds
    return found


@pytest.fixture
async def running(tmp_path, committee):
    now = [int(time.time())]
    running = await Running.start(tmp_path / "coordinator", committee, clock=lambda: now[0])
    running.now = now
    yield running
    await running.stop()


async def test_every_attempt_counts_with_its_gpus_but_the_queue_does_not(running, owner, alice, worker):
    job = await run_job(owner, alice, resources=with_gpus(2))
    running.now[0] += 100
    await claim(worker, job)
    running.now[0] += 10
    assert await totals(alice) == {"alice": 20}, "a running job counts until now"

    lost = UnavailableError(Reason.UNAVAILABLE, "the machine is gone")
    await running.server.database.write(lambda session: take_all(session, "w1", lost, running.now[0]))
    running.now[0] += 100
    await claim(worker, job)
    running.now[0] += 5
    await alice.jobs.Cancel(pb.CancelJobRequest(job_id=job))
    running.now[0] += 100
    await alice.jobs.Delete(job_deletion(running, owner, job))
    assert await totals(alice) == {"alice": 30}


async def test_an_owner_sees_only_itself_and_an_operator_everyone(running, owner, alice, worker):
    bob = running.caller("owner", "bob")
    for signer, caller, gpus in ((owner, alice, 1), (Owner("bob"), bob, 8), (owner, alice, 0)):
        job = await run_job(signer, caller, resources=with_gpus(gpus))
        await claim(worker, job)
        running.now[0] += 7
        await caller.jobs.Cancel(pb.CancelJobRequest(job_id=job))
    assert await totals(alice) == {"alice": 7}
    assert await totals(running.caller("operator", "olga")) == {"alice": 7, "bob": 56}


async def test_an_attempt_is_divided_among_its_days_and_pages_repeat_no_day(running, owner, alice, worker):
    job = await run_job(owner, alice, resources=with_gpus(1))
    await claim(worker, job)
    began = running.now[0]
    first_day = began - began % DAY

    def pages(session: Session):
        for day in range(first_day - 40 * DAY, first_day, DAY):
            session.add(GpuDayRow(day_id=day_id("alice", day), owner="alice", day=day, gpu_seconds=1))
        row_of(session, job).heartbeat_at = first_day + 2 * DAY
        found, since = [], 1
        while since:
            page = gpu_time.report("alice", since, 1 << 40, first_day + 2 * DAY + 9, session)
            found, since = [*found, [day.gpu_seconds for day in page.days]], page.next_since
        return found

    database = running.server.database
    assert await database.write(pages) == [[1] * 32, [*[1] * 8, first_day + DAY - began, DAY, 9]]


@pytest.mark.parametrize("worker_returns", [False, True])
async def test_an_outage_of_the_coordinator_does_not_count(running, owner, alice, worker, worker_returns):
    job = await run_job(owner, alice, resources=with_gpus(1))
    await claim(worker, job)
    began = running.now[0]

    def after_a_weekend(session: Session):
        row, now = row_of(session, job), began + 3 * DAY
        move(session, row, JobState.RUNNING, began + 1)
        row.heartbeat_at = began + 1000
        if worker_returns:
            claim_again(session, row, now)
        else:
            take_away(session, row, now, 30)
        return sum(day.gpu_seconds for day in gpu_time.report("alice", 0, 1 << 40, now + 7, session).days)

    assert await running.server.database.write(after_a_weekend) == 1000 + 300 + 7 * worker_returns
