"""Measures how fast a job reads a data set with ``stream = true``, and the CPU time and memory that this takes.

The store is the coordinator's disk, or MinIO. The floor fetches the same blocks over HTTP, and neither verifies nor
decrypts them. One job calls ``read``; another maps the file and copies from it, as safetensors does. Each begins with
none of the store's files in the kernel's cache. ``--gib`` sets the size; the disk needs room for one copy.

``unavoidable`` has the CPU time of the steps that each byte must pass, each measured alone. With the store's own time,
they limit the speed on a machine whose cores the store, the worker and the job share.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from unittest.mock import patch

import keyquorum
from benchmarks.support.minio import STORE, minio
from keyquorum import aio
from keyquorum.data.store import Store
from keyquorum_coordinator.storage.block_listener import BlockListener
from keyquorum_coordinator.storage.objects import Objects, open_objects
from keyquorum_core.datasets.body import BLOCK_BYTES, MAGIC, BodyCipher, block_digest, encrypt_blocks
from keyquorum_local.cluster import Cluster
from keyquorum_local.layout import REGION, Layout, create
from keyquorum_runtime.blocks.buffers import Buffers
from keyquorum_runtime.blocks.signed_urls import StoreConnection

_CONNECTIONS = 8
_GIB = 1 << 30
_READER = """
import json, mmap, sys, time
buffer, size = memoryview(bytearray(8 << 20)), 0
first, cpu = time.time(), time.process_time()
with open("/data/model", "rb", buffering=0) as file:
    if sys.argv[1] == "mmap":
        model = memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY))
        while piece := model[size : size + len(buffer)]:
            buffer[: len(piece)] = piece
            size += len(piece)
    else:
        while count := file.readinto(buffer):
            size += count
