"""``make bench``: runs the benchmarks, prints a table, and writes JSON to ``bench-results/``.

Most measurements have a *floor*: the time for the work that no implementation can avoid. A slow result is reported; it
is not an error.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import tempfile
import time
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
    policy,
    prepare,
    release,
    small_secrets,
    tunnel,
)
from benchmarks.peers import limits
from benchmarks.peers import table as peers
from benchmarks.scale import audit, capacity, changes, gate, growth, ledger, rebuild, status, streaming

PARTS: dict[str, Callable[[Path], dict[str, object]]] = {
    "peers": peers.measure,
    "release": release.measure,
    "key": client.measure_keys,
    "key-limit": limits.measure_key,
    "release-limit": limits.measure_release,
    "tunnel": tunnel.measure,
    "transfer": client.measure_transfers,
    "gate": gate.measure,
    "attestation": lambda scratch: attestation.measure(),
    "artifact": lambda scratch: artifact_rate.measure(),
    "data-sets": data_sets.measure,
    "data-store": data_store.measure,
    "streaming": streaming.measure,
    "streaming-s3": partial(streaming.measure, s3=True),
    "streaming-link": streaming.measure_link,
    "memory": memory.measure,
    "job": jobs.measure,
    "empty-job": jobs.measure_empty,
    "job-start": job_start.measure,
    "nodes": nodes.measure,
    "agent": agent.measure,
    "small-secrets": small_secrets.measure,
    "gateway": gateway.measure,
    "ledger": ledger.measure,
    "changes": changes.measure,
    "audit": audit.measure,
    "policy": policy.measure,
    "prepare": prepare.measure,
    "ceremonies": ceremonies.measure,
    "capacity": capacity.measure,
    "growth": growth.measure,
    "first-status": growth.measure_first_status,
    "status": status.measure,
    "rebuild": rebuild.measure,
}


def flatten(value: object, prefix: str = "") -> list[tuple[str, str]]:
    """Returns rows of dotted names and values, in order."""
    if isinstance(value, dict):
        return [row for key, each in value.items() for row in flatten(each, f"{prefix}.{key}" if prefix else str(key))]
    if isinstance(value, list):
        return [(prefix, ", ".join(str(each) for each in value))]
    return [(prefix, f"{value:.3f}" if isinstance(value, float) else str(value))]


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description=__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"of {', '.join(PARTS)}; default: all")
    parser.add_argument("--scale", type=float, default=1, help="multiplies the amounts of the part growth, up to 10")
    parser.add_argument("--gib", type=float, default=2, help="the size of the data set in the parts streaming*")
    parser.add_argument("--gbit", type=float, default=5, help="the link's Gbit/s in the part streaming-link")
    parser.add_argument("--out", type=Path, default=Path("bench-results"), help="folder for the JSON")
    arguments = parser.parse_args()
    unknown = sorted(set(arguments.parts) - set(PARTS))
    if unknown:
        parser.error(f"unknown part {', '.join(unknown)}; there are {', '.join(PARTS)}")
    console = Console(highlight=False)
    progress = Console(stderr=True, highlight=False)
    machine = {"python": platform.python_version(), "cores": os.cpu_count(), "machine": platform.machine()}
    found: dict[str, object] = {"measured_at": int(time.time()), "machine": machine}
    for name in arguments.parts or PARTS:
        started = time.monotonic()
        progress.print(f"[dim]measuring {name} …[/]")
        with tempfile.TemporaryDirectory(prefix="keyquorum-bench-") as scratch:
            part = partial(growth.measure, scale=arguments.scale) if name == "growth" else PARTS[name]
            if name.startswith("streaming"):
                part = partial(streaming.measure, gib=arguments.gib, s3=name == "streaming-s3")
            if name == "streaming-link":
                part = partial(streaming.measure_link, gib=arguments.gib, gbit=arguments.gbit)
            found[name] = part(Path(scratch))
        table = Table(title=f"{name} ({time.monotonic() - started:.0f} s)", show_header=False)
        for row in flatten(found[name]):
            table.add_row(*row)
        console.print(table)
    arguments.out.mkdir(parents=True, exist_ok=True)
    path = arguments.out / time.strftime("%Y%m%d-%H%M%S.json", time.gmtime())
    path.write_text(json.dumps(found, indent=1) + "\n")
    progress.print(f"written to {path}")


if __name__ == "__main__":
    main()
