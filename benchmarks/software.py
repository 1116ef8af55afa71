"""Measures what a job with a large wheel uploads: at first, after a small wheel has changed, and with a public index.

The large wheel stands for PyTorch, and ``KEYQUORUM_BENCH_MIB`` sets its size. The index is on loopback. No worker takes
these jobs, so the times are those of ``submit``, with pip's download from that index.
``bytes`` counts what this process has sent to the coordinator, and
the blocks that it has written to the store.
"""

from __future__ import annotations

import os
import time
import zipfile
from pathlib import Path

import keyquorum
from benchmarks.outputs import bytes_on_open_connections
from keyquorum_local.cluster import Cluster
from keyquorum_local.layout import REGION, create
from tests.support.fakes.public_sources import public_sources
from tests.support.software import wheel, write

MIB = int(os.environ.get("KEYQUORUM_BENCH_MIB", "3072"))
_SETTINGS = f'entrypoint = "true"\nclassification = "research"\nregions = ["{REGION}"]\nevidence = ["tdx"]\n'


def _large_wheel(folder: Path) -> Path:
    path = wheel(folder, "large", {})
    with zipfile.ZipFile(path, "a") as archive, archive.open("large.bin", "w", force_zip64=True) as member:
        for _ in range(MIB):
            member.write(os.urandom(1 << 20))
    return path


def measure(scratch: Path) -> dict[str, object]:
    folder = write(scratch / "job", {"job.toml": _SETTINGS, "main.py": ""})
    large, layout = _large_wheel(folder / "wheels"), create(scratch / "cluster")
    passphrase = layout.owner_passphrase.read_text()
    with Cluster(layout), keyquorum.connect(layout.profile, passphrase=passphrase) as client, public_sources() as index:
        client.key_create("bench")

        def stored() -> int:
            return sum(path.stat().st_size for path in layout.coordinator.glob("artifacts/software/*/blocks/*"))

        def submit() -> dict[str, float]:
            small = wheel(folder / "wheels", "small", {"small.bin": os.urandom(100_000)})
            before, began = bytes_on_open_connections() + stored(), time.monotonic()
            job = client.submit(folder, key="bench")
            seconds, sent = time.monotonic() - began, bytes_on_open_connections() + stored() - before
            client.cancel(job)
            return {"bytes": sent, "submit_s": seconds, "small_wheel_bytes": small.stat().st_size}

        index.add_wheel(large)
        small = wheel(folder / "wheels", "small", {})
        write(folder, {"requirements.txt": f"--index-url {index.index}\nlarge\n./wheels/{small.name}\n"})
        write(folder, {"job.toml": f'{_SETTINGS}packages = "requirements.txt"\npublic_sources = ["{index.index}"]'})
        public = submit()
        write(folder, {"job.toml": _SETTINGS})
        return {"mib": MIB, "public": public, "first": submit(), "one_changed": submit()}
