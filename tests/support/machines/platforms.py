"""Runs a job under a worker that is as limited as on a real platform. The worker is this file, run as a program."""

from __future__ import annotations

import ctypes
import errno
import json
import os
import shutil
import struct
import subprocess
import sys
import textwrap
import threading
from dataclasses import asdict
from pathlib import Path
from typing import Any

import pytest

from keyquorum_core.job.manifest import Resources
from keyquorum_gpu_worker.jobs.environment.checks import check_installers, check_sandbox
from keyquorum_gpu_worker.sandbox import kernel
from keyquorum_gpu_worker.sandbox.runner import run_job
from keyquorum_gpu_worker.sandbox.scratch import ScratchFolder, choose_base
from keyquorum_gpu_worker.sandbox.specification import Setup, choose_user

_USER = ("bwrap", "--dev-bind", "/", "/", "--unshare-user", "--uid", "65532")
PLATFORMS = {
    "as it is": (),
    "restricted pod": (*_USER, "--disable-userns"),
    "containerd 1.6": (*_USER, "--disable-userns"),  # and the filter of _refuse_memory_calls
    "user namespaces": _USER,
    "masked /proc": (*_USER, "--ro-bind", "/dev/null", "/proc/version"),  # as under Kata
}


def require(platform: str) -> None:
    prefix = PLATFORMS[platform]
    if prefix and (not shutil.which("bwrap") or subprocess.run([*prefix, "true"], check=False).returncode):
        pytest.skip("this needs bubblewrap 0.8 and user namespaces")


def _on(platform: str, request: dict[str, Any]) -> Any:
    require(platform)
    command = [*PLATFORMS[platform], sys.executable, "-I", __file__, json.dumps(request | {"platform": platform})]
    return json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True, timeout=240).stdout)


def run_on(platform: str, code: str, **resources: int) -> dict[str, Any]:
    """The job has the data set /data/set, with the file ``part/rows``."""
    return _on(platform, {"code": textwrap.dedent(code), "resources": resources})


def check_on(platform: str) -> dict[str, dict[str, Any]]:
    return {each["name"]: each for each in _on(platform, {})}


def _refuse_memory_calls() -> None:
    """process_vm_readv and process_vm_writev fail with EPERM, as in the default profile of containerd 1.6.20."""
    read = {"x86_64": 310, "aarch64": 270}[os.uname().machine]
    load, equal, answer = 0x20, 0x15, 0x06
    steps = (load, 0, 0, 0), (equal, 2, 0, read), (equal, 1, 0, read + 1), (answer, 0, 0, 0x7FFF0000)
    code = b"".join(struct.pack("=HBBI", *each) for each in (*steps, (answer, 0, 0, 0x50000 | errno.EPERM)))
    program = ctypes.create_string_buffer(code)
    kernel.no_new_privileges()
    kernel.prctl(22, 2, struct.pack("HP", len(code) // 8, ctypes.addressof(program)))  # PR_SET_SECCOMP, a filter


def _work(request: dict[str, Any]) -> object:
    if request.pop("platform") == "containerd 1.6":
        _refuse_memory_calls()
    base = choose_base(None)
    if not request:
        return [asdict(each) for each in check_installers(base, check_sandbox(base)[1])]
    user = choose_user(base)
    with ScratchFolder(base, user) as folder:
        (folder.work / "job.py").write_text(request["code"])
        data: Path = folder.path / "data-0"
        (data / "part").mkdir(parents=True)
        (data / "part" / "rows").write_text("1,2,3")
        resources, setup = Resources(wall_seconds=200, **request["resources"]), Setup(mounts={"/data/set": data})
        run = run_job(("python", "job.py"), folder, resources, user=user, cancelled=threading.Event(), setup=setup)
    return {"outcome": run.outcome, "log": run.log.decode(), "layers": run.layers}


if __name__ == "__main__":
    print(json.dumps(_work(json.loads(sys.argv[1]))))
