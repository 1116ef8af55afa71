"""A real custodian without an open port, and the coordinators' ends of its tunnels, in this process."""

import asyncio
import time
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, replace

import grpc
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from keyquorum_coordinator.api.tunnels import TUNNEL_ROLES, TunnelsService
from keyquorum_coordinator.custodians.fanout import Fanout
from keyquorum_coordinator.custodians.tunnels import MAX_TUNNELS
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_custodian.server import tunnels as dialing
from keyquorum_custodian.server.serve import CustodianServer
from keyquorum_custodian.server.tunnels import TunnelDialer
from keyquorum_protos.v1 import custodian_pb2 as pb
from keyquorum_protos.v1 import tunnels_pb2_grpc as rpc
from keyquorum_protos.v1.tunnels_pb2 import TunnelData
from keyquorum_runtime.listeners.tunnel import CHUNK
from keyquorum_runtime.rpc.errors import from_rpc_error
from keyquorum_runtime.rpc.guard import RpcGuard
from keyquorum_runtime.system.logs import report
from keyquorum_runtime.tls import connections as tls
from keyquorum_runtime.tls.certificates import CertificateAuthority, name_of, self_signed
from tests.support.bed.committee import found_committee
from tests.support.outside.network import balancer_of, ingress

pytestmark = pytest.mark.timeout(120)
NAME = "ch-1"
CALLERS = CertificateAuthority.create("demo", now=int(time.time()))


@pytest.fixture
def committee(tmp_path):
    built = found_committee(tmp_path / "committee")
    yield built
    built.close()


def without_ports(roster, **changes):
    """``is-1`` keeps its port. ``changes`` are for ``no-1``."""
    first, second, third = roster.custodians
    return replace(roster, custodians=(first.moved("none"), second, replace(third.moved("none"), **changes)))


def identity_of(committee, name=NAME):
    folder = committee.directory(name)
    return tls.TlsIdentity((folder / "tls-cert.pem").read_bytes(), (folder / "tls-key.pem").read_bytes())


async def until(condition):
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.02)


@dataclass
class End:
    fanout: Fanout
    port: int

    @property
    def address(self):
        return f"127.0.0.1:{self.port}"

    @property
    def link(self):
        return self.fanout.links[NAME]


@asynccontextmanager
async def serving(servicer, identity, roots, port=0, admit=lambda peer: None):
    guard = RpcGuard("demo", TUNNEL_ROLES, report=report, admit=admit)
    server = grpc.aio.server(interceptors=[guard], options=tls.server_options())
    rpc.add_TunnelsServicer_to_server(servicer, server)
    port = server.add_secure_port(f"127.0.0.1:{port}", tls.server_credentials(identity, roots))
    await server.start()
    try:
        yield port
    finally:
        await server.stop(0)


@asynccontextmanager
async def coordinator(committee, *, port=0, roster=None, listens_as=None, calls_as=None):
    fanout = Fanout(roster or without_ports(committee.roster), calls_as or committee.coordinator_tls)
    service = TunnelsService(fanout, lambda: [CALLERS.identity.certificate])
    fanout.tunnels.start()
    identity = listens_as or committee.coordinator_tls
    async with serving(service, identity, service.roots, port, service.admit) as bound, fanout:
        try:
            yield End(fanout, bound)
        finally:
            fanout.tunnels.close()


@asynccontextmanager
async def custodian(committee, *addresses):
    node = committee.open(NAME)
    node.config = replace(node.config, listen="", connect_to=addresses)
    server = CustodianServer(node)
    await server.start()
    try:
        yield server._reach
    finally:
        await server.stop(0)


def caller(committee, end, identity):
    certificate = committee.coordinator_tls.certificate
    return tls.open_channel(
        end.address, identity, [certificate], tls.dns_name("demo", "coordinator", name_of(certificate))
    )


async def refusal(committee, end, identity):
    async with caller(committee, end, identity) as channel:
        try:
            assert len((await rpc.TunnelsStub(channel).Carry().read()).instance) == 16
        except grpc.aio.AioRpcError as error:
            return from_rpc_error(error, "main")
    return None


