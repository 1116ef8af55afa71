"""Measures how much time the ledger adds to a release, with ten leaves in the log and with a million.

These are measured in turns, so that other work on the machine affects all of them equally:

- ``gated``: a normal release. Its leaf is added to the ledger, and each custodian verifies a new checkpoint with its
  proofs.
- ``quorum_first``: the same as a worker makes it: the other custodians are asked after the fastest quorum. All other
  measurements ask all at once.
- ``ungated``: as ``gated``, with custodians that do not check the ledger (:mod:`benchmarks.support.ungated`), and
  without a leaf.
- ``append``: only adds a leaf, durably and under a signed checkpoint.
- ``witness``: only the necessary checks of a new checkpoint: both signatures of the log, consistency, inclusion and one
  durable commit. It uses as many processes, and the same quorum.
- ``empty``: sends the same bytes to processes that do nothing. This is subtracted from ``witness``.

``added_over_parts`` is (gated - ungated) / (append + witness - empty), from the medians of p50 within one turn.
Throughput is measured with 64 parallel callers, for the first three.
"""

from __future__ import annotations

import asyncio
import hashlib
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path

import keyquorum
from benchmarks.release import KEY, Bench, lift_quota, open_parties
from benchmarks.scale.growth import until_read
from benchmarks.support.floor import Floor, percentile
from benchmarks.support.floor_server import Step, pack_step
from benchmarks.support.logged import open_logged
from keyquorum_coordinator.config import load_config
from keyquorum_coordinator.custodians.fanout import Fanout, Late
from keyquorum_coordinator.ledger.log import LogPosition
from keyquorum_coordinator.ledger.setup import open_log
from keyquorum_local.cluster import Cluster
from keyquorum_local.layout import Layout, create
from keyquorum_protos.v1 import custodian_pb2 as pb

MEMBERS = (("c-1", "CH"), ("c-2", "DE"), ("c-3", "IS"), ("c-4", "JP"), ("c-5", "CA"))
THRESHOLD = 3
SIZES = (10, 1_000_000)
CALLERS = 64
_BATCH = 1024


def _fill(layout: Layout, size: int) -> None:
    """Adds leaves to the log until it has this size."""
    log = open_log(load_config(layout.coordinator))
    try:
        while (at := log.latest.checkpoint.size) < size:
            count = min(_BATCH, size - at)
            log.add([(b"fill%d" % number, b"filler %d" % number) for number in range(at, at + count)])
            log.seal()
    finally:
        log.close()


@dataclass(slots=True)
class Side:
    """A cluster with a key, and with jobs that its custodians have seen."""

    bench: Bench
    made: int = 0

    def leaf(self) -> tuple[int, bytes]:
        """Returns the number of a job and a new leaf for it."""
        jobs, now = self.bench.jobs, int(time.time())
        number, turn = self.made % len(jobs), self.made // len(jobs)
        self.made += 1
        return number, self.bench.leaf(jobs[number], now - 110 + turn % 220)

    async def gated(self, late: Late | None = None) -> None:
        number, leaf = self.leaf()
        entry = await self.bench.ledger.sequencer.append(leaf, hashlib.sha256(leaf).digest())
        await self._release(number, leaf, entry, late)

    async def ungated(self) -> None:
        number, leaf = self.leaf()
        await self._release(number, leaf, None)

    async def _release(self, number: int, leaf: bytes, entry: LogPosition | None, late: Late | None = None) -> None:
        job = self.bench.jobs[number]
        request = pb.ReleaseRequest(manifest=job.envelope, evidence=job.evidence, leaf=leaf)
        if entry is None:
            release = self.bench.fanout.release(request)
        else:
            release = await self.bench.ledger.witnesses.release(entry, request, late=late)
        await self.bench.combine(job, hashlib.sha256(b"\0" + leaf).digest(), release)


class Parts:
    """Measures the parts separately. It stores the steps between checkpoints, for the witness floor to verify."""

    def __init__(self, side: Side, witness: Floor, empty: Floor, size: int) -> None:
        self._side = side
        self._sequencer = side.bench.ledger.sequencer
        self._witness, self._empty = witness, empty
        self._size = size
        self._last = self._sequencer.latest.checkpoint
        self._steps: list[bytes] = []
        self._blank = empty.request(size, 36)

    async def append(self) -> None:
        _, leaf = self._side.leaf()
        self._entry = await self._sequencer.append(leaf, hashlib.sha256(leaf).digest())

    async def keep_step(self) -> None:
        """Stores the step of the last append as a request. This is not measured."""
        entry, tree = self._entry, self._entry.checkpoint.checkpoint
        consistency = await self._sequencer.consistency(self._last.size, tree.size)
        step = Step(
            self._sequencer.keys,
            self._last.size,
            self._last.root,
            entry.checkpoint.encode(),
            consistency,
            entry.leaf_hash,
            entry.index,
            entry.proof,
        )
        self._last = tree
        self._steps.append(pack_step(step, self._size))

    async def witness(self) -> None:
        await self._witness.streams(self._steps.pop(0), THRESHOLD)

    async def empty(self) -> None:
        await self._empty.streams(self._blank, THRESHOLD)


