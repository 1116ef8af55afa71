"""Measures a key request through tunnels, as a ratio to the same request to custodians with open ports.

Two clusters of "2 of 3" run at the same time, and are measured in turns. In one, no custodian has a port. Each ratio is
the median of the ratios within single rounds, so the load of the machine hardly affects it.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import keyquorum
from benchmarks.release import cpu_seconds, lift_quota
from keyquorum_local.cluster import Cluster
from keyquorum_local.layout import create

KEY = "bench"
THREE = {"ch-1": "CH", "de-1": "DE", "is-1": "IS"}


def _started(stack: ExitStack, root: Path, *, ports: bool) -> tuple[Callable[[], object], list[int]]:
    """A function that makes one release, and the ids of the cluster's processes."""
    layout = create(root, custodians=tuple(THREE.items()), quorum={"at_least": 2}, without_port=() if ports else THREE)
    for name in THREE:
        lift_quota(layout.custodian(name) / "custodian.toml")
    cluster = Cluster(layout)
    nodes = [*cluster.custodians.values(), cluster.coordinator]
    stack.callback(cluster.stop)
    cluster.start(nodes)
    client = stack.enter_context(keyquorum.connect(layout.profile, passphrase=layout.owner_passphrase.read_text()))
    client.key_create(KEY)
    return partial(client.derive_key, "data", "bench", key=KEY, classification="research"), [each.pid for each in nodes]


def _round(release: Callable[[], object], pids: list[int], count: int) -> dict[str, float]:
    before, times = cpu_seconds(pids), []
    for _ in range(count):
        started = time.perf_counter()
        release()
        times.append(time.perf_counter() - started)
    return {"p50_ms": 1000 * statistics.median(times), "cpu_ms": 1000 * (cpu_seconds(pids) - before) / count}


def measure(scratch: Path, *, rounds: int = 9, count: int = 50) -> dict[str, object]:
    with ExitStack() as stack:
        ways = {name: _started(stack, scratch / name, ports=name == "direct") for name in ("direct", "tunnel")}
        found = [{name: _round(*way, count) for name, way in ways.items()} for _ in range(rounds + 1)][1:]
    figures = ("p50_ms", "cpu_ms")
    out: dict[str, object] = {
        name: {figure: statistics.median(each[name][figure] for each in found) for figure in figures} for name in ways
    }
    out["tunnel_over_direct"] = {
        figure.removesuffix("_ms"): statistics.median(each["tunnel"][figure] / each["direct"][figure] for each in found)
        for figure in figures
    }
    return out
