"""Tests that callers leave one of two coordinators when it cannot serve them, and what they get if neither can."""

from __future__ import annotations

import asyncio
import os
import subprocess
from contextlib import suppress

import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

import keyquorum
from keyquorum_core.errors import Reason
from keyquorum_local.cluster import Cluster
from keyquorum_local.layout import program
from keyquorum_runtime.listeners.ports import choose_port
from keyquorum_runtime.tls.connections import OWN_CONNECTION, connector, dns_name
from tests.support import forked
from tests.support.cluster import eventually, lay_out
from tests.support.processes.aging import THREE, configure
from tests.support.processes.cut_off import cut_off_pair, probe

pytestmark = pytest.mark.slow

NEEDED = "/readyz?or-needed"
SERVING, NOT_SERVING = health_pb2.HealthCheckResponse.SERVING, health_pb2.HealthCheckResponse.NOT_SERVING


@pytest.fixture(scope="module")
def started(tmp_path_factory):
    folder = tmp_path_factory.mktemp("cut-off")
    layout = lay_out(folder / "cluster", custodians=THREE, quorum={"at_least": 2})
    with cut_off_pair(Cluster(layout, spawn=forked.Popen), folder) as pair:
        yield pair


@pytest.fixture
def pair(started):
    started.cluster.start(custodian for custodian in started.cluster.custodians.values() if not custodian.alive)
    started.heal()
    return started


def derive(client):
    return client.derive_key("data", "it", key="demo", classification="research").key_check


def plain_channel(client, address):
    """A connection as any gRPC program makes it, which leaves only when the server closes it."""
    profile = client.profile
    connect = connector(address, dns_name(profile.cluster, "coordinator", "main"), *OWN_CONNECTION)
    return connect(profile.owner.tls.current(), tuple(pem.encode() for pem in profile.roster.coordinator_tls))


async def health(channel, service=""):
    request = health_pb2.HealthCheckRequest(service=service)
    return (await health_pb2_grpc.HealthStub(channel).Check(request, timeout=30, wait_for_ready=True)).status


def test_clients_and_workers_leave_a_coordinator_without_its_database(pair):
    configure(pair.cluster.layout.root / "worker/worker.toml", **pair.two_addresses())
    pair.cluster.start([pair.cluster.worker])
    address, to_first = pair.balancer()
    with pair.connect(coordinator=address) as client:
        before = derive(client)
        assert not to_first.connections
        pair.cut("database")
        eventually(lambda: probe(pair.second.metrics)[0] == 503, "the coordinator notices")
        assert probe(pair.second.metrics, NEEDED) == (503, "not ready: it cannot write to its database\n")
        assert derive(client) == before
        with client.executor(key="demo", classification="research", regions="eu", memory_mib=256) as executor:
            assert executor.submit(os.getpid).result(120) != os.getpid()
    pair.cluster.worker.stop()


def test_a_coordinator_without_a_quorum_says_so_and_closes_its_connections(pair):
    async def lose_the_quorum(client):
        async with plain_channel(client, pair.balancer()[0]) as balanced:
            assert await health(balanced) == SERVING
            pair.cut("custodians")
            await asyncio.to_thread(eventually, lambda: probe(pair.second.metrics)[0] == 503, "the coordinator notices")
            async with asyncio.timeout(30):
                while await health(balanced) != SERVING:  # noqa: ASYNC110 - only a call connects again
                    await asyncio.sleep(0.1)
        async with plain_channel(client, pair.second.address) as direct:
            return await health(direct), await health(direct, "keyquorum.v1.Artifacts")

    with pair.connect(**pair.two_addresses()) as client:
        before = derive(client)
        assert asyncio.run(lose_the_quorum(client)) == (NOT_SERVING, SERVING)
        assert probe(pair.second.metrics) == (503, "not ready: it does not reach a quorum of custodians\n")
        assert derive(client) == before


def test_a_call_over_a_silent_link_goes_to_the_other_address(pair):
    with pair.connect(**pair.two_addresses()) as client:
        before = derive(client)
        pair.silence("callers")
        assert derive(client) == before


def test_if_no_coordinator_is_ready_callers_get_the_cause_and_what_is_stored(pair, tmp_path):
    layout, table, sealed = pair.cluster.layout, tmp_path / "table.csv", tmp_path / "table.kqs"
    table.write_text("1,2\n")
    with pair.connect(coordinator=pair.balancer()[0]) as client:
        keyquorum.seal(
            table,
            sealed,
            to=client.key_export("demo"),
            identity=layout.root / "alice.key.json",
            passphrase=layout.owner_passphrase.read_text(),
            name="table",
            classification="research",
        )
        stored = client.data_push(sealed)
        for custodian in pair.cluster.custodians.values():
            custodian.kill()
        addresses = pair.first.metrics, pair.second.metrics
        eventually(lambda: {probe(at)[0] for at in addresses} == {503}, "both coordinators notice")
        with pytest.raises(keyquorum.UnavailableError, match="no quorum of custodians") as caught:
            derive(client)
        assert caught.value.reason is Reason.NO_QUORUM
        client.data_pull(stored.digest, tmp_path / "pulled.kqs")
        assert (tmp_path / "pulled.kqs").read_bytes() == sealed.read_bytes()
        eventually(lambda: {probe(at, NEEDED)[0] for at in addresses} == {200}, "both stay in the load balancer")


def test_a_coordinator_without_a_roster_stays_in_the_load_balancer_for_its_members(tmp_path):
    main, board, metrics = (f"127.0.0.1:{choose_port()}" for _ in range(3))
    start = [*program("keyquorum-coordinator"), "start", f"--dir={tmp_path / 'main'}", "--cluster=demo"]
    start += [f"--address={main}", f"--listen={main}", f"--board-listen={board}", f"--metrics-listen={metrics}"]

    def is_needed():
        with suppress(OSError):
            return probe(metrics, NEEDED)[0] == 200
        return False

    with forked.Popen(start, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as coordinator:
        try:
            eventually(is_needed, "the coordinator answers probes")
            assert probe(metrics) == (503, "not ready: it has no valid roster\n")
        finally:
            coordinator.terminate()
