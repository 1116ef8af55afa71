"""Measures the processor time of each role for one operation, and from it the rate on a machine of its own.

Each role does its work in one Python process, which uses about one core. So ``per_second`` is one second divided by
the role's processor time. The cluster has "3 of 5", and two coordinators on PostgreSQL, which uses several cores.

- ``key_request``: an owner's key request, one at a time and many at a time.
- ``renewal``: a worker's release with new evidence, as for the renewal of a lease; alone and many at a time.
- ``coordinator_to_custodian``: the ratio of their times for many of these at a time. The target is 2.
- ``report``: a busy worker's sign of life.
- ``two_coordinators``: the same three, half of them at each coordinator.
- ``idle_workers``: the share of a core that the dispatcher needs while 10 000 workers wait and ask again.
- ``ten_thousand_workers``: the cores that 10 000 busy workers need, with the default key policy.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import cast

from benchmarks.release import KEY, lift_quota, open_parties
from benchmarks.support.light_worker import machine_of
from keyquorum.aio import AsyncClient, connect
from keyquorum_coordinator import migrations
from keyquorum_coordinator.jobs.dispatching.dispatch import Dispatcher
from keyquorum_coordinator.jobs.stored.deadlines import Deadlines
from keyquorum_coordinator.jobs.stored.store import JobStore
from keyquorum_coordinator.storage.database import Database
from keyquorum_coordinator.storage.engine import make_engine
from keyquorum_core.crypto.hpke import Suite
from keyquorum_core.quorum import Quorum
from keyquorum_gpu_worker.cluster.connection import CoordinatorLink
from keyquorum_gpu_worker.cluster.documents import open_documents
from keyquorum_gpu_worker.cluster.heartbeat import HEARTBEAT_SECONDS
from keyquorum_gpu_worker.cluster.key_release import obtain_key
from keyquorum_gpu_worker.config import load_config, load_sources, load_tls
from keyquorum_gpu_worker.keys import JobKeys
from keyquorum_gpu_worker.sandbox.processes import descendants
from keyquorum_local.cluster import Cluster
from keyquorum_local.layout import REGION, create
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.unverified import ignored, part
from tests.support.processes.aging import configure
from tests.support.processes.two_coordinators import Door, two_coordinators

WORKERS = 10_000
RENEWAL_SECONDS = 0.85 * 1800
CLAIM_SECONDS = 120
JOBS = 16

Call = Callable[[], Awaitable[object]]
Figures = dict[str, dict[str, float]]


def cpu_seconds(pid: int) -> float:
    """The processor time of a process and of all that it has started."""
    ticks = 0
    for each in (pid, *descendants(pid)):
        with suppress(OSError):  # it has ended, and counts for its parent
            ticks += sum(map(int, Path(f"/proc/{each}/stat").read_text().rpartition(")")[2].split()[11:15]))
    return ticks / os.sysconf("SC_CLK_TCK")


async def _spent(roles: Mapping[str, Sequence[int]], callers: Sequence[Call], each: int) -> Figures:
    """Runs all callers at the same time, ``each`` times. A role with several processes gets their mean."""

    def used() -> dict[str, float]:
        others = {name: sum(map(cpu_seconds, pids)) / len(pids) for name, pids in roles.items()}
        return {"caller": time.process_time(), **others}

    async def repeat(call: Call) -> None:
        for _ in range(each):
            await call()

    await asyncio.gather(*(call() for call in callers))
    before = used()
    await asyncio.gather(*map(repeat, callers))
    await asyncio.sleep(0.1)  # the custodians that the quorum did not need are still working
    seconds = {name: max(1e-6, (now - before[name]) / (each * len(callers))) for name, now in used().items()}
    return {name: {"cpu_ms": round(1e3 * one, 2), "per_second": round(1 / one)} for name, one in seconds.items()}


async def _held_jobs(
    cluster: Cluster, client: AsyncClient, links: Sequence[CoordinatorLink], folder: Path
) -> tuple[list[Call], list[Call]]:
    """For each of some running jobs and each link, a call that renews its lease and one that reports."""
    link = links[0]
    roster, sources = open_parties(cluster.layout).roster, load_sources(link.config)
    renewals: list[Call] = []
    reports: list[Call] = []
    for _ in range(JOBS):
        job = await client.submit(
            folder,
            key=KEY,
            classification="research",
            regions=REGION,
            evidence=["sev-snp"],
            entrypoint="python main.py",
        )
        claim = pb.ClaimRequest(job_id=job.id, certificate=True, machine=machine_of(link.config))
        claimed = await link.unary(link.workers.Claim, claim)
        documents = open_documents(part(claimed, lambda each: each.job), roster, int(time.time()))
        keys = JobKeys.generate(Suite.MLKEM768_X25519)
        for each in links:
            renewals.append(partial(obtain_key, each, documents, roster, keys, sources))
            for state in ("attesting", "running"):
                report = partial(each.unary, each.workers.Report, pb.ReportRequest(job_id=job.id, state=state))
                ignored(await report())
            reports.append(report)
    return renewals, reports


def _split(calls: Sequence[Call]) -> list[Call]:
    return [*calls[0::4], *calls[3::4]]


def _report_pause(worker_timeout: int) -> float:
    """The seconds between a busy worker's reports, if one coordinator has all of them."""
    deadlines = Deadlines(cast(Database, None), time.time, worker_timeout)
    for number in range(WORKERS):
        deadlines.touch(str(number), str(number))
    return max(HEARTBEAT_SECONDS, deadlines.report_pause())


