"""Measures what keyquorum adds to a job: plain, with cached packages, in a cached image, and with 50,000 files.

``start_s`` is the time from the return of ``submit`` to the job's first instruction; it includes the release.
``added_s`` is the time from ``submit`` to the result, without the job's own run. ``slowdown`` compares a computation in
the jail with its floor: the same computation outside. ``array`` compares the time to submit an array with that for as
many single jobs.

The peer for the 50,000 files is ``tar`` with age, which encrypts the folder to a file and unpacks that file where the
worker keeps its jobs' folders. It runs in turns with the job, and ``ratio`` is ``added_s`` divided by ``peer_s``.
"""

from __future__ import annotations

import re
import shutil
import statistics
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Any

import keyquorum
from keyquorum_gpu_worker.sandbox.scratch import choose_base
from keyquorum_local.cluster import Cluster
from keyquorum_local.layout import REGION, create
from tests.support.outside.programs import PATH, environment
from tests.support.software import docker_archive, tar, wheel, write

ROUNDS = 3
FILES = 50_000
FILES_ROUNDS = 5
FILES_TARGET = 2
LOOPS = 400_000
ARRAY = 10
OPTIONS: dict[str, Any] = {"key": "bench", "classification": "research", "regions": [REGION]}
SCRIPT = "echo $EPOCHREALTIME; for ((i = 0; i < $0; i++)); do :; done; echo $EPOCHREALTIME"
COMMAND = ["/bin/bash", "-c", SCRIPT, str(LOOPS)]
PEER_KEYS = "age-keygen -pq -o age.key && age-keygen -y -o age.pub age.key"
PEER = 'tar -c -C "$1" . | age -R age.pub -o files.age && age -d -i age.key files.age | tar -x -C "$2"'


def _times(output: bytes) -> tuple[float, float]:
    """When the script began, and how long it ran."""
    began, ended = map(float, output.split())
    return began, ended - began


def _round(client: keyquorum.Client, folder: Path) -> dict[str, float]:
    _, floor = _times(subprocess.check_output(COMMAND, env={}))
    before = time.time()
    job = client.submit(folder, entrypoint=COMMAND, **OPTIONS)
    submitted = time.time()
    with client.result(job.id) as result:
        began, ran = _times(result.log)
    took = time.time() - before
    return {"start_s": began - submitted, "added_s": took - ran, "slowdown": ran / floor}


def _summary(rounds: list[dict[str, float]], first: dict[str, float]) -> dict[str, float]:
    medians = {key: statistics.median(figures[key] for figures in rounds) for key in first}
    return {"first_start_s": first["start_s"], **medians}


def _shell(home: Path, script: str, *arguments: Path | str) -> None:
    command = ["/bin/bash", "-o", "pipefail", "-c", script, "peer", *arguments]
    subprocess.run(command, cwd=home, env=environment(home), check=True, capture_output=True)


def _peer_seconds(home: Path, folder: Path) -> float:
    """How long tar and age take to move the folder. The removal of their copy is not counted."""
    (home / "files.age").unlink(missing_ok=True)
    with tempfile.TemporaryDirectory(dir=choose_base(None)) as unpacked:
        began = time.monotonic()
        _shell(home, PEER, folder, unpacked)
        return time.monotonic() - began


def _many_files(client: keyquorum.Client, folder: Path, home: Path) -> dict[str, object]:
    if not shutil.which("age", path=PATH):
        only = _round(client, folder)
        return {**_summary([only], only), "peer_skipped": "needs age: scripts/interop_programs.sh age"}
    _shell(home, PEER_KEYS)
    rounds = [_round(client, folder) | {"peer_s": _peer_seconds(home, folder)} for _ in range(FILES_ROUNDS)]
    summary = _summary(rounds, rounds[0])
    return {**summary, "ratio": summary["added_s"] / summary["peer_s"], "target": FILES_TARGET}


def _array(client: keyquorum.Client, folder: Path) -> dict[str, float]:
    began = time.monotonic()
    client.submit_array(folder, range(ARRAY), entrypoint="true", **OPTIONS)
    between = time.monotonic()
    for _ in range(ARRAY):
        client.submit(folder, entrypoint="true", **OPTIONS)
    return {"jobs": ARRAY, "submit_s": between - began, "ratio": (between - began) / (time.monotonic() - between)}


def measure(scratch: Path) -> dict[str, object]:
    settings = 'env.LANG = "C"\n'
    folders = {
        name: write(scratch / name, {"job.toml": settings, "input": ""})
        for name in ("plain", "packages", "image", "files")
    }
    ballast = {f"ballast/{number}": bytes(50_000) for number in range(1000)}
    wheel(folders["packages"] / "wheels", "ballast", ballast)
    write(folders["packages"], {"job.toml": settings + 'packages = "wheels"'})
    libraries = re.findall(r"(/\S+) \(", subprocess.check_output(["/usr/bin/ldd", COMMAND[0]], text=True))
    layer = tar({path[1:]: Path(path).read_bytes() for path in (COMMAND[0], *libraries)} | ballast)
    write(folders["image"], {"image.tar": docker_archive([layer]), "job.toml": settings + 'image = "image.tar"'})
    write(folders["files"], {f"{number % 100}/{number}": bytes(100) for number in range(FILES)})
    layout = create(scratch / "cluster")
    out: dict[str, object] = {"software_mb": 50, "target": "start_s under 1.5"}
    with (
        Cluster(layout) as cluster,
        keyquorum.connect(layout.profile, passphrase=layout.owner_passphrase.read_text()) as client,
    ):
        client.key_create("bench")
        for name in ("plain", "packages", "image"):
            first = _round(client, folders[name])
            out[name] = _summary([_round(client, folders[name]) for _ in range(ROUNDS)], first)
        out["files"] = _many_files(client, folders["files"], scratch)
        cluster.worker.stop()
        out["array"] = _array(client, folders["packages"])
    return out
