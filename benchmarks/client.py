"""Measures what a program sees of the client: an owner's key request, and ``submit`` and ``result`` of 1 GiB.

Each figure comes with the processor time of the processes, which changes little on a busy machine.
"""

from __future__ import annotations

import hashlib
import os
import re
import statistics
import subprocess
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import keyquorum
from benchmarks.release import lift_quota
from benchmarks.support.distance import Distance, move_away
from keyquorum_core.crypto.hpke import RecipientKey, seal
from keyquorum_core.crypto.signing import Identity, open_envelope, sign
from keyquorum_local.cluster import Cluster, Process
from keyquorum_local.layout import REGION, create
from keyquorum_runtime.listeners.ports import choose_port

KEY = "bench"
ONE_WAY_MS = 25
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


def key_floor(identity: Identity, custodians: int) -> None:
    """The request's signature, its checks, and the sealed answers, one after the other."""
    recipient = RecipientKey.generate()
    envelope = sign(identity, "text/plain", recipient.public)
    for _ in range(custodians + 1):
        open_envelope(envelope, "text/plain", identity.public, "request")
    for _ in range(custodians):
        recipient.open(seal(recipient.public, bytes(256), b"floor"), b"floor")


def without_quota(scratch: Path) -> Cluster:
    layout = create(scratch)
    for name, _ in layout.custodians:
        lift_quota(layout.custodian(name) / "custodian.toml")
    return Cluster(layout)


def key_beside_floor(scratch: Path, *, turns: int = 5) -> tuple[float, float]:
    """The median seconds of an owner's key request with its ledger entries, and of its floor, measured in turns."""
    cluster = without_quota(scratch)
    layout, floor = cluster.layout, partial(key_floor, Identity.generate(), len(cluster.custodians))
    medians: list[list[float]] = []
    with ExitStack() as stack:
        stack.callback(cluster.stop)
        cluster.start([*cluster.custodians.values(), cluster.coordinator])
        client = stack.enter_context(keyquorum.connect(layout.profile, passphrase=layout.owner_passphrase.read_text()))
        client.key_create(KEY)
        request = partial(client.derive_key, "data", "bench", key=KEY, classification="research")
        for _ in range(turns):
            ours = _timed(cluster, request, 60)["ms"]
            time.sleep(0.7)  # cosigning must not slow the floor down
            medians.append([ours, _timed(cluster, floor, 30)["ms"]])
    ours, least = (statistics.median(each) / 1e3 for each in zip(*medians, strict=True))
    return ours, least


def measure_keys(scratch: Path) -> dict[str, object]:
    """The floor is :func:`key_floor`."""
    cluster = without_quota(scratch)
    layout, floor = cluster.layout, partial(key_floor, Identity.generate(), len(cluster.custodians))
    nodes = [*cluster.custodians.values(), cluster.coordinator]

    def requests(count: int, *, create_key: bool = False) -> dict[str, float]:
        with keyquorum.connect(layout.profile, passphrase=layout.owner_passphrase.read_text()) as client:
            if create_key:
                client.key_create(KEY)

            def request() -> None:
                client.derive_key("data", "bench", key=KEY, classification="research")

            _timed(cluster, request, 5)
            return _timed(cluster, request, count)

    with ExitStack() as stack:
        stack.callback(cluster.stop)
        cluster.start(nodes)
        near, least = requests(200, create_key=True), _timed(cluster, floor, 50)["ms"]

        profile, port = layout.profile.read_text(), choose_port()
        address = re.findall(r'coordinator = "(.*)"', profile)[0]
        with Distance(port, int(address.rpartition(":")[2])) as relay:
            relay.set(ONE_WAY_MS)
            layout.profile.write_text(profile.replace(address, f"127.0.0.1:{port}"))
            far_owner = requests(50)["ms"]
            layout.profile.write_text(profile)

        cluster.stop()
        for name in cluster.custodians:
            stack.enter_context(Distance(*move_away(layout, name))).set(ONE_WAY_MS)
        cluster.start(nodes)
        far_custodians = requests(50)["ms"]
    return {
        "request": {**near, "floor_ms": least, "ratio": near["ms"] / least, "target": "at most 25 ms"},
        "beyond_one_round_trip": {
            "round_trip_ms": 2 * ONE_WAY_MS,
            "far_owner_ms": far_owner - 2 * ONE_WAY_MS,
            "far_custodians_ms": far_custodians - 2 * ONE_WAY_MS,
            "target": "at most 20 ms",
        },
    }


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
        "submit_again": {**again, "ratio_to_first": again["ms"] / submit["ms"], "target": "at most 0.1"},
        "result": {**result, "ratio": result["ms"] / cp},
        "target": "at most 2.5 times cp and sync",
    }
