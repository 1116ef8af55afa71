"""An executor beside Dask's ``distributed``, both on loopback with one worker process that runs one call at a time.

``python -m benchmarks.peers.executor`` is Dask's side. For each line on its input, it prints the time of that task.
"""

from __future__ import annotations

import importlib
import os
import re
import subprocess
import sys
import sysconfig
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np

TURNS = 5
ONE_WAY_MS = 25
ITEMS = (100 << 20) // 8
TARGETS = {"empty_call": 0.1, "map_of_10000": 1, "array_of_100_mib_and_back": 2, "data_frame_of_100_mib_and_back": 2}
Submit = Callable[..., Any]
Map = Callable[[Callable[[int], int], range], list[int]]


def same(value: Any) -> Any:
    return value


def _data_frame(start: int) -> Any:
    """100 MiB in ten columns of numbers and times."""
    rows = np.arange(start, start + ITEMS // 10)
    columns = {f"measure_{number}": rows * 0.5 + number for number in range(8)}
    return importlib.import_module("pandas").DataFrame({"id": rows, "time": rows.astype("datetime64[s]"), **columns})


def _seconds(work: Callable[[], object]) -> float:
    began = time.perf_counter()
    work()
    return time.perf_counter() - began


def run_task(name: str, submit: Submit, map_all: Map) -> float:
    """The seconds of one task."""
    if name == "empty_call":
        return median(_seconds(lambda: submit(same, None).result()) for _ in range(100))
    if name == "map_of_10000":
        return _seconds(lambda: map_all(same, range(10_000)))
    # Each turn has new content, because an unchanged argument would not travel again.
    start = time.monotonic_ns() // 10**6
    value = _data_frame(start) if name.startswith("data_frame") else np.arange(start, start + ITEMS, dtype=np.float64)
    return _seconds(lambda: submit(same, value).result())


def _dask_python() -> Path:
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    programs = Path(os.environ.get("KEYQUORUM_PROGRAMS") or cache / "keyquorum/programs")
    return (programs / "bin/dask").resolve().with_name("python")


def _borrow_pandas() -> str:
    """Import the pandas of Dask's environment, and return the requirement that gives a job the same version."""
    sys.path.append(sysconfig.get_path("purelib", "venv", {"base": str(_dask_python().parents[1])}))
    return f"pandas=={importlib.import_module('pandas').__version__}"


@contextmanager
def _dask() -> Iterator[Callable[[str], float]]:
    with subprocess.Popen([_dask_python(), __file__], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as peer:

        def run(name: str) -> float:
            assert peer.stdout is not None
            print(name, file=peer.stdin, flush=True)
            return float(peer.stdout.readline())

        yield run


def _serve_dask() -> None:
    import warnings

    import distributed  # type: ignore[import-not-found]

    warnings.simplefilter("ignore")
    settings = {"n_workers": 1, "threads_per_worker": 1, "host": "127.0.0.1", "dashboard_address": None}
    with distributed.LocalCluster(**settings, silence_logs=50) as cluster, distributed.Client(cluster) as client:
        for line in sys.stdin:
            seconds = run_task(
                line.strip(),
                lambda *call: client.submit(*call, pure=False),
                lambda function, values: client.gather(client.map(function, values, pure=False)),
            )
            print(seconds, flush=True)


def _resident_mib(process: object = "self") -> float:
    return int(Path(f"/proc/{process}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE") / 2**20


def measure(scratch: Path) -> dict[str, object]:
    import keyquorum
    from benchmarks.support.distance import Distance
    from keyquorum_local.cluster import Cluster
    from keyquorum_local.layout import create
    from keyquorum_runtime.listeners.ports import choose_port

    layout = create(scratch / "cluster")
    options: dict[str, Any] = {"key": "bench", "classification": "research", "regions": "eu", "memory_mib": 2048}
    passphrase = layout.owner_passphrase.read_text()
    found: dict[str, object] = {}
    with Cluster(layout) as cluster:
        with keyquorum.connect(layout.profile, passphrase=passphrase) as client:
            client.key_create("bench")
            with client.executor(packages=_borrow_pandas(), **options) as executor, _dask() as dask:

                def ours(name: str) -> float:
                    return run_task(name, executor.submit, lambda *given: list(executor.map(*given)))

                def memory() -> dict[str, float]:
                    roles = {"client": "self", "coordinator": cluster.coordinator.pid, "worker": cluster.worker.pid}
                    job = executor.submit(_resident_mib).result()
                    return {"job": job} | {role: _resident_mib(pid) for role, pid in roles.items()}

                ours("map_of_10000")
                before = memory()
                for _ in range(10):
                    ours("map_of_10000")
                after = memory()
                found["growth_in_100000_calls_mib"] = {role: round(after[role] - before[role], 1) for role in before}
                for name, target in TARGETS.items():
                    turns = [(ours(name), dask(name)) for _ in range(1 if name == "map_of_10000" else TURNS)]
                    own, peer = (median(each) for each in zip(*turns, strict=True))
                    found[name] = {"ms": own * 1e3, "peer_ms": peer * 1e3, "ratio": own / peer, "target": target}
        profile, port = layout.profile.read_text(), choose_port()
        address = re.findall(r'coordinator = "(.*)"', profile)[0]
        layout.profile.write_text(profile.replace(address, f"127.0.0.1:{port}"))
        with (
            Distance(port, int(address.rpartition(":")[2])) as relay,
            keyquorum.connect(layout.profile, passphrase=passphrase) as client,
            client.executor(**options) as far,
        ):
            relay.set(ONE_WAY_MS)
            call = run_task("empty_call", far.submit, lambda *given: [])
            found["over_distance"] = {"round_trip_ms": 2 * ONE_WAY_MS, "call_ms": call * 1e3}
    return found


if __name__ == "__main__":
    sys.path.pop(0)  # this folder has modules with common names
    _serve_dask()
