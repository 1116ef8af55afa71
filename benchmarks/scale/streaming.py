"""Measures how fast a job reads a data set with ``stream = true``, and the worker's memory meanwhile.

The store is the coordinator's disk. The floor fetches the same blocks over HTTP, and neither verifies nor decrypts
them. Both begin with nothing in the kernel's cache. ``--gib`` sets the size; the disk needs room for two copies.
"""

from __future__ import annotations

import json
import os
import re
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import keyquorum
from keyquorum_coordinator.storage.block_listener import BlockListener
from keyquorum_coordinator.storage.objects import open_objects
from keyquorum_core.datasets.body import BLOCK_BYTES
from keyquorum_local.cluster import Cluster
from keyquorum_local.layout import REGION, create
from keyquorum_runtime.blocks.signed_urls import StoreConnection

_CONNECTIONS = 8
_READER = """
import json, time
buffer, size, first = bytearray(8 << 20), 0, time.time()
with open("/data/model", "rb", buffering=0) as file:
    while count := file.readinto(buffer):
        size += count
print(json.dumps({"size": size, "first": first, "seconds": time.time() - first}))
"""


def measure(scratch: Path, gib: float = 2) -> dict[str, object]:
    layout, size = create(scratch / "cluster"), int(gib * (1 << 30))
    plain, file, job, store = (
        scratch / "plain",
        scratch / "model.kqs",
        scratch / "job",
        layout.coordinator / "artifacts",
    )
    with plain.open("wb") as sparse:
        sparse.truncate(size)
    job.mkdir()
    (job / "main.py").write_text(_READER)
    (job / "job.toml").write_text(
        f'entrypoint = "python main.py"\nclassification = "research"\nregions = ["{REGION}"]\nstream = true\n'
        '[data]\nmodel = "/data/model"\n'
    )
    passphrase = layout.owner_passphrase.read_text()
    with Cluster(layout) as cluster, keyquorum.connect(layout.profile, passphrase=passphrase) as client:
        client.key_create("bench")
        to, identity = client.key_export("bench"), client.profile.principal("owner").key_file
        keyquorum.seal(
            plain, file, to=to, identity=identity, passphrase=passphrase, name="model", classification="research"
        )
        plain.unlink()
        client.data_push(file)
        file.unlink()
        blocks = sorted(store.glob("data/*/*/*"), key=lambda path: int(path.parent.name))
        floor = _floor(store, blocks)
        _forget(blocks)
        idle, cpu, submitted = _peak_mib(cluster.worker.pid), _cpu(cluster.worker.pid), time.time()
        with client.result(client.submit(job, key="bench")) as result:
            read = json.loads(result.log)
        if read["size"] != size:
            raise RuntimeError(f"the job read {read['size']} of {size} bytes")
        return {
            "gib": gib,
            "submit_to_first_read_s": read["first"] - submitted,
            "mib_s": round(size / read["seconds"]) >> 20,
            "store_mib_s": round(size / floor) >> 20,
            "speed_of_store": floor / read["seconds"],
            "worker_cpu_s_per_gib": (_cpu(cluster.worker.pid) - cpu) / gib,
            "worker_peak_mib": {"before": idle, "after": _peak_mib(cluster.worker.pid)},
            "target": "at least 0.8 of the store's speed, with constant memory",
        }


def _floor(store: Path, blocks: list[Path]) -> float:
    objects = open_objects(str(store))
    listener = BlockListener(objects, store, "127.0.0.1:0")

    def fetch(lane: int) -> None:
        connection = StoreConnection()
        for block in blocks[lane::_CONNECTIONS]:
            path = block.relative_to(store).as_posix()
            connection.exchange(objects.signed_url(path, write=False), path, BLOCK_BYTES, None)
        connection.close()

    _forget(blocks)
    started = time.perf_counter()
    with ThreadPoolExecutor(_CONNECTIONS) as pool:
        list(pool.map(fetch, range(_CONNECTIONS)))
    seconds = time.perf_counter() - started
    listener.stop()
    return seconds


def _forget(blocks: list[Path]) -> None:
    for block in blocks:
        with block.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def _peak_mib(pid: int) -> int:
    return int(re.findall(r"VmHWM:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) >> 10


def _cpu(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