async def _p50(call: Callable[[], Awaitable[object]], count: int, after: Callable[[], Awaitable[None]] | None) -> float:
    out = []
    for _ in range(count):
        started = time.perf_counter()
        await call()
        out.append(time.perf_counter() - started)
        if after is not None:
            await after()
        await asyncio.sleep(0.004)  # the servers that the quorum did not need are still working
    return percentile(out, 0.5)


async def _rate(call: Callable[[], Awaitable[object]], seconds: float) -> float:
    done = 0
    until = time.perf_counter() + seconds

    async def caller() -> None:
        nonlocal done
        while time.perf_counter() < until:
            await call()
            done += 1

    started = time.perf_counter()
    await asyncio.gather(*(caller() for _ in range(CALLERS)))
    return done / (time.perf_counter() - started)


async def _measure(gated: Layout, ungated: Layout, scratch: Path, turns: int, seconds: float) -> dict[str, object]:
    async with AsyncExitStack() as stack:
        sides = []
        for layout in (gated, ungated):
            parties = open_parties(layout)
            fanout = await stack.enter_async_context(Fanout(parties.roster, parties.identity))
            ledger = await stack.enter_async_context(open_logged(layout, fanout))
            await fanout.ready()
            bench = Bench(layout, fanout, ledger, parties.roster, parties.owner)
            await bench.meet()
            sides.append(Side(bench))
        count = len(MEMBERS)
        witness = await stack.enter_async_context(Floor("witness", count, scratch / "witness"))
        empty = await stack.enter_async_context(Floor("empty", count, scratch / "empty"))
        with_, without = sides
        request = pb.ReleaseRequest(manifest=with_.bench.jobs[0].envelope, evidence=with_.bench.jobs[0].evidence)
        parts = Parts(with_, witness, empty, request.ByteSize() + 8192)
        calls: dict[str, tuple[Callable[[], Awaitable[object]], Callable[[], Awaitable[None]] | None]] = {
            "gated": (with_.gated, None),
            "quorum_first": (lambda: with_.gated(Bench.late), None),
            "ungated": (without.ungated, None),
            "append": (parts.append, parts.keep_step),
            "witness": (parts.witness, None),
            "empty": (parts.empty, None),
        }
        p50: dict[str, list[float]] = {name: [] for name in calls}
        rates: dict[str, list[float]] = {"gated": [], "quorum_first": [], "ungated": []}
        for call, after in calls.values():
            await _p50(call, 25, after)
        for _ in range(turns):
            for name, (call, after) in calls.items():
                p50[name].append(await _p50(call, 25, after))
            for name in rates:
                rates[name].append(await _rate(calls[name][0], seconds))
        added = [
            (p50["gated"][i] - p50["ungated"][i]) / (p50["append"][i] + p50["witness"][i] - p50["empty"][i])
            for i in range(turns)
        ]
        kept = [a / b for a, b in zip(rates["gated"], rates["ungated"], strict=True)]
        return {
            "p50_ms": {name: round(percentile(each, 0.5) * 1e3, 3) for name, each in p50.items()},
            "added_over_parts": {"median": round(percentile(added, 0.5), 3)},
            "per_second_by_64": {name: round(percentile(each, 0.5), 1) for name, each in rates.items()},
            "throughput_kept": {"median": round(percentile(kept, 0.5), 3)},
        }


def _start(scratch: Path, *, gate: bool) -> Cluster:
    layout = create(scratch, custodians=MEMBERS, quorum={"at_least": THRESHOLD})
    for custodian, _ in MEMBERS:
        lift_quota(layout.custodian(custodian) / "custodian.toml")
    cluster = Cluster(layout)
    try:
        cluster.start([*cluster.custodians.values(), cluster.coordinator])
        with keyquorum.connect(layout.profile, passphrase=layout.owner_passphrase.read_text()) as client:
            client.key_create(KEY)
        cluster.coordinator.stop()
        if not gate:
            for name, process in cluster.custodians.items():
                process.stop()
                process.command = [sys.executable, "-m", "benchmarks.support.ungated", str(layout.custodian(name))]
            cluster.start(cluster.custodians.values())
    except BaseException:
        cluster.stop()
        raise
    return cluster


def measure(scratch: Path, *, turns: int = 9, seconds: float = 1.0) -> dict[str, object]:
    """Returns the figures by log size. Takes about two minutes, mostly to fill a log with a million leaves."""
    out: dict[str, object] = {}
    gated = _start(scratch / "gated", gate=True)
    try:
        ungated = _start(scratch / "ungated", gate=False)
        try:
            for size in SIZES:
                _fill(gated.layout, size)
                gated.start([gated.coordinator])  # custodians release nothing before they have read every leaf
                asyncio.run(until_read(gated.layout))
                gated.coordinator.stop()
                found = asyncio.run(_measure(gated.layout, ungated.layout, scratch / str(size), turns, seconds))
                out[f"{size}_leaves"] = found
        finally:
            ungated.stop()
    finally:
        gated.stop()
    return out
