"""Runs a program directly or as a job, and reads what it reports."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path

import pytest

import keyquorum
from tests.support.cluster import KEY, Running, eventually

DEVICE = os.environ.get("KEYQUORUM_GPU_DEVICE") or "cuda"
GPUS = int(DEVICE == "cuda")
PROGRAMS = Path(__file__).with_name("programs")
SECONDS = 600
RESOURCES = {"gpus": 1} if GPUS else {"cpus": os.process_cpu_count(), "memory_mib": 4096, "output_mib": 1024}
"""With a GPU, the default limits must be enough."""
OPTIONS = {"key": KEY, "classification": "research", "regions": "eu"}
needs_gpu = pytest.mark.skipif(not GPUS, reason="this has no equivalent on a CPU")


def choose_python() -> str:
    """The interpreter that has the frameworks."""
    if DEVICE not in ("cuda", "cpu"):
        pytest.exit(f"KEYQUORUM_GPU_DEVICE must be cuda or cpu, not {DEVICE}", 2)
    if not (name := os.environ.get("KEYQUORUM_GPU_PYTHON")):
        return sys.executable
    python = os.path.abspath(shutil.which(name) or name)
    if not os.access(python, os.X_OK) or not python.startswith(("/usr/", "/bin/", "/opt/", f"{sys.prefix}/")):
        pytest.exit(f"KEYQUORUM_GPU_PYTHON must be a program under /usr or /opt, where jobs can read it: {python}", 2)
    return python


def reported(output: str | bytes) -> dict:
    """The values that a program has passed to ``report``."""
    text = output if isinstance(output, str) else output.decode(errors="replace")
    lines = [line.removeprefix("REPORT ") for line in text.splitlines() if line.startswith("REPORT ")]
    assert lines, f"the program has reported nothing:\n{text[-3000:]}"
    return json.loads(lines[-1])


@dataclass(frozen=True)
class Harness:
    running: Running
    client: keyquorum.Client
    python: str
    folders: pytest.TempPathFactory

    def worker(self):
        eventually(lambda: any(worker.gpus is not None for worker in self.client.workers()), "the worker is ready", 120)
        return self.client.workers()[0]

    def has(self, package: str) -> bool:
        program = f"import importlib.util; raise SystemExit(not importlib.util.find_spec({package!r}))"
        return subprocess.run([self.python, "-c", program], check=False).returncode == 0

    def require(self, package: str) -> None:
        """A run on a GPU must not pass without one of its frameworks."""
        if not self.has(package):
            (pytest.fail if GPUS else pytest.skip)(f"{self.python} has no {package}")

    def copy(self, source: Path = PROGRAMS) -> Path:
        folder = self.folders.mktemp("job")
        shutil.copytree(source, folder, dirs_exist_ok=True, ignore=shutil.ignore_patterns("__pycache__"))
        return folder

    def command(self, program: str, *arguments: object) -> list[str]:
        return [self.python, f"{program}.py", DEVICE, *map(str, arguments)]

    def directly(self, command: list[str], folder: Path | None = None) -> str:
        """The output of a command that runs outside the sandbox, with empty caches as a job has."""
        scratch = str(self.folders.mktemp("tmp"))
        caches = dict.fromkeys(("TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR", "CUPY_CACHE_DIR"), scratch)
        done = subprocess.run(
            command,
            cwd=folder or self.copy(),
            env=os.environ | caches,
            capture_output=True,
            text=True,
            timeout=SECONDS,
            check=False,
        )
        assert done.returncode == 0, f"the program fails even outside the sandbox:\n{done.stderr[-3000:]}"
        return done.stdout

    def submit(self, command: list[str], folder: Path | None = None, resources=RESOURCES, **options):
        limits = keyquorum.Resources(wall_seconds=SECONDS, **resources)
        return self.client.submit(folder or self.copy(), entrypoint=command, resources=limits, **OPTIONS, **options)

    def result(self, job) -> keyquorum.Result:
        try:
            return self.client.result(job, timeout=SECONDS + 60)
        except keyquorum.JobFailedError as error:
            error.add_note(error.result.log[-3000:].decode(errors="replace"))
            raise

    def as_job(self, command: list[str], **options) -> dict:
        """What the program reports, and under ``began`` the time of its submission."""
        began = time.time()
        with self.result(self.submit(command, **options)) as result:
            return {"began": began, **reported(result.log)}
