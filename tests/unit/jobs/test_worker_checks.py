"""A worker offers only what it has proved, and gets no job that is too large for it."""

from __future__ import annotations

import errno
import json
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from keyquorum_coordinator.api.worker_messages import machine_from
from keyquorum_coordinator.jobs.dispatching.matching import JobRequirements, Lack, Wait, why_not
from keyquorum_core.errors import UnavailableError
from keyquorum_gpu_worker.config import load_config
from keyquorum_gpu_worker.jobs.environment import provider
from keyquorum_gpu_worker.jobs.environment.checks import ProbeOutcome, check_gpu
from keyquorum_gpu_worker.jobs.plaintext import FileWriter
from keyquorum_gpu_worker.machine.gpus import Gpu
from keyquorum_gpu_worker.sandbox import namespaces
from keyquorum_gpu_worker.sandbox.scratch import choose_base
from keyquorum_gpu_worker.worker import Worker
from keyquorum_local.layout import create, program
from keyquorum_protos.v1 import coordinator_pb2 as pb

NEEDS = JobRequirements(0, 4, 2048, frozenset(), ("eu",), frozenset(), frozenset())


def lack(needs: JobRequirements, provides: dict[str, str]) -> Lack | None:
    machine = machine_from(pb.ClaimRequest(machine=pb.Machine(provides=provides)))
    assert machine is not None
    return why_not(needs, machine)


def test_a_job_does_not_go_to_a_smaller_worker() -> None:
    assert lack(NEEDS, {"cpus": "4", "memory_mib": "2048"}) is None
    assert lack(NEEDS, {"cpus": "3"}) == Lack(Wait.RESOURCES, "it has 3 CPUs, and the job needs 4")
    assert lack(NEEDS, {"memory_mib": "2047"}) == Lack(
        Wait.RESOURCES, "it has 2047 MiB of memory, and the job needs 2048"
    )


@pytest.mark.parametrize("provides", [{}, {"cpus": "many", "memory_mib": "²"}])
def test_a_worker_that_states_no_size_is_not_excluded(provides: dict[str, str]) -> None:
    assert lack(NEEDS, provides) is None


def test_the_owner_reads_the_cause_and_the_setting() -> None:
    failed = ProbeOutcome("image", False, "no namespaces", "Set `worker.namespaces`")
    assert lack(replace(NEEDS, features=frozenset({"image"})), {"check image": str(failed)}) == Lack(
        Wait.FEATURE, "it does not support image (no namespaces. Set `worker.namespaces`)"
    )


def test_only_passed_checks_become_features(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    checks = [
        ProbeOutcome("data", True),
        ProbeOutcome("packages", False, "noexec", "scratch"),
        ProbeOutcome("sockets", True),
    ]
    monkeypatch.setattr(provider, "check_sandbox", lambda scratch: ({}, checks))
    for mounts, expected in ((False, {"data"}), (True, {"data", "stream"})):
        monkeypatch.setattr(provider.fuse, "works", lambda target, mounts=mounts: mounts)
        assert provider.Provider(tmp_path, "worker", cdi=()).features - provider.ALWAYS == expected


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return create(tmp_path_factory.mktemp("local") / "cluster").worker


@pytest.mark.slow
def test_a_worker_that_cannot_install_a_wheel_at_its_start_offers_no_packages(
    monkeypatch: pytest.MonkeyPatch, folder: Path
) -> None:
    monkeypatch.setattr("keyquorum_gpu_worker.jobs.environment.checks._wheel", lambda: b"pip refuses this")
    worker = Worker(load_config(folder))
    worker.prepare()
    assert "could not be installed" in worker._machine.provides["check packages"]
    assert {"packages", "data"} & set(worker._machine.features) == {"data"}


@pytest.mark.slow
def test_the_check_command_names_what_failed_and_exits_with_1(folder: Path, tmp_path: Path) -> None:
    def check(directory: Path, *more: str) -> tuple[int, str]:
        command = [*program("keyquorum-worker"), "check", f"--dir={directory}", *more]
        done = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
        return done.returncode, done.stdout

    status, said = check(folder, "--json")
    checks = {each["name"]: each for each in json.loads(said)["checks"]}
    failed = {name for name, each in checks.items() if not each["ok"]}
    assert status == bool(failed)
    assert failed - {"limits"} == (set() if namespaces.allowed() else {"image"})
    assert checks["packages"]["detail"] == "installed and used"
    assert checks["evidence"]["detail"].endswith(" s")

    broken = shutil.copytree(folder, tmp_path / "worker")
    shutil.rmtree(broken / "platform")
    status, said = check(broken)
    assert status == 1
    assert re.search(r"(?m)^ *sockets  ok$", said)
    assert re.search(r"(?m)^ *evidence  FAILED: .+", said)


@pytest.mark.parametrize(("number", "full"), [(errno.ENOSPC, True), (errno.EDQUOT, True), (errno.EIO, False)])
def test_only_a_full_scratch_folder_is_called_full(tmp_path: Path, number: int, full: bool) -> None:
    def pieces() -> Iterator[bytes]:
        yield b"."
        raise OSError(number, os.strerror(number), "a secret name")

    with pytest.raises(UnavailableError) as caught:
        FileWriter(tmp_path, None).write("file", pieces())
    assert ("not enough space" in caught.value.message, caught.value.actual) == (full, os.strerror(number))
    assert "a secret name" not in str(caught.value)


def test_a_gpu_that_runs_no_kernel_fails_with_the_drivers_cause() -> None:
    check = check_gpu(choose_base(None), Gpu(250, "GPU-that-does-not-exist"))
    assert not check.ok
    assert "libcuda.so.1" in check.detail or "cuInit" in check.detail
    assert "driver" in check.setting
