"""Runs the benchmarks, prints a table for each, and writes JSON to ``bench-results/``.

Most measurements have a peer, or a *floor*: the time for the work that no implementation can avoid. A slow result is no
error. A part that fails is one, and the others still run.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import re
import tempfile
import time
import traceback
from collections.abc import Callable
from functools import partial
from pathlib import Path

from rich.console import Console
from rich.table import Table

from benchmarks import (
    agent,
    artifact_rate,
    attestation,
    ceremonies,
    client,
    data_sets,
    data_store,
    gateway,
    job_start,
    jobs,
    memory,
    nodes,
    outputs,
    policy,
    prepare,
    release,
    round_trips,
    small_secrets,
    software,
    tunnel,
    weights,
)
from benchmarks.peers import executor
from benchmarks.peers import table as peers
from benchmarks.scale import (
    audit,
    capacity,
    changes,
    failover,
    fairness,
    fleet,
    gate,
    growth,
    ledger,
    rebuild,
    status,
    streaming,
    years,
)
from tests.support.outside.programs import PATH

Part = Callable[[Path], dict[str, object]]

PUBLISHED: dict[str, Part] = {
    "peers": peers.measure,
    "round-trips": round_trips.measure,
    "executor": executor.measure,
    "gateway": gateway.measure,
    "job": jobs.measure,
    "job-start": job_start.measure,
    "software": software.measure,
    "nodes": nodes.measure,
    "streaming": streaming.measure,
    "streaming-s3": partial(streaming.measure, s3=True),
    "streaming-link": streaming.measure_link,
    "outputs": outputs.measure,
    "weights": weights.measure,
    "data-store": data_store.measure,
    "ceremonies": ceremonies.measure,
    "changes": changes.measure,
    "years": years.measure,
    "capacity": capacity.measure,
    "fairness": fairness.measure,
    "failover": failover.measure,
    "memory": memory.measure,
    "agent": agent.measure,
    "growth": growth.measure,
    "status": status.measure,
    "rebuild": rebuild.measure,
    "fleet": fleet.measure,
}
"""The parts of ``make bench``, whose figures are in the manual. The others serve to profile one component."""

PARTS: dict[str, Part] = PUBLISHED | {
    "release": release.measure,
    "gate": gate.measure,
    "tunnel": tunnel.measure,
    "transfer": client.measure_transfers,
    "attestation": lambda scratch: attestation.measure(),
    "artifact": lambda scratch: artifact_rate.measure(),
    "data-sets": data_sets.measure,
    "empty-job": jobs.measure_empty,
    "small-secrets": small_secrets.measure,
    "ledger": ledger.measure,
    "audit": audit.measure,
    "policy": policy.measure,
    "prepare": prepare.measure,
    "first-status": growth.measure_first_status,
}


def flatten(value: object, prefix: str = "") -> list[tuple[str, str]]:
    """Returns rows of dotted names and values, in order."""
    if isinstance(value, dict):
        return [row for key, each in value.items() for row in flatten(each, f"{prefix}.{key}" if prefix else str(key))]
    if isinstance(value, list):
        return [(prefix, ", ".join(str(each) for each in value))]
    return [(prefix, f"{value:.3f}" if isinstance(value, float) else str(value))]


def _machine() -> dict[str, object]:
    models = re.findall(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    processor = models[0] if models else platform.machine()
    return {"python": platform.python_version(), "cores": len(os.sched_getaffinity(0)), "processor": processor}


def _with_options(name: str, arguments: argparse.Namespace) -> Part:
    options = {
        "growth": {"scale": arguments.scale},
        "streaming": {"gib": arguments.gib},
        "streaming-s3": {"gib": arguments.gib},
        "streaming-link": {"gib": arguments.gib, "gbit": arguments.gbit},
        "fleet": {"workers": arguments.workers},
    }
    return partial(PARTS[name], **options.get(name, {}))


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description=__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"of {', '.join(PARTS)}; default: up to fleet")
    parser.add_argument("--scale", type=float, default=1, help="multiplies the amounts of the part growth, up to 10")
    parser.add_argument("--gib", type=float, default=2, help="the size of the data set in the parts streaming*")
    parser.add_argument("--gbit", type=float, default=5, help="the link's Gbit/s in the part streaming-link")
    parser.add_argument("--workers", type=int, default=1000, help="the number of workers in the part fleet")
    parser.add_argument("--out", type=Path, default=Path("bench-results"), help="folder for the JSON")
    arguments = parser.parse_args()
    unknown = sorted(set(arguments.parts) - set(PARTS))
    if unknown:
        parser.error(f"unknown part {', '.join(unknown)}; there are {', '.join(PARTS)}")
    console = Console(highlight=False)
    progress = Console(stderr=True, highlight=False)
    os.environ["PATH"] = PATH  # with the peers' programs
    found: dict[str, object] = {"measured_at": int(time.time()), "machine": _machine()}
    arguments.out.mkdir(parents=True, exist_ok=True)
    path = arguments.out / time.strftime("%Y%m%d-%H%M%S.json", time.gmtime())
    failed = []
    for name in arguments.parts or PUBLISHED:
        started = time.monotonic()
        progress.print(f"[dim]measuring {name} …[/]")
        try:
            with tempfile.TemporaryDirectory(prefix="keyquorum-bench-") as scratch:
                found[name] = _with_options(name, arguments)(Path(scratch))
        except Exception:
            traceback.print_exc()
            failed.append(name)
            continue
        path.write_text(json.dumps(found, indent=1) + "\n")
        table = Table(title=f"{name} ({time.monotonic() - started:.0f} s)", show_header=False)
        for row in flatten(found[name]):
            table.add_row(*row)
        console.print(table)
    progress.print(f"written to {path}")
    if failed:
        raise SystemExit(f"these parts have failed: {', '.join(failed)}")


if __name__ == "__main__":
    main()
