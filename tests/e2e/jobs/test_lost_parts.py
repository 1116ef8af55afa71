"""An executor with two coordinators and two workers, of which some are lost."""

import itertools
import os
import socket
import threading
import time
from contextlib import contextmanager, suppress

import pytest

import keyquorum
from keyquorum.executor import warm_job
from keyquorum_core.errors import UnavailableError
from keyquorum_local.cluster import Cluster
from tests.support import forked
from tests.support.cluster import eventually, lay_out
from tests.support.processes.aging import THREE, configure
from tests.support.processes.two_coordinators import two_coordinators

pytestmark = pytest.mark.slow

OPTIONS = {"key": "demo", "classification": "research", "regions": "eu", "memory_mib": 256}
calls = 0


def count():
    global calls
    calls += 1
    return calls


@contextmanager
def balancer(addresses):
    """An address whose connections go to the living coordinators in turn."""

    def copy(source, sink):
        with suppress(OSError):
            while data := source.recv(1 << 16):
                sink.sendall(data)
        for each in (source, sink):
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
        source.close()

    def connect(address):
        with suppress(ConnectionRefusedError):
            return socket.create_connection(address.split(":"))
        time.sleep(0.01)
        return None

    def serve():
        while True:
            try:
                caller, _ = listener.accept()
            except OSError:
                return
            server = next(filter(None, map(connect, turns)))
            for pair in ((caller, server), (server, caller)):
                threading.Thread(target=copy, args=pair, daemon=True).start()

    turns = itertools.cycle(addresses)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=serve, daemon=True).start()
        yield f"127.0.0.1:{listener.getsockname()[1]}"
        listener.shutdown(socket.SHUT_RDWR)


def test_calls_go_on_without_a_coordinator_and_without_a_worker(tmp_path, monkeypatch):
    layout = lay_out(tmp_path / "cluster", custodians=THREE, quorum={"at_least": 2}, workers=2)
    cluster, passphrase = Cluster(layout, spawn=forked.Popen), layout.owner_passphrase.read_text()
    one, two = cluster.worker, *cluster.other_workers
    with two_coordinators(cluster, tmp_path) as (first, second), balancer([first.address, second.address]) as shared:
        behind_one_address = layout.profile.with_name("balanced.toml")
        behind_one_address.write_text(layout.profile.read_text().replace(first.address, shared))
        settings = layout.root / "worker/worker.toml"
        settings.write_text(f'other_coordinators = ["main={second.address}"]\n{settings.read_text()}')
        configure(layout.workers["gpu-2"] / "worker.toml", coordinator=shared)
        cluster.start([one])

        # The worker and the caller have different coordinators.
        with keyquorum.connect(second.profile, passphrase=passphrase) as client:
            client.key_create("demo")
            with client.executor(**OPTIONS) as executor:
                assert executor.submit(count).result(120) == 1
                cluster.start([two])
                sleeping = executor.submit(time.sleep, 600)
                eventually(sleeping.running, "the call is under way")
                one.kill()
                assert isinstance(sleeping.exception(120), UnavailableError)

        # Each of them reaches either coordinator, and then only the one that is left.
        with (
            keyquorum.connect(behind_one_address, passphrase=passphrase) as client,
            client.executor(**OPTIONS) as executor,
        ):
            assert executor.submit(count).result(120) == 1
            jobs = executor.jobs
            for door in (first, second):
                door.process.kill()
                eventually(lambda: executor.submit(os.getpid).exception(120) is None, "a call is answered")
                cluster.start([door.process])
            assert (executor.submit(count).result(120), executor.jobs) == (2, jobs)

            # A lost worker's calls go to a new job.
            configure(settings, coordinator=shared)
            cluster.start([one])
            monkeypatch.setattr(warm_job, "_LATER_ATTEMPTS", 4)
            two.kill()
            eventually(lambda: executor.submit(os.getpid).exception(120) is None, "a call is answered", 120)
            assert executor.submit(count).result(120) == 1
