"""Measures a job's output that stays abroad as a data set, beside the same files as a result that comes home.

Times run from the end of the job's program until the data set is named, or the result is decrypted at home.
``KEYQUORUM_BENCH_MIB`` sets the size. The machine needs memory for two copies, and a disk with room for three.
"""

from __future__ import annotations

import os
import socket
import stat
import statistics
import struct
import time
from contextlib import suppress
from pathlib import Path

import keyquorum
from keyquorum_local.cluster import Cluster
from keyquorum_local.layout import create

MIB = int(os.environ.get("KEYQUORUM_BENCH_MIB", "2048"))
_ROUNDS = 3
_WRITE = f"""
import os, time
os.mkdir("model")
block = os.urandom(1 << 20)
for shard in range(8):
    with open(f"model/{{shard}}", "wb") as file:
        for _ in range({MIB} // 8):
            file.write(block)
print(time.time())
"""


def measure(scratch: Path) -> dict[str, object]:
    layout = create(scratch / "cluster")
    (folder := scratch / "job").mkdir()
    (folder / "main.py").write_text(_WRITE)
    passphrase = layout.owner_passphrase.read_text()
    with Cluster(layout), keyquorum.connect(layout.profile, passphrase=passphrase) as client:
        client.key_create("bench")

        def run(outputs: dict[str, str]) -> tuple[float, float, int]:
            """The seconds until the worker has delivered, those until the owner is done, and the bytes at home."""
            before, downloaded = bytes_on_open_connections(), [0]
            job = client.submit(
                folder,
                key="bench",
                entrypoint="python main.py",
                classification="research",
                regions="eu",
                resources={"cpus": 2, "memory_mib": MIB + 1024, "output_mib": MIB + 64},
                outputs=outputs,
            )
            list(client.watch(job))
            delivered = time.time()

            def note(report: keyquorum.Progress) -> None:
                if report.stage is keyquorum.Stage.DOWNLOAD:
                    downloaded.append(report.total)

            with client.result(job, progress=note) as result:
                ended, done = float(result.log), time.time()
            at_home = bytes_on_open_connections() - before + max(downloaded)
            client.delete(job)
            for name in outputs:
                client.data_remove(name)
            return delivered - ended, done - ended, at_home

        rounds = [(*run({"model": "model"}), *run({})) for _ in range(_ROUNDS)]
    sealed, named, output_bytes, stored, fetched, result_bytes = map(statistics.median, zip(*rounds, strict=True))
    return {
        "mib": MIB,
        "output": {"on_the_worker_s": sealed, "total_s": named, "bytes_at_home": output_bytes},
        "result": {"on_the_worker_s": stored, "total_s": fetched, "bytes_at_home": result_bytes},
        "ratio_on_the_worker": sealed / stored,
        "ratio": named / fetched,
    }


def bytes_on_open_connections() -> int:
    """What this process has sent and received on the TCP connections that it has now, as Linux counts it."""
    total = 0
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError):
            if stat.S_ISSOCK(os.fstat(int(name)).st_mode):
                with socket.socket(fileno=os.dup(int(name))) as connection:
                    counters = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 136)
                total += sum(struct.unpack_from("2Q", counters, 120))
    return total
