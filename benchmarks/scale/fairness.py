"""Measures a quiet owner's key requests, alone and beside an owner that always has 32 of them under way.

The two situations alternate, so that other work on the machine affects both alike. The busy owner has a process of its
own, with a low priority, because it stands for another machine. Its rate is measured first, before the quiet owner has
asked for anything.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import statistics
import time
from multiprocessing.connection import Connection
from pathlib import Path

from benchmarks.release import KEY, lift_quota
from keyquorum.aio import AsyncClient, connect
from keyquorum_local.cluster import Cluster
from keyquorum_local.layout import admit_owner, create

AT_ONCE = 32
ROUNDS = 4
SECONDS = 2.0
_PAUSE = 0.05


async def _ask(client: AsyncClient) -> float:
    began = time.perf_counter()
    await client.derive_key("data", "bench", key=KEY, classification="research")
    return time.perf_counter() - began


async def _repeat(client: AsyncClient, seconds: float, pause: float = 0.0) -> list[float]:
    end, latencies = time.monotonic() + seconds, []
    while time.monotonic() < end:
        latencies.append(await _ask(client))
        await asyncio.sleep(pause)
    return latencies


def _busy_owner(profile: Path, passphrase: str, orders: Connection) -> None:
    """Each order is a number of seconds, and 0 is the last. The answer is the rate in that time."""

    async def obey() -> None:
        async with connect(profile, passphrase=passphrase) as client:
            await client.key_create(KEY)
            await _ask(client)
            os.nice(10)
            while seconds := await asyncio.to_thread(orders.recv):
                began = time.perf_counter()
                lanes = await asyncio.gather(*(_repeat(client, seconds) for _ in range(AT_ONCE)))
                orders.send(sum(map(len, lanes)) / (time.perf_counter() - began))

    asyncio.run(obey())


async def _compare(profile: Path, passphrase: str, busy: Connection) -> dict[str, object]:
    busy.send(2 * SECONDS)
    lone_rate = await asyncio.to_thread(busy.recv)
    alone, beside, rates = list[float](), list[float](), list[float]()
    async with connect(profile, passphrase=passphrase) as quiet:
        await _ask(quiet)
        for _ in range(ROUNDS):
            alone += await _repeat(quiet, SECONDS, _PAUSE)
            busy.send(SECONDS + 0.5)
            await asyncio.sleep(0.5)
            beside += await _repeat(quiet, SECONDS, _PAUSE)
            rates.append(await asyncio.to_thread(busy.recv))
    return {
        "target": "a quiet owner's median beside a busy one is at most twice its median alone",
        "alone_ms": 1e3 * statistics.median(alone),
        "beside_ms": 1e3 * statistics.median(beside),
        "ratio": statistics.median(beside) / statistics.median(alone),
        "busy_alone_per_second": lone_rate,
        "busy_beside_per_second": statistics.median(rates),
    }


def measure(scratch: Path) -> dict[str, object]:
    """Takes about a minute."""
    layout = create(scratch / "cluster")
    quiet_profile = admit_owner(layout, "quiet")
    for name, _ in layout.custodians:
        lift_quota(layout.custodian(name) / "custodian.toml")
    cluster, passphrase = Cluster(layout), layout.owner_passphrase.read_text().strip()
    context = multiprocessing.get_context("spawn")
    orders, theirs = context.Pipe()
    busy = context.Process(target=_busy_owner, args=(layout.profile, passphrase, theirs))
    try:
        cluster.start([*cluster.custodians.values(), cluster.coordinator])
        busy.start()
        theirs.close()
        figures = asyncio.run(_compare(quiet_profile, passphrase, orders))
        orders.send(0)
        busy.join()
        return figures
    finally:
        if busy.is_alive():
            busy.kill()
        cluster.stop()
