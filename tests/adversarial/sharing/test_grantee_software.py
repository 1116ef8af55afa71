"""The grantee tries to get data out past its job: through the installer, the cache of software, or a weak jail."""

import os
import subprocess
import sys
import textwrap
from concurrent.futures import ThreadPoolExecutor

import pytest

from keyquorum_gpu_worker.data.data_sets import JobData
from keyquorum_gpu_worker.jobs.environment import provider
from keyquorum_gpu_worker.sandbox.served_sockets import Loopback
from tests.support.jobs.bench import bench, folder
from tests.support.machines.platforms import run_on
from tests.support.software import wheel, write

__all__ = ["bench", "folder"]
pytestmark = pytest.mark.slow


@pytest.fixture
def grant(monkeypatch):
    """Call it to put the following jobs under a grant with output limits. The list has the worker's steps."""
    steps, install = [], provider.install

    async def parts(self, documents):
        steps.append("ask")
        self.granted, self.limits = True, {"mean": 16}

    async def decrypt(self, *arguments):
        steps.append("decrypt")

    def begin():
        monkeypatch.setattr(JobData, "parts", parts)
        monkeypatch.setattr(JobData, "decrypt", decrypt)
        monkeypatch.setattr(provider, "install", lambda *arguments: (steps.append("install"), install(*arguments)))
        return steps

    return begin


async def test_software_is_installed_anew_before_the_data_exists_and_is_never_kept(bench, folder, grant):
    """The installer's log is not withheld. Without namespaces, a job can set the modes and times of its software."""
    wheel(write(folder, {"main.py": "import solver"}) / "wheels", "solver", {"solver.py": ""})
    await bench.run(folder)
    kept = list(bench.scratch.iterdir())
    steps = grant()
    assert (await bench.run(folder)).end.outcome == "completed"
    assert steps == ["ask", "install", "decrypt"]
    assert list(bench.scratch.iterdir()) == kept != []


@pytest.mark.parametrize(
    ("landlock", "own_root", "outcome"), [(0, False, "refused"), (1, False, "completed"), (0, True, "completed")]
)
async def test_limited_outputs_need_a_jail_that_keeps_the_job_out_of_the_machines_tmp(
    bench, folder, grant, monkeypatch, landlock, own_root, outcome
):
    monkeypatch.setattr(provider.Provider, "layers", {"landlock": landlock, "own_root": own_root, "other_user": True})
    steps = grant()
    end = (await bench.run(write(folder, {"main.py": ""}))).end
    assert (end.outcome, "decrypt" in steps) == (outcome, outcome == "completed")


def test_jobs_side_by_side_can_pass_data_as_the_threat_model_says():
    """A known limit. If this fails because the jail has closed the channel, correct the threat model."""
    start = f"""
        import fcntl, struct, time
        null, base = open("/dev/null", "r+"), {os.getpid() << 32}
        def lock(number):
            fcntl.lockf(null, fcntl.LOCK_EX, 1, base + number)
        def others():
            asked = struct.pack("hhqqi4x", fcntl.F_WRLCK, 0, base, 1 << 32, 0)
            kind, _, start, _, _ = struct.unpack("hhqqi4x", fcntl.fcntl(null, fcntl.F_GETLK, asked))
            return None if kind == fcntl.F_UNLCK else start - base
        def until(there):
            while (others() is not None) != there:
                time.sleep(0.05)
    """
    sender = start + "    lock(4711); until(True)"
    receiver = start + "    until(True); print(others()); lock(0); until(False)"
    with ThreadPoolExecutor() as pool:
        logs = [run["log"] for run in pool.map(lambda code: run_on("as it is", code), (sender, receiver))]
    assert logs == ["", "4711\n"]


async def test_the_name_of_a_process_cannot_end_the_worker(bench, folder, grant):
    """The kernel does not escape a carriage return, so the name could pass for a line of the process's status."""
    code = r"""
        import time, ctypes
        for name in (b"\rRssAnon: data", b"\rRssShmem:"):
            assert ctypes.CDLL(None).prctl(15, name, 0, 0, 0) == 0  # PR_SET_NAME
            time.sleep(0.5)
    """
    grant()
    assert (await bench.run(write(folder, {"main.py": code}))).end.outcome == "completed"


def test_a_later_job_can_find_data_in_the_kernel_as_the_threat_model_says():
    """A known limit. Closed connections are the example that does not depend on the machine's file systems."""
    if not Loopback().works():
        pytest.skip("this kernel has no TCP_MD5SIG")
    sender = """
        import socket
        with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
            server.accept()[0].close()
            client.recv(1)
            print(f":{server.getsockname()[1]:04X} ", end="")
    """
    sent = run_on("restricted pod", sender)
    assert sent["outcome"] == "completed"
    assert sent["log"] in run_on("restricted pod", "print(open('/proc/net/tcp').read())")["log"]


def test_a_job_cannot_store_data_in_the_attributes_of_other_files(tmp_path):
    """Landlock controls neither extended attributes nor these requests, and a disk outlasts a restart."""
    code = """
        import fcntl, os, sys
        from keyquorum_gpu_worker.sandbox import kernel, seccomp
        file = os.open(sys.argv[1], os.O_RDONLY)
        kernel.prctl(38, 1)  # PR_SET_NO_NEW_PRIVS
        seccomp.install(gpu=False, metadata=True, attributes=False, sockets=False)
        changes = [lambda: os.setxattr(sys.argv[1], "user.note", b"data")]
        changes += [lambda each=each: fcntl.ioctl(file, each, bytes(28)) for each in (0x40087602, 0x401C5820)]
        for change in changes:
            try:
                change()
            except OSError as error:
                print(error.errno)
        print(os.get_blocking(file), fcntl.ioctl(1, 0x5451))  # FIONCLEX: other requests still work
    """
    (tmp_path / "file").touch()
    command = [sys.executable, "-c", textwrap.dedent(code), tmp_path / "file"]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["1", "1", "1", "True", "0"]
