"""An image, a service and an executor use the GPU as a plain job does."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.gpu.harness import DEVICE, GPUS, OPTIONS, PROGRAMS, RESOURCES, SECONDS, needs_gpu, reported
from tests.support.cluster import KEY
from tests.support.software import docker_archive, tar


def test_an_image_gets_the_driver(harness, tmp_path):
    features = harness.worker().features
    if missing := {"image", *(["cdi"] if GPUS else [])} - set(features):
        pytest.skip(f"this worker does not support {' and '.join(sorted(missing))}")
    program, folder = tmp_path / "kernel", harness.folders.mktemp("image")
    subprocess.run(["/usr/bin/gcc", "-o", program, PROGRAMS / "kernel.c", "-ldl"], check=True)
    libraries = re.findall(r"(/\S+) \(", subprocess.check_output(["/usr/bin/ldd", program], text=True))
    libc = Path(next(path for path in libraries if "/libc.so" in path))
    libraries += [str(libc.with_name(f"lib{name}")) for name in ("m.so.6", "dl.so.2", "pthread.so.0", "rt.so.1")]
    layer = tar({"kernel": program.read_bytes(), **{path[1:]: Path(path).read_bytes() for path in libraries}})
    (tmp_path / "image.tar").write_bytes(docker_archive([layer]))
    (folder / "README").write_text("The image has the program.")
    job = harness.as_job(["/kernel", DEVICE], folder=folder, image=tmp_path / "image.tar")
    assert job["values"] == reported(harness.directly([str(program), DEVICE]))["values"] == [42]


def test_a_service_uses_the_gpu(harness):
    harness.require("torch")
    folder, command = harness.copy(), harness.command("torch_profiler")
    (folder / "service.toml").write_text(
        f'name = "gpu"\nentrypoint = {json.dumps(command)}\nclassification = "research"\nregions = ["eu"]\n'
        f'gpus = {GPUS}\n[[machines]]\nsev-snp.image = "development platform"\n'
    )
    harness.client.service_create(folder, key=KEY, until="1h")
    agent = [os.path.join(os.path.dirname(sys.executable), "keyquorum-worker"), "agent", "exec"]
    agent += ["--dir", str(harness.running.layout.worker), "--service", "alice/gpu"]
    done = subprocess.run(agent, capture_output=True, text=True, timeout=SECONDS, check=False)
    assert done.returncode == 0, done.stderr[-3000:]
    assert reported(b"".join(harness.client.service_logs("gpu"))) == reported(harness.directly(command))


def driver_call():
    """A function that an executor can send by value. It loads ``kernel.c`` into the job's process, and calls it."""

    def call(library, function, *arguments):
        import ctypes
        import tempfile

        with tempfile.NamedTemporaryFile(suffix=".so") as file:
            file.write(library)
            file.flush()
            value = getattr(ctypes.CDLL(file.name), function)(*arguments)
        if value < 0:
            raise RuntimeError(f"CUDA error {-value}")
        return value

    return call


@pytest.fixture
def library(tmp_path):
    subprocess.run(["/usr/bin/gcc", "-shared", "-fPIC", "-o", tmp_path / "k.so", PROGRAMS / "kernel.c"], check=True)
    return (tmp_path / "k.so").read_bytes()


def test_an_executor_runs_kernels_in_one_job(harness, library):
    with harness.client.executor(**OPTIONS, **RESOURCES) as executor:
        calls = [executor.submit(driver_call(), library, "twice", GPUS, number) for number in range(1, 4)]
        assert [call.result(SECONDS) for call in calls] == [2, 4, 6]
    assert len(executor.jobs) == 1


@needs_gpu
def test_an_executor_replaces_its_job_after_a_fatal_cuda_error(harness, library):
    with harness.client.executor(**OPTIONS, **RESOURCES) as executor:
        fatal = executor.submit(driver_call(), library, "twice", GPUS, 0)
        later = executor.submit(driver_call(), library, "twice", GPUS, 21)
        assert re.fullmatch(r"CUDA error 7\d\d", str(fatal.exception(SECONDS)))
        assert later.result(SECONDS) == 42
    assert len(executor.jobs) == 2
