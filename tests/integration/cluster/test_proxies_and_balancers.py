"""Calls and joining obey one rule for proxies, and name a load balancer that ends TLS."""

import time
from dataclasses import replace

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from keyquorum_core.errors import KeyquorumError, MalformedError
from keyquorum_custodian.server.listener import listen
from keyquorum_runtime.joining.board import BoardClient
from keyquorum_runtime.joining.memory import JoiningStore
from keyquorum_runtime.rpc.errors import from_rpc_error
from keyquorum_runtime.tls import connections as tls
from keyquorum_runtime.tls.certificates import self_signed
from keyquorum_runtime.tls.dialing import proxy_for
from tests.support.board import Scene
from tests.support.outside.network import OUTSIDE, ingress, proxy_to, web_server, without_proxies

pytestmark = pytest.mark.slow

OWN = self_signed("demo", "coordinator", "main", now=int(time.time()))
NAME = tls.dns_name("demo", "coordinator", "main")
CREDENTIALS = b"Basic bWU6cEBzcw=="


@pytest.fixture(autouse=True)
def no_proxies(monkeypatch):
    without_proxies(monkeypatch)


@pytest.fixture
async def port():
    made = await listen("127.0.0.1:0", OWN, [OWN.certificate], "demo", {}, lambda _: None, observe=lambda *_: None)
    yield int(made.address.rpartition(":")[2])
    await made.stop(0)


@pytest.fixture(scope="module")
def board(tmp_path_factory):
    with Scene(tmp_path_factory.mktemp("board")).serving() as scene:
        yield scene


async def call(address, **how):
    async with tls.open_channel(address, OWN, [OWN.certificate], NAME, **how) as channel:
        try:
            await health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest(), timeout=30)
        except grpc.aio.AioRpcError as error:
            return from_rpc_error(error, "main").for_people()
    return "answered"


@pytest.mark.parametrize("variable", ["https_proxy", "HTTPS_PROXY", "grpc_proxy", "http_proxy"])
async def test_a_call_goes_through_the_proxy_with_its_password(port, monkeypatch, variable):
    with proxy_to(port, credentials=CREDENTIALS) as proxy:
        monkeypatch.setenv(variable, f"http://me:p%40ss@{proxy.address}")
        assert await call(f"{OUTSIDE}:{port}") == "answered"
        assert await call(f"127.0.0.1:{port}") == "answered"
        assert "could not be reached" in await call(f"{OUTSIDE}:{port}", direct=True)
    assert len(proxy.seen) == 1


@pytest.mark.parametrize("variable", ["no_proxy", "NO_PROXY", "no_grpc_proxy"])
def test_calls_have_the_same_exceptions(monkeypatch, variable):
    monkeypatch.setenv("HTTPS_PROXY", "proxy.test:3128")
    monkeypatch.setenv(variable, "inside.test,192.0.2.0/24")
    found = [proxy_for(f"{host}:7443") for host in ("a.inside.test", "192.0.2.9", "[::1]", "outside.test")]
    assert [each and each.address for each in found] == [None, None, None, "proxy.test:3128"]


async def test_a_refusal_of_the_proxy_is_named(port, monkeypatch):
    with proxy_to(credentials=CREDENTIALS) as proxy:
        monkeypatch.setenv("https_proxy", proxy.address)
        assert "user and password" in await call(f"{OUTSIDE}:{port}")
        monkeypatch.setenv("https_proxy", f"me:p%40ss@{proxy.address}")
        assert "the proxy refused the connection" in await call(f"{OUTSIDE}:{port}")


async def test_a_proxy_that_cannot_be_used_is_not_skipped(port, monkeypatch):
    monkeypatch.setenv("https_proxy", "socks5://me:secret@127.0.0.1:1")
    with pytest.raises(MalformedError, match="https_proxy") as refused:
        await call(f"{OUTSIDE}:{port}")
    assert "secret" not in refused.value.for_people()


@pytest.mark.parametrize("variable", ["https_proxy", "HTTPS_PROXY"])
def test_join_goes_through_the_proxy(board, monkeypatch, variable):
    port, folder = int(board.link.address.rpartition(":")[2]), f"olga-{variable.islower()}"
    link = replace(board.link, address=f"{OUTSIDE}:{port}").encode()
    with proxy_to(port, credentials=CREDENTIALS) as proxy:
        monkeypatch.setenv(variable, f"http://{proxy.address}")
        refused = board.join("owner", "olga", folder=folder, link=link)
        assert "407" in refused
        assert proxy.address in refused
        monkeypatch.setenv(variable, f"http://me:p%40ss@{proxy.address}")
        board.join("owner", "olga", folder=folder, link=link)
    assert JoiningStore(board.root / folder).request.encode() in board.board.items.values()


@pytest.mark.parametrize("protocols", [("h2",), ("http/1.1",)])
async def test_a_load_balancer_that_ends_tls_is_named(tmp_path, protocols):
    with ingress(tmp_path, protocols) as front:
        said = await call(front.address)
    assert "must pass TLS through" in said
    assert "clocks" not in said
    assert set(front.seen) == {NAME}


async def test_a_server_without_tls_is_named():
    with web_server() as front:
        assert "another kind of server answered" in await call(front.address)


def test_join_names_a_load_balancer_that_ends_tls(board, tmp_path):
    with ingress(tmp_path) as front, pytest.raises(KeyquorumError) as refused:
        BoardClient(replace(board.link, address=front.address)).read()
    assert "must pass TLS through" in refused.value.next_step
    assert front.seen == ["board.coordinator.any.keyquorum"]