@pytest.mark.slow
async def test_it_finds_each_coordinator_behind_a_load_balancer_and_one_that_returns(committee):
    async with AsyncExitStack() as stack, AsyncExitStack() as short:
        one, other = [await stack.enter_async_context(coordinator(committee)) for _ in range(2)]
        two = await short.enter_async_context(coordinator(committee))
        front = stack.enter_context(balancer_of(one.port, two.port))
        reach = await stack.enter_async_context(custodian(committee, front.address, other.address, one.address))
        await until(lambda: all(each.link.connected for each in (one, two, other)))
        await until(lambda: [each.coordinators for each in reach.state().tunnels] == [2, 1, 1])
        await short.aclose()
        await until(lambda: [each.coordinators for each in reach.state().tunnels] == [1, 1, 1])
        again = await stack.enter_async_context(coordinator(committee, port=two.port))
        await until(lambda: again.link.connected)
        assert one.link.connections == other.link.connections == 1


@pytest.mark.slow
async def test_it_connects_again_after_a_cut_and_carries_large_messages(committee):
    async with coordinator(committee) as end:
        with balancer_of(end.port) as front:
            async with custodian(committee, front.address):
                await until(lambda: end.link.connected)
                front.cut()
                await until(lambda: end.link.connected and end.link.connections > 1)
                described = await end.link.stub.Describe(pb.DescribeRequest(keys_digest="x" * (20 << 20)), timeout=60)
                assert described.custodian == NAME
            await until(lambda: end.fanout.tunnels.absence(NAME))
            with pytest.raises(KeyquorumError, match="has no open port, and is not connected"):
                await end.link.probe()


@pytest.mark.slow
async def test_it_finds_the_name_of_each_coordinator_in_the_roster(committee):
    second = self_signed("demo", "coordinator", "second", now=int(time.time()))
    roster = replace(committee.roster, coordinator_tls=(*committee.roster.coordinator_tls, second.certificate.decode()))
    async with coordinator(committee) as one, coordinator(committee, listens_as=second) as two:
        dialer = TunnelDialer((one.address, two.address), roster, identity_of(committee))
        dialer.start()
        await until(lambda: not dialer.problems)
        await dialer.close()


@pytest.mark.slow
async def test_it_opens_no_tunnel_to_a_server_that_the_roster_does_not_name(committee, tmp_path):
    name = name_of(committee.coordinator_tls.certificate)
    false = self_signed("demo", "coordinator", name, now=int(time.time()))
    async with coordinator(committee, listens_as=false) as end:
        with ingress(tmp_path) as front:
            async with custodian(committee, end.address, front.address) as reach:
                await until(lambda: all("must pass TLS through" in each.problem for each in reach.state().tunnels))
                assert end.fanout.tunnels.absence(NAME)


@pytest.mark.slow
async def test_a_tunnel_gives_no_rights_of_its_own(committee):
    """The connection in the tunnel needs a coordinator's certificate, too."""
    false = self_signed("demo", "coordinator", "main", now=int(time.time()))
    async with coordinator(committee, calls_as=false) as end, custodian(committee, end.address) as reach:
        await until(lambda: end.fanout.tunnels.absence(NAME) is None)
        for _ in range(5):
            with pytest.raises(KeyquorumError, match="ch-1"):
                await end.link.probe()
            await asyncio.sleep(0.2)
        assert reach.state().called_at == 0


@pytest.mark.slow
async def test_only_a_custodians_own_certificate_opens_its_tunnel(committee):
    now, own = int(time.time()), identity_of(committee)
    # A corrupt custodian has enrolled an authority without the usual limit on names.
    loose = CertificateAuthority.create("demo", now=now)
    corrupt = CertificateAuthority(_named(loose, "custodian no-1"))
    roster = without_ports(committee.roster, tls_certificate=corrupt.identity.certificate.decode())
    async with coordinator(committee, roster=roster) as end:
        assert await refusal(committee, end, own) is None
        assert await refusal(committee, end, corrupt.issue("demo", "custodian", "no-1", now=now)) is None
        for issuer in (corrupt, CALLERS):
            found = await refusal(committee, end, issuer.issue("demo", "custodian", NAME, now=now))
            assert (found.reason, "may not certify" in found.message) == (Reason.ROLE, True)
        assert (await refusal(committee, end, CALLERS.issue("demo", "worker", NAME, now=now))).reason is Reason.ROLE
        assert (await refusal(committee, end, identity_of(committee, "is-1"))).reason is Reason.UNAVAILABLE


