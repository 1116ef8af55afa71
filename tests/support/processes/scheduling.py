"""Small jobs and further workers for the local cluster."""

import shutil
import time
from contextlib import contextmanager
from dataclasses import replace

from keyquorum_coordinator.cli.init import issue_certificate
from keyquorum_local.layout import REGION, WORKER
from tests.support.cluster import KEY

_HEAD = "import os, sys, time\nfrom pathlib import Path\nOUT = Path(os.environ['KEYQUORUM_OUTPUT'])\n"
SUM_OF_RANKS = """
import socket
rank, hosts = int(os.environ["KEYQUORUM_RANK"]), int(os.environ["KEYQUORUM_NODES"])
state = Path(os.environ["KEYQUORUM_CHECKPOINT"], "state")
continued = state.exists()
if rank == 0:
    server = socket.create_server(("", 7000))
    links = [server.accept()[0] for _ in range(1, hosts)]
    said = [link.recv(2, socket.MSG_WAITALL) for link in links]
    total, continued = bytes([sum(each[0] for each in said)]), continued or any(each[1] for each in said)
    for link in links:
        link.send(total + bytes([continued]))
else:
    while (link := socket.socket()).connect_ex((os.environ["MASTER_ADDR"], 7000)):
        time.sleep(0.05)
    link.send(bytes([rank, continued]))
    *total, continued = link.recv(2, socket.MSG_WAITALL)
if not continued:
    state.write_text("met")
    time.sleep(600)
(OUT / "sum").write_text(str(total[0]))
"""
"""A job that adds up its ranks over the private network. It ends only when it has continued from a checkpoint."""


def submit_script(client, folder, script, **options):
    (folder / "main.py").write_text(_HEAD + script)
    return client.submit(folder, key=KEY, regions=REGION, **options)


@contextmanager
def idle(running):
    """The cluster without its worker."""
    running.cluster.worker.stop()
    try:
        yield
    finally:
        running.cluster.start([running.cluster.worker])


@contextmanager
def other_worker(running, tmp_path, *arguments):
    """A worker named gpu-2 on the same machine."""
    folder = shutil.copytree(running.layout.worker, tmp_path / "gpu-2")
    issue_certificate(running.layout.coordinator, "worker", "gpu-2", folder, now=int(time.time()))
    (folder / "worker.toml").write_text((folder / "worker.toml").read_text().replace(WORKER, "gpu-2"))
    first = running.cluster.worker
    worker = replace(
        first, command=[*first.command[:-1], str(folder), *arguments], log=tmp_path / "gpu-2.log", popen=None
    )
    worker.launch()
    try:
        worker.wait_ready()
        yield worker
    finally:
        worker.stop()
