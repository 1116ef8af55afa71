"""Measures how fast a job reads a data set with ``stream = true``, and the CPU time and memory that this takes.

The store is the coordinator's disk, or MinIO. These run in turns, and each figure is a median:

- ``store`` fetches the blocks over HTTP, and neither verifies nor decrypts them.
- ``bare`` also hashes, decrypts and copies them (:mod:`benchmarks.support.bare_reader`). No reader can be much faster
  on a machine whose cores the store, the worker and the job share.
- ``read`` is a job that calls ``read``. ``mmap`` maps the file and copies from it, as safetensors does.

``limit`` adds up the CPU time of the work that is forced for a program that reads a file: the store's, receiving, and
:mod:`benchmarks.support.forced_passes`. It shows which share of the store's speed these cores allow, and our CPU time.

Each begins with none of the store's files in the kernel's cache. ``--gib`` sets the size; the disk needs room for one
copy. ``streaming-link`` does the same behind a link of ``--gbit``, and needs root, ``ip`` and ``tc``.
"""

from __future__ import annotations

import asyncio
import json
import multiprocessing
import os
import re
import shutil
import subprocess
import sys
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from itertools import product
from operator import itemgetter
from pathlib import Path
from statistics import median
from typing import Any
from unittest.mock import patch
from urllib.parse import urlsplit

import keyquorum
from benchmarks.support.bare_reader import read_blocks
from benchmarks.support.forced_passes import cryptography, handing_over
from benchmarks.support.minio import STORE, minio
from keyquorum import aio
from keyquorum.cluster.progress import silent
from keyquorum.data.sealed.key_release import open_header
from keyquorum.data.store import Store
from keyquorum_coordinator.storage.block_listener import BlockListener
from keyquorum_coordinator.storage.objects import Objects, open_objects
from keyquorum_core.datasets.body import BLOCK_BYTES, MAGIC, BodyCipher, block_digest
from keyquorum_gpu_worker.sandbox import kernel
from keyquorum_local.cluster import Cluster
from keyquorum_local.layout import REGION, Layout, create
from keyquorum_runtime.blocks.signed_urls import StoreConnection