def _named(authority, common_name):
    """A self-signed certificate for the key of ``authority``, with another subject."""
    old = x509.load_pem_x509_certificate(authority.identity.certificate)
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, common_name)])
    made = x509.CertificateBuilder(
        name, name, old.public_key(), 1, old.not_valid_before_utc, old.not_valid_after_utc, list(old.extensions)
    ).sign(serialization.load_pem_private_key(authority.identity.key, None), hashes.SHA256())
    return tls.TlsIdentity(made.public_bytes(serialization.Encoding.PEM), authority.identity.key)


def test_a_root_with_the_subject_of_another_member_is_not_trusted(committee):
    copy = _named(CALLERS, f"custodian {NAME}").certificate
    fanout = Fanout(without_ports(committee.roster, tls_certificate=copy.decode()), committee.coordinator_tls)
    assert TunnelsService(fanout, tuple).roots() == (identity_of(committee).certificate,)


@pytest.mark.slow
async def test_a_custodian_with_too_many_tunnels_loses_its_oldest(committee):
    async with coordinator(committee) as end, caller(committee, end, identity_of(committee, "no-1")) as channel:
        calls = []
        for _ in range(MAX_TUNNELS + 1):
            calls.append(rpc.TunnelsStub(channel).Carry())
            await calls[-1].read()
        assert await calls[0].read() is grpc.aio.EOF
        assert not calls[1].done()


async def test_a_message_that_is_too_large_ends_the_tunnel(committee):
    async with coordinator(committee) as end, caller(committee, end, identity_of(committee)) as channel:
        call = rpc.TunnelsStub(channel).Carry()
        await call.read()
        await call.write(TunnelData())
        await call.write(TunnelData(data=bytes(CHUNK + 1)))
        assert (await call.read()).data  # the coordinator's handshake
        with pytest.raises(grpc.aio.AioRpcError, match="too large"):
            await call.read()


@pytest.mark.slow
async def test_another_process_gets_no_tunnel(committee, monkeypatch):
    async with coordinator(committee) as end, custodian(committee, end.address):
        await until(lambda: end.link.connected)
        monkeypatch.setattr("keyquorum_coordinator.custodians.tunnels.os.getpid", lambda: 0)
        reader, writer = await asyncio.open_unix_connection(end.fanout.tunnels._entrances[NAME].name.path)
        assert await asyncio.wait_for(reader.read(), 30) == b""
        monkeypatch.undo()
        writer.close()


class Greedy(rpc.TunnelsServicer):
    """Uses each tunnel at once and never ends it. With ``many``, it is another coordinator in each call."""

    def __init__(self, many):
        self.many, self.calls = many, 0

    async def Carry(self, request_iterator, context):
        self.calls += 1
        await context.write(TunnelData(instance=(self.calls * self.many).to_bytes(16)))
        if await context.read() is not grpc.aio.EOF and not self.many:
            await context.write(TunnelData(data=b"\x16"))
        await asyncio.Event().wait()


@pytest.mark.slow
@pytest.mark.parametrize("many", [False, True])
async def test_a_coordinator_gets_a_limited_number_of_tunnels(committee, monkeypatch, many):
    monkeypatch.setattr(dialing, "_FIRST_PAUSE", 0.005)
    greedy, roots = Greedy(many), [identity_of(committee).certificate]
    async with (
        serving(greedy, committee.coordinator_tls, roots) as port,
        custodian(committee, f"127.0.0.1:{port}") as reach,
    ):

        def held():
            return len(reach._dialer._connected if many else reach._dialer._in_use)

        await until(lambda: held() >= (16 if many else 8))
        await asyncio.sleep(0.3)
        assert held() == (16 if many else 8)
