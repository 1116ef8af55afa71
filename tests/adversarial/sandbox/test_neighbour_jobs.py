"""Tests the isolation of two jobs that run at the same time on one machine."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from keyquorum_core.job.manifest import Resources
from keyquorum_gpu_worker.sandbox import namespaces
from keyquorum_gpu_worker.sandbox.runner import run_job
from keyquorum_gpu_worker.sandbox.scratch import ScratchFolder
from keyquorum_gpu_worker.sandbox.specification import choose_user
from tests.support.cluster import eventually

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not namespaces.allowed(), reason="this machine allows no namespaces"),
]

REACH = """
import os, pathlib, socket, time
def reached(addresses):
    families = [socket.AF_UNIX if isinstance(each, str) else socket.AF_INET for each in addresses]
    return sum(socket.socket(family).connect_ex(each) == 0 for family, each in zip(families, addresses))
"""
LISTEN = """
names = ["\\0keyquorum-neighbour", "/tmp/keyquorum-neighbour", "/dev/shm/keyquorum-neighbour"]
servers = [socket.create_server(each, family=socket.AF_UNIX) for each in names]
servers.append(socket.create_server(("127.0.0.1", 0)))
names.append(servers[-1].getsockname())
assert reached(names) == 4
pathlib.Path("list").write_text(repr(names))
os.rename("list", "listening")
time.sleep(100)
"""


def test_a_job_reaches_no_socket_and_no_folder_of_its_neighbour(tmp_path):
    """They even have the same user here."""
    user, stop = choose_user(tmp_path), threading.Event()

    def run(folder, code):
        return run_job(("python", "-c", REACH + code), folder, Resources(), user=user, cancelled=stop)

    with ScratchFolder(tmp_path, user) as first, ScratchFolder(tmp_path, user) as second, ThreadPoolExecutor() as pool:
        listener = pool.submit(run, first, LISTEN)
        try:
            eventually((first.work / "listening").exists, "the first job listens")
            addresses = (first.work / "listening").read_text()
            seen = run(second, f"print(reached({addresses}), os.path.exists('{first.checkpoint}'))")
            assert (seen.log, listener.done()) == (b"0 False\n", False)
        finally:
            stop.set()
