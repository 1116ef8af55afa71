"""A coordinator that changes, repeats or redirects the messages of a channel. It sits at the caller's stream."""

import asyncio
import copy
import threading
import time
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial

import pytest

from keyquorum.aio import AsyncClient
from keyquorum.executor import warm_job
from keyquorum.jobs import channel
from keyquorum.services.forwarding import Forwarder
from keyquorum.services.public_file import PublicFile
from keyquorum_coordinator.config import load_config
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_gpu_worker.sandbox import namespaces
from keyquorum_protos.v1.channels_pb2 import ChannelData
from keyquorum_protos.v1.channels_pb2_grpc import ChannelsStub
from keyquorum_protos.v1.coordinator_pb2 import Outcome
from keyquorum_runtime.caller.channel import Stream
from keyquorum_runtime.listeners.ports import choose_port
from keyquorum_runtime.rpc.errors import from_rpc_error
from keyquorum_runtime.tls.connections import dns_name, open_anonymous_channel
from tests.support.agents import Agent, describe

pytestmark = pytest.mark.slow

OPTIONS = {"classification": "research", "regions": "eu", "memory_mib": 256}
runs = 0


def count():
    global runs
    runs += 1
    return runs


class Liar:
    """``outwards`` returns the messages to send in place of one. ``inwards`` returns what the caller reads."""

    def __init__(self):
        self.proofs = []
        self.be_honest()

    def be_honest(self):
        self.outwards = lambda message: [message]
        self.inwards = lambda message: message

    def once(self, direction, lie):
        def told(message):
            self.be_honest()
            return lie(message)

        setattr(self, direction, told)


@pytest.fixture
def liar(monkeypatch):
    liar = Liar()

    class Lying(Stream):
        async def write(self, message):
            for each in liar.outwards(message):
                await super().write(each)

        async def read(self):
            message = await super().read()
            if len(message.handshake) == 1 and len(message.handshake[0]) > 10_000:
                liar.proofs.append(message.handshake[0])
            return liar.inwards(message)

    monkeypatch.setattr(channel, "Stream", Lying)
    return liar


@pytest.fixture(scope="module")
def client(running):
    with running.connect() as client:
        yield client


def flipped(message):
    changed = copy.deepcopy(message)
    changed.record = bytes([message.record[0] ^ 1]) + message.record[1:]
    return changed


def test_a_changed_call_does_not_run_and_a_repeated_one_runs_once(running, client, liar):
    with client.executor(key=running.key, **OPTIONS) as executor:
        assert executor.submit(count).result(120) == 1
        liar.once("outwards", lambda message: [flipped(message)])
        assert executor.submit(count).result(120) == 2, "the job never began the changed call, so it is sent again"
        assert len(liar.proofs) == 2
        channels = len(liar.proofs)
        liar.once("outwards", lambda message: [message, message])
        executor.submit(count).exception(120)  # its answer can be lost with the channel
        while len(liar.proofs) == channels:
            time.sleep(0.05)
        assert executor.submit(count).result(120) == 4
        liar.once("inwards", flipped)
        assert executor.submit(count).exception(120).reason is Reason.UNSEAL


def test_a_job_is_cancelled_although_the_executor_ends_during_the_first_attempt(running, client, liar, monkeypatch):
    cancel = AsyncClient.cancel
    has_begun = threading.Event()

    async def first_one_hangs(self, *arguments, **options):
        if not has_begun.is_set():
            has_begun.set()
            await asyncio.Event().wait()
        return await cancel(self, *arguments, **options)

    monkeypatch.setattr(AsyncClient, "cancel", first_one_hangs)
    with client.executor(key=running.key, **OPTIONS) as executor:
        executor.submit(count).result(120)
        (job,) = executor.jobs
        liar.once("inwards", flipped)
        executor.submit(count)
        assert has_begun.wait(120)
    assert client.job(job).state == "cancelled"


