"""The parts ``key-limit`` and ``release-limit``: what each item of the forced work costs, and what remains above it.

A bare program (:mod:`benchmarks.support.bare_request`) does one item more in each step. It runs in turns with keyquorum
and the floor. Each time is first divided by the floor's in the same turn, because the machine's speed varies.
``cpu_ms`` shows in which role the remainder is: the processor time of one operation, with that in the background.
"""

from __future__ import annotations

import asyncio
import statistics
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import NamedTuple

import keyquorum
import keyquorum.aio
from benchmarks import client, release
from benchmarks.support.bare_request import (
    KEY_REQUEST,
    LIBRARIES_ONLY,
    RELEASE,
    Bare,
    Step,
    bare_key_requests,
    bare_releases,
)
from benchmarks.support.floor import Floor
from keyquorum_core.crypto.signing import Identity
from keyquorum_local.cluster import Cluster

Call = Callable[[], Awaitable[object]]
_EACH = 17  # in a turn
_LONG = 3 * _EACH  # enough to meet the work that runs in the background


class _Ours(NamedTuple):
    call: Call
    servers: dict[str, list[int]]


def _custodians(cluster: Cluster) -> dict[str, list[int]]:
    return {"custodians": [process.pid for process in cluster.custodians.values()]}


async def _median(call: Call, pause: float, rest: float = 0.05, count: int = _EACH) -> float:
    times = []
    for _ in range(count):
        began = time.perf_counter()
        await call()
        times.append(time.perf_counter() - began)
        await asyncio.sleep(pause)
    await asyncio.sleep(rest)  # work that no caller waits for must not slow the next one down
    return statistics.median(times)


def _used(servers: Mapping[str, Sequence[int]]) -> dict[str, float]:
    """The processor time of each role so far, in seconds."""
    own = time.process_time()
    return {"caller": own} | {role: release.cpu_seconds(pids) - time.process_time() for role, pids in servers.items()}


async def _items(
    ours: _Ours,
    floor: Call,
    bare: Bare,
    steps: Mapping[Step, str],
    turns: int,
    *,
    pause: float,
    rest: float,
) -> dict[str, object]:
    cpu: dict[str, dict[str, float]] = {"bare": defaultdict(float), "ours": defaultdict(float)}

    async def by_role(name: str, call: Call, servers: Mapping[str, Sequence[int]], rest: float) -> float:
        before = _used(servers)
        seconds = await _median(call, pause, rest, _LONG)
        for role, now in _used(servers).items():
            cpu[name][role] += 1e3 * (now - before[role]) / (_LONG * turns)
        return seconds

    for call in (partial(bare.run, Step.OTHERS), ours.call, floor):
        await _median(call, pause, rest)  # this opens the connections
    rows = []
    for _ in range(turns):
        row = [await _median(partial(bare.run, step), pause) for step in steps if step != Step.OTHERS]
        row.append(await by_role("bare", partial(bare.run, Step.OTHERS), bare.servers, 0.05))
        row.append(await by_role("ours", ours.call, ours.servers, rest))
        rows.append([*row, await _median(floor, pause)])
    floor_ms = 1e3 * statistics.median(row[-1] for row in rows)
    ratios = [statistics.median(row[at] / row[-1] for row in rows) for at in range(len(steps) + 1)]
    names = [*(step.name.lower() for step in steps), "remainder"]
    reasons = [*steps.values(), "what the bare program leaves out, and how keyquorum is layered; no physical limit"]
    return {
        "floor_ms": floor_ms,
        "ours_ms": floor_ms * ratios[-1],
        "items": {
            name: f"{floor_ms * (ratio - before):+.2f} ms, so far {ratio:.2f} floors: {why}"
            for name, why, before, ratio in zip(names, reasons, [0, *ratios], ratios, strict=False)
        },
        "libraries_over_floor": ratios[list(steps).index(LIBRARIES_ONLY)],
        "forced_over_floor": ratios[-2],
        "ours_over_floor": ratios[-1],
        "cpu_ms": cpu,
    }


def measure_key(scratch: Path, *, turns: int = 11) -> dict[str, object]:
    """Takes about a minute."""
    cluster, identity = client.without_quota(scratch / "cluster"), Identity.generate()
    layout = cluster.layout

    async def floor() -> None:
        client.key_floor(identity, len(cluster.custodians))

    async def measure() -> dict[str, object]:
        async with (
            keyquorum.aio.connect(layout.profile, passphrase=layout.owner_passphrase.read_text()) as owner,
            bare_key_requests(scratch / "bare") as bare,
        ):
            await owner.key_create(client.KEY)
            derive = partial(owner.derive_key, "data", "bench", key=client.KEY, classification="research")
            ours = _Ours(derive, {"coordinator": [cluster.coordinator.pid], **_custodians(cluster)})
            return await _items(ours, floor, bare, KEY_REQUEST, turns, pause=0, rest=1.2)

    with ExitStack() as stack:
        stack.callback(cluster.stop)
        cluster.start([*cluster.custodians.values(), cluster.coordinator])
        return asyncio.run(measure())


def measure_release(scratch: Path, *, turns: int = 15) -> dict[str, object]:
    """Takes about a minute."""
    threshold, count = release.COMMITTEES["3-of-5"]

    async def measure(cluster: Cluster) -> dict[str, object]:
        async with release.open_bench(cluster) as bench, Floor("crypto", count, scratch / "floor") as crypto:
            await bench.prepare((turns + 1) * _LONG)
            job = bench.jobs[0]
            payload = crypto.request(*await bench.sizes())
            async with bare_releases(scratch / "bare", job.envelope, job.evidence) as bare:
                floor = partial(crypto.streams, payload, threshold)
                ours = _Ours(bench.next, _custodians(cluster))
                return await _items(ours, floor, bare, RELEASE, turns, pause=release.PAUSE, rest=0.3)

    with release.committee(scratch / "cluster", threshold, count) as cluster:
        return asyncio.run(measure(cluster))
