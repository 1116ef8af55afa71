"""Measures how long a job waits for encrypted weights, beside CoreWeave's tensorizer with encryption.

Our times run from ``submit`` until the job has touched each page of its files, less the time of an empty job. The
tensorizer reads a local file in a new process, with one reader for each core. The floor is ``cp`` into memory, which
shows how slow fresh memory is. CPU time is that of the whole machine, so nothing else may run.

The peer needs ``scripts/interop_programs.sh torchrun`` and libsodium. ``KEYQUORUM_BENCH_SHAPES`` chooses among the
shapes below, as in ``2 GiB,10 GiB``. The machine needs memory for two copies, and a disk with room for four.
"""

from __future__ import annotations

import os
import shutil
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import keyquorum
from keyquorum_local.cluster import Cluster
from keyquorum_local.layout import create
from tests.support.outside.programs import CACHE

_SHAPES = {
    "200 MiB": (2, 100 << 20),
    "2 GiB": (8, 256 << 20),
    "10 GiB": (4, 2560 << 20),
    "50,000 files": (50_000, 16 << 10),
}
"""The number of files, and the size of each."""
_CORES = os.process_cpu_count() or 1
_ROUNDS = 3
_SETTLE_SECONDS = 3
_TOUCH = """
import mmap, os, time
pages = 0
for entry in os.scandir("/data/model") if os.path.isdir("/data/model") else ():
    with open(entry.path, "rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as weights:
        pages += len(weights[::4096])
print(time.time(), pages * 4096)
"""
_PEER_WRITES = """
import sys, tensorizer, torch
count, size = map(int, sys.argv[1:])
piece = min(max(size, count * size // 1000), 64 << 20) // 4  # its index has no room for 50,000 tensors
secret = tensorizer.EncryptionParams.random()
open("peer.key", "wb").write(secret.key)
file = tensorizer.TensorSerializer("peer.tensors", encryption=secret)
for number in range(count * size // 4 // piece):
    file.write_tensor(number, str(number), tensorizer.TensorType.STATE_DICT, torch.full((piece,), 1.0 + number))
file.close()
"""
_PEER_READS = """
import sys, time, tensorizer
secret = tensorizer.DecryptionParams.from_key(open("peer.key", "rb").read())
time.sleep(2)
began, cpu = time.time(), time.process_time()
weights = tensorizer.TensorDeserializer("peer.tensors", device="cpu", encryption=secret, num_readers=int(sys.argv[1]))
print(time.time() - began, time.process_time() - cpu)
assert weights["1"][0] == 2
"""

type Timing = tuple[float, float]
"""Seconds, and CPU seconds."""


def measure(scratch: Path) -> dict[str, object]:
    chosen = os.environ.get("KEYQUORUM_BENCH_SHAPES", "")
    layout = create(scratch / "cluster")
    (folder := scratch / "job").mkdir()
    (folder / "main.py").write_text(_TOUCH)
    passphrase = layout.owner_passphrase.read_text()
    found: dict[str, object] = {"cores": _CORES}
    with Cluster(layout), keyquorum.connect(layout.profile, passphrase=passphrase) as client:
        client.key_create("bench")
        for shape, (count, size) in _SHAPES.items():
            if shape in chosen or not chosen:
                found[shape] = _measure_shape(client, scratch, count, size)
    return found


def _measure_shape(client: keyquorum.Client, scratch: Path, count: int, size: int) -> dict[str, object]:
    median = partial(_median, rounds=1 if count * size > 4 << 30 or count > 1000 else _ROUNDS)
    timings = {"peer": _peer(scratch, count, size)}
    (model := scratch / "model").mkdir()
    block = os.urandom(min(size, 4 << 20))
    for number in range(count):
        with (model / str(number)).open("wb") as file:
            file.writelines(block for _ in range(size // len(block)))
    os.sync()
    timings["floor"] = median(lambda: _copy_into_memory(model))
    client.data_push(model, key="bench", name="model", classification="research")
    shutil.rmtree(model)
    os.sync()

    def job(expected: int, *, stream: bool = False) -> Timing:
        time.sleep(_SETTLE_SECONDS)
        began, cpu = time.time(), _cpu_seconds()
        submitted = client.submit(
            scratch / "job",
            key="bench",
            entrypoint="python main.py",
            classification="research",
            regions="eu",
            resources={"cpus": _CORES, "memory_mib": (count * size >> 20) + 1024},
            data={"model": "/data/model"} if expected else {},
            stream=stream,
        )
        with client.result(submitted) as result:
            loaded_at, touched = result.log.split()
        assert int(touched) == expected
        return float(loaded_at) - began, _cpu_seconds() - cpu

    empty, total = _median(lambda: job(0)), count * size
    ours = {"streamed": median(lambda: job(total, stream=True)), "first_job": job(total)}
    ours["cached"] = median(lambda: job(total))
    client.data_remove("model")
    timings |= {name: (seconds - empty[0], cpu - empty[1]) for name, (seconds, cpu) in ours.items()}
    peer = timings["peer"][0]
    return {name: {"s": seconds, "cpu_s": cpu, "ratio": seconds / peer} for name, (seconds, cpu) in timings.items()}


def _peer(scratch: Path, count: int, size: int) -> Timing:
    python = (CACHE / "bin" / "torchrun").resolve().with_name("python")

    def run(program: str, *arguments: int) -> str:
        command = [str(python), "-c", program, *map(str, arguments)]
        return subprocess.run(command, cwd=scratch, check=True, stdout=subprocess.PIPE, text=True).stdout

    def read() -> Timing:
        seconds, cpu = map(float, run(_PEER_READS, _CORES).split())
        return seconds, cpu

    run(_PEER_WRITES, count, size)
    os.sync()
    timing = _median(read)
    (scratch / "peer.tensors").unlink()
    return timing


def _copy_into_memory(model: Path) -> Timing:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as memory:
        time.sleep(_SETTLE_SECONDS)
        began, cpu = time.time(), _cpu_seconds()
        subprocess.run(["/bin/cp", "-r", model, memory], check=True)
        return time.time() - began, _cpu_seconds() - cpu


def _median(timed: Callable[[], Timing], rounds: int = _ROUNDS) -> Timing:
    seconds, cpu = zip(*(timed() for _ in range(rounds)), strict=True)
    return statistics.median(seconds), statistics.median(cpu)


def _cpu_seconds() -> float:
    """The time in which the machine's cores were neither idle nor waiting for a disk."""
    user, nice, system, _, _, interrupts, soft_interrupts = map(int, Path("/proc/stat").read_text().split()[1:8])
    return (user + nice + system + interrupts + soft_interrupts) / os.sysconf("SC_CLK_TCK")
