"""Measures a cluster before and after its data has grown tenfold.

Both measurements use the same cluster in the same run. ``ratio`` is the second divided by the first. The databases are
filled directly (:mod:`benchmarks.support.growth_fill`). With ``--scale 10`` the amounts are those of a large cluster
after years; filling them takes about an hour, and 16 GiB.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json
import os
import shutil
import statistics
import subprocess
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

import keyquorum.aio as aio
from benchmarks.release import cpu_seconds, lift_quota
from benchmarks.support.growth_fill import Amounts, fill
from keyquorum_core.crypto.keywrap import load_keys
from keyquorum_core.errors import UnavailableError
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_local.cluster import Cluster, Process
from keyquorum_local.layout import CLUSTER, Layout, create, program

MEMBERS = (("c-1", "CH"), ("c-2", "DE"), ("c-3", "IS"))
GROWN = Amounts(jobs=50_000, owners=200, workers=500, epochs=1000, leases=10_000, leaves=2_000_000)
REVOCATIONS = (1000, 10_000)  # at every scale: 100,000 would not fit into one document
NOTHING = Amounts(0, 0, 0, 0, 0, 0)
MANY_EPOCHS = Amounts(jobs=0, owners=0, workers=0, epochs=10_000, leases=0, leaves=0)
KEY = "grown-000000"
TARGETS = {
    "custodian_start_s": "ratio at most 2",
    "coordinator_start_s": "ratio at most 2",
    "first_status_ms": "under 2 s",
    "revocation_s": "under 1 s at each custodian for 10,000; this adds the client and the coordinator",
    "slowest_release_meanwhile_ms": "releases continue",
}


def _start(process: Process) -> float:
    began = time.perf_counter()
    process.launch()
    process.wait_ready(600)
    return time.perf_counter() - began


async def _p50(call: Callable[[int], Awaitable[object]], count: int) -> float:
    out = []
    for number in range(count):
        began = time.perf_counter()
        await call(number)
        out.append(1000 * (time.perf_counter() - began))
    return statistics.median(out)


async def until_read(layout: Layout) -> None:
    """Waits until the coordinator and all custodians have read the filled ledger, and know that it is decided."""
    async with aio.connect(layout.profile, passphrase=layout.owner_passphrase.read_text()) as client:
        changes = client._session.changes()
        async with asyncio.timeout(3600):
            while changes is not None:
                with contextlib.suppress(UnavailableError):  # the coordinator refuses while it reads
                    size, stated = (await client.status()).ledger.size, (await changes.ask()).statements.valid
                    if len(stated) == len(client.profile.quorum.ids) and all(
                        each.decided_size >= size for each in stated.values()
                    ):
                        return
                await asyncio.sleep(2)


async def _measure(layout: Layout, job: Path, version: int) -> dict[str, float]:
    """The figures of a running cluster, as an owner and an operator see them."""
    found: dict[str, float] = {}
    async with aio.connect(layout.profile, passphrase=layout.owner_passphrase.read_text()) as client:
        began = time.perf_counter()
        await client.status()
        found["first_status_ms"] = 1000 * (time.perf_counter() - began)

        async def release(number: int) -> None:
            await client.derive_key("data", f"{version}-{number}", key=KEY, classification="research")

        async def submit(number: int) -> None:
            await client.submit(job, key=KEY, regions=["eu"])

        await _p50(release, 10)
        found["release_ms"] = await _p50(release, 100)
        found["submit_ms"] = await _p50(submit, 20)
        found["list_jobs_ms"] = await _p50(lambda _: client.jobs(), 50)
        found["status_ms"] = await _p50(lambda _: client.status(), 50)
        found |= await _revoke(layout, client, release, REVOCATIONS[version - 1], version)
    return found


async def _revoke(
    layout: Layout, client: aio.AsyncClient, release: Callable[[int], Awaitable[object]], count: int, version: int
) -> dict[str, float]:
    """Revokes ``count`` workers in one document, while an owner continues to get keys."""
    operator = load_keys((layout.root / "ops.key.json").read_bytes(), layout.owner_passphrase.read_text()).identity
    now = int(time.time())
    subjects = sorted(hashlib.sha256(b"worker %d" % number).hexdigest() for number in range(count))
    revoked = [{"at": now, "reason": "benchmark", "subject": each, "target": "worker"} for each in subjects]
    body: dict[str, object] = {"revoked": revoked, "lifted": []}
    made = (await client.revocations()).lineage.place(Bulletin(CLUSTER, "revocations", version, now, now + 86400, body))
    document = sign_bulletin(made, [operator])
    sending = asyncio.create_task(client.revoke(document))
    began, slowest, number = time.perf_counter(), 0.0, 1000
    while not sending.done():
        at = time.perf_counter()
        await release(number)
        slowest, number = max(slowest, time.perf_counter() - at), number + 1
    held = await sending
    assert all(each.version == version for each in held.custodians), held.custodians
    return {"revocation_s": time.perf_counter() - began, "slowest_release_meanwhile_ms": 1000 * slowest}


def measure(scratch: Path, *, scale: float = 1.0) -> dict[str, object]:
    """Returns the figures for a tenth of the amounts and for all, and their ratios."""
    layout = create(scratch / "cluster", custodians=MEMBERS, quorum={"at_least": 2})
    for custodian, _ in MEMBERS:
        lift_quota(layout.custodian(custodian) / "custodian.toml")
    job = scratch / "job"
    job.mkdir()
    (job / "run.py").write_text("print('hello')\n")
    (job / "job.toml").write_text('entrypoint = ["python", "run.py"]\nclassification = "research"\n')
    cluster, have, sides = Cluster(layout), NOTHING, []
    cluster.start([*cluster.custodians.values(), cluster.coordinator])  # the first start creates some of the state
    cluster.stop()
    for version, amounts in enumerate((GROWN.times(scale / 10), GROWN.times(scale)), 1):
        fill(layout, have, amounts)
        have = amounts
        try:
            for process in (*cluster.custodians.values(), cluster.coordinator):  # upgrades and first checks
                process.launch()
            for process in (*cluster.custodians.values(), cluster.coordinator):
                process.wait_ready(600)
            asyncio.run(until_read(layout))
            cluster.stop()
            starts = {"custodian_start_s": _start(cluster.custodians[MEMBERS[0][0]])}
            for name, _ in MEMBERS[1:]:
                _start(cluster.custodians[name])
            starts["coordinator_start_s"] = _start(cluster.coordinator)
            sides.append(starts | asyncio.run(_measure(layout, job, version)))
        finally:
            cluster.stop()
    before, after = sides
    return {
        "amounts": {name: getattr(have, name) for name in have.__slots__},
        **{
            name: {
                "a_tenth": round(before[name], 2),
                "all": round(after[name], 2),
                "ratio": round(after[name] / before[name], 2),
                "target": TARGETS.get(name, "ratio at most 1.33"),
            }
            for name in before
        },
    }


def _first_status(cluster: Cluster) -> dict[str, float]:
    """Runs the command as a member that has never asked before."""
    layout, servers = cluster.layout, [each.pid for each in (*cluster.custodians.values(), cluster.coordinator)]
    shutil.rmtree(layout.root / "state", ignore_errors=True)
    command = [*program("keyquorum"), "cluster", "status", "--profile", str(layout.profile)]
    began, spent, before = time.perf_counter(), cpu_seconds(servers), os.times()
    subprocess.run(command, capture_output=True, check=True)
    seconds, after = time.perf_counter() - began, os.times()
    found = {
        "seconds": seconds,
        "client_cpu_s": after.children_user + after.children_system - before.children_user - before.children_system,
        "servers_cpu_s": cpu_seconds(servers) - spent,
    }
    printed = subprocess.run([*command, "--json"], capture_output=True, check=True).stdout
    return found | {"verified_epochs": sum(each["verified"] for each in json.loads(printed)["keys"])}


def measure_first_status(scratch: Path) -> dict[str, object]:
    """Returns the median figures of a client's first ``cluster status``, with the start of its process."""
    layout = create(scratch / "cluster", custodians=MEMBERS, quorum={"at_least": 2})
    cluster = Cluster(layout)
    processes = [*cluster.custodians.values(), cluster.coordinator]
    cluster.start(processes)  # the first start creates some of the state
    cluster.stop()
    fill(layout, NOTHING, MANY_EPOCHS)
    try:
        for process in processes:
            _start(process)
        asyncio.run(until_read(layout))
        rounds = [_first_status(cluster) for _ in range(5)]
    finally:
        cluster.stop()
    return {"target": "under 2 s"} | {name: statistics.median(each[name] for each in rounds) for name in rounds[0]}
