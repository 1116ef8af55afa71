"""Measures push and pull of a sealed file.

``disk``: the store is the coordinator's disk; the floor is ``cp`` and ``sync``. ``s3``: the store is MinIO on loopback;
the floor is its client ``mc``, with the same number of connections. That part needs ``minio`` and ``mc`` on the PATH.
``interrupted``: the process is killed five times on the way. Ratios above 1 are faster than the floor.

``KEYQUORUM_BENCH_MIB`` sets the file's size. The disk needs room for three copies.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import keyquorum
from benchmarks.support.minio import minio
from keyquorum_local.cluster import Cluster
from keyquorum_local.layout import Layout, create

MIB = int(os.environ.get("KEYQUORUM_BENCH_MIB", "768"))
_KILLED = """
import os, re, sys, pathlib, keyquorum
profile, passphrase, share, method, *arguments = sys.argv[1:]
def progress(report):
    print(re.findall(r"VmRSS:\\s+(\\d+)", pathlib.Path("/proc/self/status").read_text())[0], flush=True)
    if report.done > float(share) * report.total:
        os.kill(os.getpid(), 9)
with keyquorum.connect(profile, passphrase=pathlib.Path(passphrase).read_text()) as client:
    getattr(client, method)(*arguments, progress=progress)
"""


def measure(scratch: Path) -> dict[str, object]:
    layout = create(scratch / "cluster")
    plain, file, copy = scratch / "plain", scratch / "bench.kqs", scratch / "copy"
    with plain.open("wb") as sparse:
        sparse.truncate(MIB << 20)
    passphrase = layout.owner_passphrase.read_text()

    def timed(work: Callable[[], object]) -> tuple[float, float]:
        """Seconds until the data is on disk, and this process's CPU seconds, with those of the commands it ran."""
        started, cpu = time.perf_counter(), sum(os.times()[:4])
        work()
        if copy.exists():
            _run("sync", copy)
        found = time.perf_counter() - started, sum(os.times()[:4]) - cpu
        copy.unlink(missing_ok=True)
        return found

    def compare(floor: tuple[float, float], work: Callable[[], object]) -> dict[str, object]:
        ours = timed(work)
        rates = {"mib_s": round(MIB / ours[0]), "floor_mib_s": round(MIB / floor[0])}
        return {**rates, "cpu_s": ours[1], "floor_cpu_s": floor[1], "ratio": floor[0] / ours[0]}

    with Cluster(layout) as cluster, keyquorum.connect(layout.profile, passphrase=passphrase) as client:
        client.key_create("bench")
        to, identity = client.key_export("bench"), client.profile.principal("owner").key_file
        keyquorum.seal(
            plain, file, to=to, identity=identity, passphrase=passphrase, name="bench", classification="research"
        )
        client.data_postpone("bench", 1, 0)  # unlocks the owner's key
        floor = timed(lambda: _run("cp", "--reflink=never", file, copy))
        found: dict[str, object] = {
            "mib": MIB,
            "disk.push": compare(floor, lambda: client.data_push(file)),
            "disk.pull": compare(floor, lambda: client.data_pull("bench", copy)),
        }
        client.data_remove("bench")
        found["interrupted.push_peak_mib"] = _interrupted(layout, "data_push", file)
        found["interrupted.pull_peak_mib"] = _interrupted(layout, "data_pull", "bench", copy)
        timed(lambda: _run("cmp", file, copy))
        client.data_remove("bench")
        if not (shutil.which("minio") and shutil.which("mc")):
            return found | {"s3": "not measured: minio and mc are not installed"}
        with _minio(scratch, layout, cluster) as mc:
            client.data_postpone("bench", 1, 0)  # connects again
            up = timed(lambda: mc("put", "--parallel=8", "--part-size=8MiB", file, "store/bucket/floor"))
            down = timed(lambda: mc("get", "store/bucket/floor", copy))  # mc downloads over one connection
            mc("rm", "store/bucket/floor")
            found["s3.push"] = compare(up, lambda: client.data_push(file))
            found["s3.pull"] = compare(down, lambda: client.data_pull("bench", copy, connections=1))
            found["s3.pull_8_connections"] = compare(down, lambda: client.data_pull("bench", copy))
    return found


def _run(*command: object, environment: dict[str, str] | None = None) -> None:
    subprocess.run(list(map(str, command)), env=environment, stdout=subprocess.DEVNULL, check=True)


def _interrupted(layout: Layout, *call: object) -> int:
    """Returns the peak memory during the transfer, in MiB."""
    peak = 0
    for sixth in range(1, 7):
        command = (sys.executable, "-c", _KILLED, layout.profile, layout.owner_passphrase, sixth / 6, *call)
        done = subprocess.run(list(map(str, command)), stdout=subprocess.PIPE, check=sixth == 6)
        peak = max(peak, *map(int, done.stdout.split()))
    return peak >> 10


@contextmanager
def _minio(scratch: Path, layout: Layout, cluster: Cluster) -> Iterator[Callable[..., None]]:
    """Starts MinIO as the coordinator's store. Yields a function that runs ``mc``."""
    with minio(scratch / "minio", layout, cluster) as (_, access):
        host = access["AWS_ENDPOINT"].replace("//", f"//bench:{access['AWS_SECRET_ACCESS_KEY']}@")
        environment = {"PATH": os.environ["PATH"], "HOME": str(scratch), "MC_HOST_store": host, "MC_UPDATE": "off"}
        yield lambda *arguments: _run("mc", "--quiet", *arguments, environment=environment)