_CONNECTIONS = 8
_TURNS = 3
_GIB = 1 << 30
_READER = """
import json, mmap, sys, time
buffer, size = memoryview(bytearray(8 << 20)), 0
first, cpu = time.time(), time.process_time()
with open(sys.argv[2], "rb", buffering=0) as file:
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

    def blocks(self) -> list[str]:
        """The paths of the data set's objects, in order. The last one lists the others."""
        found = sorted(self.folder.glob("data/*/*/*"), key=lambda path: int(path.parent.name))
        return [path.relative_to(self.folder).as_posix() for path in found]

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
        cipher, worker = _push(layout, client, store, size), cluster.worker.pid
        idle, ways = _peak_mib(worker), {"store": partial(_floor, store, size), "bare": partial(_bare, store, cipher)}
        ways |= {how: partial(_job, scratch / how, client, worker, store, size) for how in ("read", "mmap")}
        turns: list[dict[str, dict[str, Any]]] = [{name: way() for name, way in ways.items()} for _ in range(_TURNS)]
        found = {name: sorted((each[name] for each in turns), key=itemgetter("mib_s"))[_TURNS // 2] for name in ways}
        for name, other in (("bare", "store"), *product(("read", "mmap"), ("store", "bare"))):
            found[name][f"speed_of_{other}"] = median(each[name]["mib_s"] / each[other]["mib_s"] for each in turns)
        for how in ("read", "mmap"):
            found[how]["limit"] = _limit(scratch, how, size, [each["store"] for each in turns], found[how])
        return {
            "gib": gib,
            "link": "loopback, not limited",
            **found,
            "worker_peak_mib": {"before": idle, "after": _peak_mib(worker)},
        }


def measure_link(scratch: Path, gib: float = 2, gbit: float = 5) -> dict[str, object]:
    """:func:`measure` in a network namespace of its own, whose loopback is as slow as a real network."""
    if os.geteuid() or not (shutil.which("ip") and shutil.which("tc")):
        return {"link": "not measured: this needs root, ip and tc"}
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as child:
        return child.submit(_behind_link, scratch, gib, gbit).result()


def _behind_link(scratch: Path, gib: float, gbit: float) -> dict[str, object]:
    kernel.unshare(kernel.CLONE_NEWNET)
    for command in ("ip link set lo up", f"tc qdisc add dev lo root tbf rate {gbit}gbit burst 1mb latency 50ms"):
        subprocess.run(command.split(), check=True)
    return measure(scratch, gib) | {"link": f"LIMITED to {gbit:g} Gbit/s"}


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


def _push(layout: Layout, client: keyquorum.Client, store: _Store, size: int) -> BodyCipher:
    client.key_create("bench")
    to, identity = client.key_export("bench"), client.profile.principal("owner").key_file
    passphrase, blocks = layout.owner_passphrase.read_text(), _IntoStore(store)
    header = keyquorum.seal(
        _Zeros(size), blocks, to=to, identity=identity, passphrase=passphrase, name="model", classification="research"
    )
    blocks.put(bytes.fromhex(header.description.body_sha256), b"".join(blocks.digests))

    async def register() -> bytes:
        async with aio.connect(layout.profile, passphrase=passphrase) as owner:
            await Store(owner._session).announce(header)
            (store.folder / "data/new").rename(store.folder / "data" / header.digest)
            await Store(owner._session).complete(header)
            return await open_header(owner._session, header, silent)

    return BodyCipher(asyncio.run(register()), header.description.body_size)


def _floor(store: _Store, size: int) -> dict[str, float]:
    blocks = store.blocks()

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


def _bare(store: _Store, cipher: BodyCipher) -> dict[str, float]:
    """The better of two numbers of threads: one for each core, and twice as many."""
    urls, size = [store.objects.signed_url(path, write=False) for path in store.blocks()[:-1]], cipher.plaintext_size

    def run(threads: int) -> dict[str, float]:
        read = partial(read_blocks, enumerate(urls), urlsplit(urls[0]).netloc, cipher)
        store.forget()
        started, cpu = time.perf_counter(), _cpu(os.getpid(), *store.others)
        with ThreadPoolExecutor(threads) as pool:
            for each in [pool.submit(read) for _ in range(threads)]:
                each.result()
        return {
            "mib_s": round(size / (time.perf_counter() - started)) >> 20,
            "cpu_s_per_gib_with_store": (_cpu(os.getpid(), *store.others) - cpu) * _GIB / size,
        }

    cores = len(os.sched_getaffinity(0))
    return max(run(cores), run(2 * cores), key=itemgetter("mib_s"))


def _job(folder: Path, client: keyquorum.Client, worker: int, store: _Store, size: int) -> dict[str, Any]:
    """The CPU time is without that of a job that mounts the data set and reads nothing."""

    def run(file: str) -> tuple[dict[str, float], float, dict[str, float]]:
        (folder / "job.toml").write_text(
            f'entrypoint = "python main.py {folder.name} {file}"\nclassification = "research"\nregions = ["{REGION}"]\n'
            'stream = true\n[data]\nmodel = "/data/model"\n'
        )
        working, storing, submitted = _cpu(worker), _cpu(*store.pids), time.time()
        with client.result(client.submit(folder, key="bench")) as result:
            read = json.loads(result.log)
        return read, submitted, {"store": _cpu(*store.pids) - storing, "worker": _cpu(worker) - working}

    folder.mkdir(exist_ok=True)
    (folder / "main.py").write_text(_READER)
    store.forget()
    (read, submitted, cpu), (_, _, empty) = run("/data/model"), run("main.py")
    if read["size"] != size:
        raise RuntimeError(f"the job read {read['size']} of {size} bytes")
    cpu = {name: seconds - empty[name] for name, seconds in cpu.items()} | {"job": read["cpu"]}
    return {
        "submit_to_first_read_s": read["first"] - submitted,
        "mib_s": round(size / read["seconds"]) >> 20,
        "cpu_s_per_gib": {name: seconds * _GIB / size for name, seconds in cpu.items()},
    }


def _limit(
    scratch: Path, how: str, size: int, floors: list[dict[str, float]], job: dict[str, Any]
) -> dict[str, object]:
    """What the forced work allows if every core does nothing else, and is never idle. Each cost is its lowest."""
    if os.geteuid():
        return {"forced": "not measured: this needs root"}
    reader = [sys.executable, "-S", "-c", _READER, how]
    turns = [cryptography() | {"fuse_in_kernel": handing_over(scratch, reader, size)} for _ in range(_TURNS)]
    forced = {
        "store": min(job["cpu_s_per_gib"]["store"], *(each["sending_cpu_s_per_gib"] for each in floors)),
        "receive": min(each["receiving_cpu_s_per_gib"] for each in floors),
    }
    forced |= {name: min(each[name] for each in turns) for name in turns[0]}
    cores_for_the_store_speed = sum(forced.values()) * median(each["mib_s"] for each in floors) / 1024
    return {
        "cpu_s_per_gib": forced | {"forced": sum(forced.values()), "keyquorum": sum(job["cpu_s_per_gib"].values())},
        "highest_speed_of_store": min(1.0, len(os.sched_getaffinity(0)) / cores_for_the_store_speed),
        "cores_for_the_store_speed": cores_for_the_store_speed,
    }


def _peak_mib(pid: int) -> int:
    return int(re.findall(r"VmHWM:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) >> 10


def _cpu(*pids: int) -> float:
    fields = [Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in pids]
    return sum(int(each[11]) + int(each[12]) for each in fields) / os.sysconf("SC_CLK_TCK")
