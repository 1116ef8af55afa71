"""Runs a fleet of light workers on loopback against PostgreSQL, and checks that each job ends with one result.

The cluster has "3 of 5". All workers call one coordinator. A second one shares the database, and takes jobs from silent
workers while the first is away. There is one job for each worker:

1. All workers start at once. When a third of the jobs run, the coordinator is killed, and started again.
2. When all jobs run, the coordinator's processor time for their reports is measured.
3. All programs end at once. When a third of the results are in, the coordinator is killed again.

It raises an error unless every job has completed, at most one worker's result was acknowledged for it, and the verified
ledger has exactly one end of it. The owner also verifies and opens some results, which must be those workers'.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path

from benchmarks.release import KEY, lift_quota, open_parties
from benchmarks.scale.capacity import cpu_seconds
from benchmarks.support.light_worker import Fleet, LightWorker
from keyquorum.aio import AsyncClient, connect
from keyquorum.cluster.ledger.trust import of_roster, open_source
from keyquorum.cluster.ledger.verification import verify_log
from keyquorum_coordinator.config import load_config
from keyquorum_coordinator.storage.engine import make_engine
from keyquorum_coordinator.storage.plain_sql import look_up
from keyquorum_core.entries.types import ResultEntry, parse_ledger_entry
from keyquorum_local.cluster import Cluster, Process
from keyquorum_local.layout import REGION, create
from keyquorum_runtime.waiting import end_tasks
from tests.support.processes.aging import configure
from tests.support.processes.two_coordinators import Door, two_coordinators

_AT_ONCE = 16
_OPENED = 50
_STEADY_SECONDS = 30
_STALLED_SECONDS = 300
_TIMEOUT = 120
"""The setting ``worker_timeout``. All workers share one core here, so they can be late with their reports."""
_COMPLETED = "SELECT count(*) FROM jobs WHERE state = 'completed'"
_GIVEN_BACK = (
    "SELECT regexp_replace(detail, 'gpu-[0-9]+', 'N', 'g'), count(*) FROM events"
    " WHERE state = 'ready' AND detail <> '' GROUP BY 1"
)


async def _for_each[T](items: Sequence[T], work: Callable[[T], Awaitable[str]]) -> list[str]:
    turns = asyncio.Semaphore(_AT_ONCE)

    async def one(item: T) -> str:
        async with turns:
            return await work(item)

    return await asyncio.gather(*map(one, items))


async def _until(what: str, count: Callable[[], int], wanted: int, fleet: Fleet) -> None:
    """Raises :class:`TimeoutError` if the count makes no progress for five minutes."""
    most = -1
    changed = shown = time.monotonic()
    while (present := count()) < wanted:
        now = time.monotonic()
        if present > most:
            most = present
            changed = now
        if now > changed + _STALLED_SECONDS:
            raise TimeoutError(f"{what}: {present} of {wanted}; errors: {dict(fleet.errors)}")
        if now > shown + 10:
            shown = now
            sys.stderr.write(f"{what}: {present} of {wanted}; errors: {dict(fleet.errors)}\n")
        await asyncio.sleep(0.25)


async def _crash(coordinator: Process) -> None:
    coordinator.kill()
    coordinator.launch()
    await asyncio.to_thread(coordinator.wait_ready)


async def _run(cluster: Cluster, door: Door, fleet: Fleet) -> dict[str, object]:
    layout, count = cluster.layout, cluster.layout.worker_count
    roster = open_parties(layout).roster
    workers = [LightWorker(folder, roster, fleet) for folder in layout.workers.values()]
    engine = make_engine(load_config(layout.coordinator).database)
    began = time.monotonic()
    serving = [asyncio.create_task(each.serve()) for each in workers]
    try:
        await _until("running", lambda: len(fleet.running), count // 3, fleet)
        await _crash(door.process)
        await _until("running", lambda: len(fleet.running), count, fleet)
        start_seconds = time.monotonic() - began

        await asyncio.sleep(_STEADY_SECONDS / 2)  # the records and the telemetry of the start are still being written
        began, spent = time.monotonic(), cpu_seconds(door.process.pid)
        await asyncio.sleep(_STEADY_SECONDS)
        cores = (cpu_seconds(door.process.pid) - spent) / (time.monotonic() - began)

        began = time.monotonic()
        fleet.may_end.set()
        await _until("delivered", lambda: len(fleet.accepted), count // 3, fleet)
        await _crash(door.process)
        # The crash can lose an acknowledgement, so the workers do not know all ends.
        await _until("completed", lambda: look_up(engine, _COMPLETED)[0][0], count, fleet)
        end_seconds = time.monotonic() - began
        await _until("stopped", lambda: -len(fleet.running), 0, fleet)
        given_back = dict(map(tuple, look_up(engine, _GIVEN_BACK)))
    finally:
        await end_tasks(serving)
        engine.dispose()
    return {
        "seconds_until_all_run": round(start_seconds),
        "coordinator_cores_while_all_run": round(cores, 3),
        "seconds_until_all_have_delivered": round(end_seconds),
        "programs_started": fleet.started,
        "results_acknowledged": len(fleet.accepted),
        "jobs_returned_to_the_queue": given_back,
        "workers_errors": dict(fleet.errors),
    }


async def _ends_in_ledger(client: AsyncClient) -> Counter[tuple[str, str]]:
    """How often the verified ledger has each job with each outcome."""
    ends: Counter[tuple[str, str]] = Counter()

    def look(_: int, leaves: tuple[bytes, ...]) -> None:
        ends.update(
            (leaf.job_id, leaf.outcome) for leaf in map(parse_ledger_entry, leaves) if isinstance(leaf, ResultEntry)
        )

    auditor = of_roster(client.profile.roster)
    source = open_source(auditor, None, ca=None)
    try:
        await verify_log(source, auditor.trust, leaves=look)
    finally:
        await source.close()
    return ends


def _require_none(what: str, jobs: Sequence[str]) -> None:
    if jobs:
        raise AssertionError(f"{len(jobs)} jobs {what}, such as {jobs[0]}")


async def _check(client: AsyncClient, jobs: Sequence[str], fleet: Fleet) -> None:
    async def state(job_id: str) -> str:
        return str((await client.job(job_id)).state)

    async def maker(job_id: str) -> str:
        return (await client.result(job_id)).log.decode()

    states = await _for_each(jobs, state)
    _require_none("have not completed", [job for job, it in zip(jobs, states, strict=True) if it != "completed"])
    _require_none("have two acknowledged results", [job for job, names in fleet.accepted.items() if len(names) > 1])
    sample = list(fleet.accepted)[:: max(1, len(jobs) // _OPENED)]
    makers = await _for_each(sample, maker)
    _require_none(
        "have another worker's result",
        [job for job, it in zip(sample, makers, strict=True) if [it] != fleet.accepted[job]],
    )
    wanted = Counter((job, "completed") for job in jobs)
    for _ in range(30):  # the last ends may not be cosigned yet
        ends = await _ends_in_ledger(client)
        if ends >= wanted:
            break
        await asyncio.sleep(2)
    _require_none("lack exactly one end in the ledger", [job for job, _ in (ends - wanted) + (wanted - ends)])


async def _with_cluster(cluster: Cluster, door: Door, folder: Path) -> dict[str, object]:
    layout, fleet = cluster.layout, Fleet()
    async with connect(door.profile, passphrase=layout.owner_passphrase.read_text()) as client:

        async def submit(_: int) -> str:
            job = await client.submit(
                folder, key=KEY, classification="research", regions=REGION, evidence=["sev-snp"], entrypoint="true"
            )
            return job.id

        await client.key_create(KEY)
        jobs = await _for_each(range(layout.worker_count), submit)
        with fleet.without_jails():
            found = await _run(cluster, door, fleet)
        await _check(client, jobs, fleet)
    return {"workers": layout.worker_count, "jobs_with_exactly_one_result": len(set(jobs)), **found}


def measure(scratch: Path, *, workers: int = 1000) -> dict[str, object]:
    """Needs the programs of PostgreSQL, and three open files for each worker."""
    layout = create(scratch / "cluster", workers=workers, temporary=True)
    folder = scratch / "job"
    folder.mkdir()
    (folder / "main.py").write_text("pass")
    for name, _ in layout.custodians:
        lift_quota(layout.custodian(name) / "custodian.toml")
    configure(layout.coordinator / "coordinator.toml", max_open_jobs_per_owner=workers, worker_timeout=_TIMEOUT)
    cluster = Cluster(layout)
    with two_coordinators(cluster, scratch) as doors:
        return asyncio.run(_with_cluster(cluster, doors[0], folder))