def test_a_call_is_not_led_to_another_job_or_machine(running, client, liar):
    with client.executor(key=running.key, **OPTIONS) as executor:
        executor.submit(count).result(120)
    (earlier,) = liar.proofs

    def with_proof(change):
        def lie(message):
            if len(message.handshake) == 1:
                proof = Outcome.FromString(message.handshake[0])
                change(proof)
                message.handshake[0] = proof.SerializeToString()
            return message

        liar.inwards = lie
        with client.executor(key=running.key, **OPTIONS) as executor:
            return executor.submit(count).exception(120).reason

    assert with_proof(lambda proof: proof.ParseFromString(earlier)) is Reason.WRONG_JOB
    assert (
        with_proof(lambda proof: setattr(proof, "evidence", Outcome.FromString(earlier).evidence)) is Reason.RECIPIENT
    )
    assert with_proof(lambda proof: proof.ClearField("receipts")) is Reason.NO_QUORUM


def test_a_channel_ends_without_a_newer_proof(running, client, monkeypatch):
    verify = warm_job.WarmJob._verify

    async def with_a_short_lease(self, proof):
        proven = await verify(self, proof)
        return replace(proven, lease_seconds=int(time.time()) + 3 - proven.worker.leaf.time)

    monkeypatch.setattr(warm_job.WarmJob, "_verify", with_a_short_lease)
    with client.executor(key=running.key, **OPTIONS) as executor:
        assert executor.submit(time.sleep, 600).exception(120).reason is Reason.LEASE


@pytest.mark.skipif(not namespaces.allowed(), reason="this process may not create namespaces")
def test_a_public_file_accepts_only_fresh_proofs_of_its_service(running, client, liar, tmp_path):
    port = choose_port()
    program = f"import socket, time; c = socket.create_server(('127.0.0.1', {port})).accept(); del c; time.sleep(600)"

    def create(name, folder):
        settings = f'entrypoint = "python main.py"\nport = {port}'
        described = describe(tmp_path / folder, name, settings, files={"main.py": program})
        made = client.service_create(described, key=running.key, until="1h")
        return made.id, *(PublicFile.parse(client.service_export(made.id, updates=each)) for each in (False, True))

    async def reach(file):
        forwarder = Forwarder(file, allow_development=True, attested=print, failed=print)
        with closing(await forwarder._open()) as first, suppress(KeyquorumError):
            await first.receive()  # the program stops listening after its first connection
        opened = await forwarder._open()
        with pytest.raises(KeyquorumError, match=rf"does not listen on 127\.0\.0\.1:{port}"):
            await opened.receive()
        opened.close()
        await forwarder._dialer.close()

    _, earlier, earlier_with_updates = create("versions", "1")
    running_id, exact, _ = create("versions", "2")
    _, _, other_name = create("others", "3")
    with Agent(running.layout, "exec", running_id) as agent:
        agent.line("service started")
        asyncio.run(reach(exact))
    client.service_revoke("versions")
    client.service_revoke("others")
    proof, now = liar.proofs[0], int(time.time())
    proven = earlier_with_updates.verify(proof, now)
    assert proven.worker.leaf.job_id == running_id
    for refused, reason in (
        (lambda: earlier.verify(proof, now), Reason.WRONG_JOB),
        (lambda: other_name.verify(proof, now), Reason.WRONG_JOB),
        (lambda: exact.verify(proof, now + 3650 * 86400), Reason.EXPIRED),
        (lambda: proven.require_fresh(proven.worker.leaf.time + 600), Reason.LEASE),
        (lambda: proven.require_fresh(proven.worker.leaf.time - 600), Reason.LEASE),
    ):
        with pytest.raises(KeyquorumError) as caught:
            refused()
        assert caught.value.reason is reason


def test_a_caller_without_a_certificate_reaches_no_job_and_no_service_without_a_port(running, client, tmp_path):
    address = load_config(running.layout.coordinator).channels_listen
    roots = [pem.encode() for pem in client.profile.roster.coordinator_tls]

    async def reason_for(target):
        async with open_anonymous_channel(address, roots, dns_name("local", "coordinator", "main")) as connection:
            stream = Stream(ChannelsStub(connection).Connect(), partial(from_rpc_error, peer=address))
            await stream.write(ChannelData(target=target))
            with pytest.raises(KeyquorumError) as caught:
                await stream.read()
        return caught.value.reason

    closed = client.service_create(describe(tmp_path / "private", "private"), key=running.key, until="1h")
    with client.executor(key=running.key, **OPTIONS) as executor:
        executor.submit(count).result(120)
        for target in (*executor.jobs, closed.id, "alice/private"):
            assert asyncio.run(reason_for(target)) is Reason.NOT_FOUND
    client.service_revoke(closed.id)
