"""Measures the overhead of keyquorum for a job that runs for a minute.

The job is the example h2_vqe, set to compute for ``SECONDS``. ``plain`` runs it with the Python interpreter alone.
``keyquorum`` is the time from the call of ``submit`` until the owner has the decrypted result. They run one after the
other.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path
from statistics import median

import keyquorum
from keyquorum_local.cluster import Cluster, Process
from keyquorum_local.demo import example
from keyquorum_local.layout import REGION, create

SECONDS = 60
TARGET = 0.02


def measure(scratch: Path) -> dict[str, object]:
    folder = scratch / "job"
    shutil.copytree(example(), folder)
    parameters = json.loads((folder / "params.json").read_text())
    (folder / "params.json").write_text(json.dumps({**parameters, "seconds": SECONDS}))
    output = scratch / "plain"
    output.mkdir()
    layout = create(scratch / "cluster")
    with (
        Cluster(layout),
        keyquorum.connect(layout.profile, passphrase=layout.owner_passphrase.read_text()) as client,
    ):
        client.key_create("bench")
        started = time.perf_counter()
        subprocess.run(
            [sys.executable, "main.py"],
            cwd=folder,
            env={**os.environ, "KEYQUORUM_OUTPUT": str(output)},
            stdout=subprocess.DEVNULL,
            check=True,
        )
        plain = time.perf_counter() - started
        started = time.perf_counter()
        submitted = client.submit(folder, key="bench", regions=[REGION])
        client.result(submitted.id).files["result.json"]
        through = time.perf_counter() - started
    return {
        "plain_s": round(plain, 2),
        "keyquorum_s": round(through, 2),
        "overhead": {"measured": round(through / plain - 1, 4), "target": f"under {TARGET}"},
    }


def _cpu(process: Process) -> float:
    """The processor time of a process and of its children that have ended."""
    fields = Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split()
    return sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")


def measure_empty(scratch: Path, *, turns: int = 20) -> dict[str, object]:
    """The time of an empty job from ``submit`` to its verified result, and each role's processor time for it."""
    folder, layout = scratch / "job", create(scratch / "cluster")
    folder.mkdir()
    (folder / "job.toml").write_text('entrypoint = ["python", "main.py"]\nclassification = "research"\n')
    (folder / "main.py").write_text("pass\n")
    with (
        Cluster(layout) as cluster,
        keyquorum.connect(layout.profile, passphrase=layout.owner_passphrase.read_text()) as client,
    ):

        def run() -> float:
            started = time.perf_counter()
            client.result(client.submit(folder, key="bench", regions=[REGION])).close()
            return time.perf_counter() - started

        def used() -> dict[str, float]:
            return {
                "client": time.process_time(),
                "coordinator": _cpu(cluster.coordinator),
                "custodians": sum(map(_cpu, cluster.custodians.values())),
                "worker_and_job": _cpu(cluster.worker),
            }

        client.key_create("bench")
        run()
        before = used()
        took = median(run() for _ in range(turns))
        spent = {role: round((seconds - before[role]) / turns * 1e3) for role, seconds in used().items()}
    return {"job_ms": round(took * 1e3), "cpu_ms": spent, "all_cpu_ms": sum(spent.values())}