async def _with_cluster(cluster: Cluster, doors: Sequence[Door], scratch: Path, each: int) -> dict[str, object]:
    layout = cluster.layout
    first = {"coordinator": [doors[0].process.pid], "postgresql": [doors[0].database_pid]}
    both = first | {"second_coordinator": [doors[1].process.pid]}
    custodians = {"custodian": [process.pid for process in cluster.custodians.values()]}
    async with AsyncExitStack() as stack:
        passphrase = layout.owner_passphrase.read_text()
        clients = [await stack.enter_async_context(connect(door.profile, passphrase=passphrase)) for door in doors]
        await clients[0].key_create(KEY)
        asks = [partial(one.derive_key, "data", "bench", key=KEY, classification="research") for one in clients]
        alone = await _spent(first | custodians, asks[:1], 5 * each)
        together = await _spent(first | custodians, asks[:1] * 32, each)
        shared = {"key_request": await _spent(both | custodians, asks * 16, each)}

        config, roster = load_config(layout.worker), open_parties(layout).roster
        links = [CoordinatorLink(replace(config, coordinator=door.address), roster, load_tls(config)) for door in doors]
        for link in links:
            stack.push_async_callback(link.close)
        renewals, reports = await _held_jobs(cluster, clients[0], links, scratch / "job")
        # The calls alternate between the coordinators. [::2] has each job at the first, _split each job at one of them.
        report = await _spent(first, reports[::2] * 16, each)
        shared["report"] = await _spent(both, _split(reports) * 16, each)
        renewal = await _spent(first | custodians, renewals[:1], 3 * each)
        renewing = await _spent(first | custodians, renewals[::2], each // 2)
        shared["renewal"] = await _spent(both | custodians, _split(renewals), each // 2)

    def cores(figures: Figures, role: str, every: float) -> float:
        return round(WORKERS / every * figures[role]["cpu_ms"] / 1e3, 2)

    return {
        "key_request": {"alone": alone, "32_at_a_time": together},
        "two_coordinators": shared,
        "renewal": {"alone": renewal, f"{JOBS}_at_a_time": renewing},
        "coordinator_to_custodian": round(renewing["coordinator"]["cpu_ms"] / renewing["custodian"]["cpu_ms"], 1),
        "report": report,
        "ten_thousand_workers": {
            "renewals_per_second": round(WORKERS / RENEWAL_SECONDS, 1),
            "custodian_cores_for_renewals": cores(renewal, "custodian", RENEWAL_SECONDS),
            "coordinator_cores_for_renewals": cores(renewal, "coordinator", RENEWAL_SECONDS),
            "coordinator_cores_for_reports": {
                f"worker_timeout_{timeout}": cores(report, "coordinator", _report_pause(timeout))
                for timeout in (30, 60)
            },
        },
    }


async def _idle_workers(file: Path, quorum: Quorum, seconds: float) -> dict[str, float]:
    """In this process, with SQLite, and without the cost of the calls themselves."""
    database, stopping = Database(make_engine(f"sqlite:///{file}")), asyncio.Event()
    migrations.upgrade(database.engine)
    dispatcher = Dispatcher(JobStore(database), quorum, stopping)
    claims: list[asyncio.Task[object]] = []
    for number in range(WORKERS):
        claims.append(asyncio.create_task(dispatcher.claim(f"worker-{number}", None, 3600)))
        while number % 500 == 499 and sum(dispatcher.workers.counts().values()) <= number:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    await asyncio.sleep(1)
    began, spent, asked = time.monotonic(), time.process_time(), 0
    while (elapsed := time.monotonic() - began) < seconds:
        while asked < elapsed * WORKERS / CLAIM_SECONDS:
            claims[asked].cancel()
            claims.append(asyncio.create_task(dispatcher.claim(f"worker-{asked}", None, 3600)))
            asked += 1
        await asyncio.sleep(CLAIM_SECONDS / WORKERS)
    cores = (time.process_time() - spent) / elapsed
    stopping.set()
    await asyncio.gather(*claims, return_exceptions=True)
    database.close()
    return {"claims_per_second": round(asked / elapsed), "coordinator_cores": round(cores, 2)}


def measure(scratch: Path, *, each: int = 15) -> dict[str, object]:
    """Takes about a minute and a half. Needs the programs of PostgreSQL."""
    layout = create(scratch / "cluster")
    (scratch / "job").mkdir()
    (scratch / "job" / "main.py").write_text("pass")
    for name, _ in layout.custodians:
        lift_quota(layout.custodian(name) / "custodian.toml")
    configure(layout.coordinator / "coordinator.toml", worker_timeout=3600)  # its jobs report only in their turn
    cluster = Cluster(layout)
    with two_coordinators(cluster, scratch) as doors:
        found = asyncio.run(_with_cluster(cluster, doors, scratch, each))
    quorum = open_parties(layout).roster.quorum_of()
    return {**found, "idle_workers": asyncio.run(_idle_workers(scratch / "idle.db", quorum, 5))}
