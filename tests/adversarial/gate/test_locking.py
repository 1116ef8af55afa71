"""No caller delays the lock of a custodian, or gets an answer after it. An unlock that came before does not undo it."""

import asyncio
import json
import re
import socket
import sys
from contextlib import asynccontextmanager, closing, suppress

import grpc.aio
import pytest

from keyquorum_custodian.operator.client import admin_channel
from keyquorum_custodian.server.sealed_node import open_sealed
from keyquorum_custodian.server.serve import serve
from keyquorum_protos.v1 import custodian_pb2 as pb
from keyquorum_protos.v1 import custodian_pb2_grpc as rpc
from tests.support.bed.committee import found_committee
from tests.support.custodian import PASSPHRASE

pytestmark = pytest.mark.slow

NAME = "ch-1"


@pytest.fixture
def committee(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "setswitchinterval", lambda seconds: None)
    with closing(found_committee(tmp_path)) as built:
        built.close()
        config = built.directory(NAME) / "custodian.toml"
        config.write_text(re.sub(r"shutdown_grace = \d+", "shutdown_grace = 20", config.read_text()))
        yield built


@asynccontextmanager
async def serving(node):
    """Yields the custodian's addresses, its admin's stub, and a task that returns True once it is locked."""
    lines = asyncio.Queue()
    task = asyncio.create_task(serve(node, lines.put_nowait))
    try:
        ready = json.loads(await lines.get())
        async with admin_channel(node.config.directory, ready["admin"]) as (channel, _):
            yield ready, rpc.CustodianAdminStub(channel), task
    finally:
        task.cancel()
        await asyncio.wait([task])


async def held_call(channel, method):
    """A call whose request is not sent yet."""
    call = channel.stream_unary(f"/keyquorum.v1.Custodian/{method}")()
    await rpc.CustodianStub(channel).Describe(pb.DescribeRequest())
    await asyncio.sleep(0.1)
    return call


async def is_locked_soon(task):
    await asyncio.wait([task], timeout=5)
    return task.done() and task.result()


async def test_a_held_call_does_not_delay_the_lock(committee):
    async with serving(committee.open(NAME)) as (ready, admin, task), committee.channel(NAME, ready["address"]) as to:
        call = await held_call(to, "GetWindow")
        await admin.Seal(pb.SealRequest())
        assert await is_locked_soon(task)
        call.cancel()


async def test_a_held_call_gets_no_answer_after_the_lock(committee):
    async with serving(committee.open(NAME)) as (ready, admin, _), committee.channel(NAME, ready["address"]) as to:
        call = await held_call(to, "GetWindow")
        await admin.Seal(pb.SealRequest())
        await asyncio.sleep(0.5)
        with suppress(asyncio.InvalidStateError, grpc.aio.AioRpcError):
            await call.write(b"")
            await call.done_writing()
        with pytest.raises(grpc.aio.AioRpcError):
            await call


@pytest.mark.parametrize("port", ["address", "admin"])
async def test_a_silent_connection_does_not_delay_the_lock(committee, port):
    async with serving(committee.open(NAME)) as (ready, admin, task):
        with socket.create_connection(ready[port].split(":")):
            await asyncio.sleep(0.1)
            await admin.Seal(pb.SealRequest())
            assert await is_locked_soon(task)


async def test_a_held_call_does_not_keep_the_admin_out_after_a_new_roster(committee, monkeypatch):
    reopen = []
    monkeypatch.setattr("keyquorum_custodian.server.serve.follow_board", lambda config, new, _: reopen.append(new))
    async with serving(committee.open(NAME)) as (ready, admin, task), committee.channel(NAME, ready["address"]) as to:
        call = await held_call(to, "GetWindow")
        reopen[0]()
        await asyncio.sleep(0.3)
        await admin.Seal(pb.SealRequest())
        assert await is_locked_soon(task)
        call.cancel()


async def test_a_held_call_does_not_keep_the_admin_out_after_an_unlock(committee):
    node = open_sealed(committee.directory(NAME))
    async with serving(node) as (ready, admin, _), committee.channel(NAME, ready["address"]) as to:
        call = await held_call(to, "GetWindow")
        await admin.Unseal(pb.UnsealRequest(secret=PASSPHRASE))
        await asyncio.sleep(0.3)
        assert not (await admin.Status(pb.StatusRequest(), wait_for_ready=True, timeout=5)).description.sealed
        call.cancel()


async def test_a_lock_right_after_an_unlock_is_not_lost(committee):
    node = open_sealed(committee.directory(NAME))
    async with serving(node) as (ready, admin, task), admin_channel(node.config.directory, ready["admin"]) as (to, _):
        lock = to.stream_unary("/keyquorum.v1.CustodianAdmin/Seal")()
        await rpc.CustodianAdminStub(to).Status(pb.StatusRequest())
        assert (await admin.Unseal(pb.UnsealRequest(secret=PASSPHRASE))).open
        await lock.write(b"")
        await lock.done_writing()
        await lock
        assert await is_locked_soon(task)


async def test_the_witness_takes_no_checkpoint_after_the_lock(committee):
    config = committee.directory(NAME) / "custodian.toml"
    config.write_text(config.read_text().replace('witness_listen = ""', 'witness_listen = "127.0.0.1:0"'))
    node, asked = committee.open(NAME), []
    node.witness.cosign = lambda *request: asked.append(request) or []
    body = b"old 0\n\na checkpoint\n"
    async with serving(node) as (ready, admin, task):
        reader, writer = await asyncio.open_connection(*ready["witness"].split(":"))
        with closing(writer):
            writer.write(b"POST /add-checkpoint HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n" % len(body))
            await asyncio.sleep(0.2)
            await admin.Seal(pb.SealRequest())
            await asyncio.sleep(0.5)
            writer.write(body)
            with suppress(ConnectionError):
                await reader.readline()
            assert await is_locked_soon(task)
    assert not asked
