"""Measures what a program sees of the client: ``submit`` and ``result`` of 1 GiB.

Each figure comes with the processor time of the processes, which changes little on a busy machine.
"""

from __future__ import annotations

import hashlib
import os
import statistics
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

import keyquorum
from benchmarks.release import lift_quota
from keyquorum_local.cluster import Cluster, Process
from keyquorum_local.layout import REGION, create

KEY = "bench"
MIB = int(os.environ.get("KEYQUORUM_BENCH_MIB", "1024"))
_RUNS = 3


def _cpu(process: Process) -> float:
    fields = Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def _timed(cluster: Cluster, work: Callable[[], object], count: int) -> dict[str, float]:
    """The median time of ``work``, and the mean processor times, in milliseconds."""

    def used() -> dict[str, float]:
        custodians = sum(map(_cpu, cluster.custodians.values()))
        return {"client": time.process_time(), "coordinator": _cpu(cluster.coordinator), "custodians": custodians}

    before, times = used(), []
    for _ in range(count):
        started = time.perf_counter()
        work()
        times.append(time.perf_counter() - started)
    cpu = {f"cpu_{name}_ms": 1000 * (now - before[name]) / count for name, now in used().items()}
    return {"ms": 1000 * statistics.median(times), **cpu}


def without_quota(scratch: Path) -> Cluster:
    layout = create(scratch)
    for name, _ in layout.custodians:
        lift_quota(layout.custodian(name) / "custodian.toml")
    return Cluster(layout)


def measure_transfers(scratch: Path) -> dict[str, object]:
    """The floor is ``cp`` and ``sync``. Each figure is the best of three. ``KEYQUORUM_BENCH_MIB`` sets the size."""
    large, small, copy = scratch / "large", scratch / "small", scratch / "copy"
    for folder in (large, small):
        folder.mkdir()
        (folder / "job.toml").write_text(
            f'entrypoint = ["sh", "run.sh"]\nclassification = "research"\nregions = ["{REGION}"]\n'
            f"[resources]\nmemory_mib = {MIB + 512}\noutput_mib = {MIB + 8}\n"
        )
        (folder / "run.sh").write_text(f'head -c {MIB << 20} /dev/zero > "$KEYQUORUM_OUTPUT/data"\n')
    block = os.urandom(1 << 20)
    with (large / "data").open("wb") as file:
        file.writelines([block] * MIB)
        os.fsync(file.fileno())
    layout = create(scratch / "cluster")
    with (
        Cluster(layout) as cluster,
        keyquorum.connect(layout.profile, passphrase=layout.owner_passphrase.read_text()) as client,
    ):

        def best(work: Callable[[], object], tidy: Callable[[], object]) -> dict[str, float]:
            runs = []
            for _ in range(_RUNS):
                runs.append(_timed(cluster, work, 1))
                tidy()
            return min(runs, key=lambda run: run["ms"])

        client.key_create(KEY)
        job = client.submit(small, key=KEY)
        client.wait(job, timeout="5m")
        cluster.worker.stop()
        results: list[keyquorum.Result] = []
        result = best(lambda: results.append(client.result(job)), lambda: results.pop().close())
        client.delete(job)
        submit = best(lambda: client.submit(large, key=KEY), lambda: client.delete(client.cancel(client.jobs()[0])))
        client.cancel(client.submit(large, key=KEY))
        again = best(lambda: client.submit(large, key=KEY), lambda: client.cancel(client.jobs()[0]))
        command = ["sh", "-c", 'cp --reflink=never "$0" "$1" && sync "$1"', str(large / "data"), str(copy)]
        cp = best(lambda: subprocess.run(command, check=True), copy.unlink)["ms"]
        sha256 = MIB * _timed(cluster, lambda: hashlib.sha256(block), 200)["ms"]
    return {
        "cp_ms": cp,
        "one_sha256_ms": sha256,
        "submit": {**submit, "ratio": submit["ms"] / cp},
        "submit_again": {**again, "ratio_to_first": again["ms"] / submit["ms"]},
        "result": {**result, "ratio": result["ms"] / cp},
    }
