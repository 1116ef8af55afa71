"""Measures an agent with a data set of 64 MiB: its memory, and its processor time between renewals.

``resident_mib`` counts the agent's resident pages, and those that only its keeper has. ``own_mib`` leaves out the code
of libraries, which the kernel shares and can drop. The service's files are in neither. The floor is the resident size
of a Python process that has imported gRPC, protobuf and cryptography. Reading an agent's memory needs root.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from pathlib import Path

from keyquorum_local.cluster import Cluster
from keyquorum_local.layout import create
from tests.support.agents import Agent, describe, push
from tests.support.cluster import Running

IDLE_SECONDS = 10
FLOOR = "import grpc.aio, google.protobuf.any_pb2, cryptography.x509; print(open('/proc/self/status').read())"


def _mib(text: str, *names: str) -> float:
    return sum(int(line.split()[1]) for line in text.splitlines() if line.startswith(names)) / 1024


def _cpu_seconds(*pids: int) -> float:
    threads = [each for pid in pids for each in Path(f"/proc/{pid}/task").glob("*/schedstat")]
    return sum(int(each.read_text().split()[0]) for each in threads) / 1e9


def measure(scratch: Path) -> dict[str, object]:
    if os.geteuid():
        return {"skipped": "needs root"}
    layout = create(scratch / "cluster")
    (scratch / "weights").write_bytes(os.urandom(64 << 20))
    folder = describe(scratch / "service", "bench", 'shared = true\ndata = ["weights"]\nlease_seconds = 30')
    with Cluster(layout) as cluster, (running := Running(layout, cluster)).connect() as client:
        client.key_create(running.key)
        push(running, client, scratch / "weights", "weights")
        service, began = client.service_create(folder, key=running.key, until="1h"), time.monotonic()
        with Agent(layout, "run", service.id) as agent:
            agent.ready()
            ready, pid, keeper = time.monotonic() - began, agent.process.pid, agent.keeper()
            agent.line("lease renewed")
            time.sleep(1)
            before = _cpu_seconds(pid, keeper)
            time.sleep(IDLE_SECONDS)
            idle = _cpu_seconds(pid, keeper) - before
            status = Path(f"/proc/{pid}/status").read_text()
            extra = _mib(Path(f"/proc/{keeper}/smaps_rollup").read_text(), "Private_")
    floor = _mib(subprocess.check_output([sys.executable, "-c", FLOOR], text=True), "VmRSS")
    memory = _mib(status, "VmRSS") + extra
    return {
        "ready_s": ready,
        "resident_mib": memory,
        "keeper_mib": extra,
        "own_mib": memory - _mib(status, "RssFile"),
        "floor_mib": floor,
        "ratio": memory / floor,
        "peak_while_loading_mib": _mib(status, "VmHWM") + extra,
        "idle_cpu_percent": 100 * idle / IDLE_SECONDS,
    }
