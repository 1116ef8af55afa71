"""Jobs on several workers of a cluster of real processes."""

from contextlib import closing

import pytest

import keyquorum
from keyquorum.cli import run
from tests.support.cluster import eventually
from tests.support.processes.scheduling import other_worker

KEY = "ranks"
HEAD = """import os, socket, sys, time
from pathlib import Path
RANK, OUT = int(os.environ["KEYQUORUM_RANK"]), Path(os.environ["KEYQUORUM_OUTPUT"])

def exchange(text):
    if RANK == 0:
        link = socket.create_server(("", 7000)).accept()[0]
    else:
        while (link := socket.socket()).connect_ex((os.environ["MASTER_ADDR"], 7000)):
            time.sleep(0.05)
    link.sendall(text.encode())
    return link.recv(100).decode()
"""


@pytest.fixture(scope="module")
def second(running, tmp_path_factory):
    with running.connect() as client:
        existing = client.keys()  # several modules can share the cluster
        if all(key.key_id != KEY for key in existing):
            client.key_create(KEY, policy=keyquorum.KeyPolicy(lease_seconds=60, reattest_seconds=6))
    with other_worker(running, tmp_path_factory.mktemp("second")) as worker:
        if "nodes" not in worker_features(running):
            pytest.skip("this machine cannot make a job's private network")
        yield worker


def worker_features(running):
    with running.connect() as client:
        eventually(lambda: any(each.name == "gpu-2" for each in client.workers()), "the second worker waits")
        return next(each.features for each in client.workers() if each.name == "gpu-2")


@pytest.fixture
def client(running, second):
    with running.connect() as connected:
        yield connected


def submit(running, client, folder, script, key=KEY, **options):
    (folder / "main.py").write_text(HEAD + script)
    return client.submit(folder, key=key, regions=running.region, nodes=2, **options)


def lines(client, job, count):
    """Wait for the first lines of the live log."""
    found = b""
    with closing(client.logs(job, follow=True, timeout=90)) as parts:
        while found.count(b"\n") < count:
            found += next(parts)
    return sorted(found.splitlines())


def command(running, capsys, *arguments):
    layout = running.layout
    assert (
        run([*map(str, arguments), f"--profile={layout.profile}", f"--passphrase-file={layout.owner_passphrase}"]) == 0
    )
    return capsys.readouterr().out