print(json.dumps({"size": size, "first": first, "seconds": time.time() - first, "cpu": time.process_time() - cpu}))
"""


@dataclass(frozen=True)
class _Store:
    """``folder`` has its files. ``pids`` are the processes that serve a job, and ``others`` those of the floor."""

    objects: Objects
    folder: Path
    pids: tuple[int, ...]
    others: tuple[int, ...] = ()

    def forget(self) -> None:
        for path in self.folder.glob("data/**/*"):
            if path.is_file():
                with path.open("rb") as file:
                    os.fdatasync(file.fileno())
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def measure(scratch: Path, gib: float = 2, *, s3: bool = False) -> dict[str, object]:
    if s3 and not shutil.which("minio"):
        return {"s3": "not measured: minio is not installed"}
    layout, size = create(scratch / "cluster"), int(gib * _GIB)
    with Cluster(layout) as cluster, ExitStack() as stack:
        if s3:
            pid, access = stack.enter_context(minio(scratch / "minio", layout, cluster))
            with patch.dict(os.environ, access):
                objects = open_objects(STORE)
            store = _Store(objects, scratch / "minio/disk/bucket", (pid, cluster.coordinator.pid), (pid,))
        else:
            folder = layout.coordinator / "artifacts"
            store = _Store(open_objects(str(folder)), folder, (cluster.coordinator.pid,))
            stack.callback(BlockListener(store.objects, folder, "127.0.0.1:0").stop)
        client = stack.enter_context(keyquorum.connect(layout.profile, passphrase=layout.owner_passphrase.read_text()))
        _push(layout, client, store, size)
        floor, idle = _floor(store, size), _peak_mib(cluster.worker.pid)
        found = {how: _job(scratch / how, client, cluster.worker.pid, store, size, floor) for how in ("read", "mmap")}
        return {
            "gib": gib,
            "store": floor,
            **found,
            "unavoidable": _unavoidable(floor),
            "worker_peak_mib_before": idle,
            "target": "at least 0.8 of the store's speed, with constant memory",
        }


class _Zeros:
    def __init__(self, size: int) -> None:
        self._left, self._piece = size, bytes(1 << 20)

    def read(self, size: int) -> bytes:
        piece = self._piece[: min(size, self._left)]
        self._left -= len(piece)
        return piece


class _IntoStore:
    """Takes a sealed file, block by block, and puts the blocks into ``data/new``. So no second copy needs room."""

    def __init__(self, store: _Store) -> None:
        self._store = store
        self.digests: list[bytes] = []

    def write(self, data: memoryview) -> int:
        if bytes(data[-len(MAGIC) :]) != MAGIC:  # neither the file's start nor its header
            self.put(block_digest(data, "blake3"), data)
        return len(data)

    def put(self, digest: bytes, data: bytes | memoryview) -> None:
        path = f"data/new/{len(self.digests)}/{digest.hex()}"
        self.digests.append(digest)
        if self._store.objects.folder is None:
            self._store.objects.put_durable(path, data)
        else:
            (self._store.folder / path).parent.mkdir(parents=True)
            (self._store.folder / path).write_bytes(data)


def _push(layout: Layout, client: keyquorum.Client, store: _Store, size: int) -> None:
    client.key_create("bench")
    to, identity = client.key_export("bench"), client.profile.principal("owner").key_file
    passphrase, blocks = layout.owner_passphrase.read_text(), _IntoStore(store)
    header = keyquorum.seal(
        _Zeros(size), blocks, to=to, identity=identity, passphrase=passphrase, name="model", classification="research"
    )
    blocks.put(bytes.fromhex(header.description.body_sha256), b"".join(blocks.digests))

    async def register() -> None:
        async with aio.connect(layout.profile, passphrase=passphrase) as owner:
            await Store(owner._session).announce(header)
            (store.folder / "data/new").rename(store.folder / "data" / header.digest)
            await Store(owner._session).complete(header)

    asyncio.run(register())


def _floor(store: _Store, size: int) -> dict[str, float]:
    found = sorted(store.folder.glob("data/*/*/*"), key=lambda path: int(path.parent.name))
    blocks = [path.relative_to(store.folder).as_posix() for path in found]

    def fetch(lane: int) -> float:
        connection, began = StoreConnection(), time.thread_time()
        for path in blocks[lane::_CONNECTIONS]:
            connection.exchange(store.objects.signed_url(path, write=False), path, BLOCK_BYTES, None)
        connection.close()
        return time.thread_time() - began

    store.forget()
    started, cpu = time.perf_counter(), _cpu(os.getpid(), *store.others)
    with ThreadPoolExecutor(_CONNECTIONS) as pool:
        receiving = sum(pool.map(fetch, range(_CONNECTIONS)))
    return {
        "mib_s": round(size / (time.perf_counter() - started)) >> 20,
        "sending_cpu_s_per_gib": (_cpu(os.getpid(), *store.others) - cpu - receiving) * _GIB / size,
        "receiving_cpu_s_per_gib": receiving * _GIB / size,
    }


def _job(
    folder: Path, client: keyquorum.Client, worker: int, store: _Store, size: int, floor: dict[str, float]
) -> dict[str, object]:
    folder.mkdir(exist_ok=True)
    (folder / "main.py").write_text(_READER)
    (folder / "job.toml").write_text(
        f'entrypoint = "python main.py {folder.name}"\nclassification = "research"\nregions = ["{REGION}"]\n'
        'stream = true\n[data]\nmodel = "/data/model"\n'
    )
    store.forget()
    working, storing, submitted = _cpu(worker), _cpu(*store.pids), time.time()
    with client.result(client.submit(folder, key="bench")) as result:
        read = json.loads(result.log)
    if read["size"] != size:
        raise RuntimeError(f"the job read {read['size']} of {size} bytes")
    cpu = {"store": _cpu(*store.pids) - storing, "worker": _cpu(worker) - working, "job": read["cpu"]}
    speed = round(size / read["seconds"]) >> 20
    return {
        "submit_to_first_read_s": read["first"] - submitted,
        "mib_s": speed,
        "speed_of_store": speed / floor["mib_s"],
        "cpu_s_per_gib": {name: seconds * _GIB / size for name, seconds in cpu.items()},
        "worker_peak_mib": _peak_mib(worker),
    }


def _unavoidable(floor: dict[str, float]) -> dict[str, object]:
    key, buffers = bytes(32), Buffers()
    with open("/dev/zero", "rb") as zeros:
        (block,) = islice(encrypt_blocks(key, zeros, [buffers.take()]), 1)
    cipher, plain = BodyCipher(key, 2 * BLOCK_BYTES), buffers.take()

    def cost(step: Callable[[], object]) -> float:
        step()
        began = time.thread_time()
        for _ in range(32):
            step()
        return (time.thread_time() - began) * _GIB / (32 * BLOCK_BYTES)

    cpu = {
        "send": floor["sending_cpu_s_per_gib"],
        "receive": floor["receiving_cpu_s_per_gib"],
        "hash": cost(lambda: block_digest(block, "blake3")),
        "decrypt": cost(lambda: cipher.decrypt(0, block, plain)),
        "copy_to_job": cost(lambda: plain.__setitem__(slice(None), block)),
    }
    return {"cpu_s_per_gib": cpu, "most_mib_s": round(len(os.sched_getaffinity(0)) * 1024 / sum(cpu.values()))}


def _peak_mib(pid: int) -> int:
    return int(re.findall(r"VmHWM:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) >> 10


def _cpu(*pids: int) -> float:
    fields = [Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in pids]
    return sum(int(each[11]) + int(each[12]) for each in fields) / os.sysconf("SC_CLK_TCK")
