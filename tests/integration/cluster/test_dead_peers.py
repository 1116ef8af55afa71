"""Tests how soon each end of an idle stream notices that the other has silently gone. Each takes half a minute."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator

import grpc
import grpc.aio
import pytest

from keyquorum_runtime.tls import connections as tls
from keyquorum_runtime.tls.certificates import self_signed

pytestmark = pytest.mark.release_check
NOW = int(time.time())
SERVER = self_signed("demo", "coordinator", "main", now=NOW)
CLIENT = self_signed("demo", "owner", "alice", now=NOW)
IDLE = 50.0  # longer than the pings that gRPC sends by default


@pytest.mark.parametrize("cut", [{"up"}, {"down"}, {"up", "down"}], ids=["up", "down", "both"])
async def test_both_ends_notice_within_30_seconds_if_any_direction_is_cut(cut: set[str]) -> None:
    silent, ended = asyncio.Event(), asyncio.Event()

    async def watch(request: bytes, context: object) -> AsyncIterator[bytes]:
        try:
            yield b"first"
            await asyncio.sleep(3600)
        finally:
            ended.set()

    handler = grpc.unary_stream_rpc_method_handler(watch)  # type: ignore[arg-type]
    server = grpc.aio.server(options=tls.server_options())
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("t.T", {"Watch": handler}),))
    port = server.add_secure_port("127.0.0.1:0", tls.server_credentials(SERVER, [CLIENT.certificate]))
    await server.start()

    writers: list[asyncio.StreamWriter] = []

    async def pump(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, direction: str) -> None:
        writers.append(writer)
        with contextlib.suppress(ConnectionError):
            while data := await reader.read(65536):
                if not (silent.is_set() and direction in cut):
                    writer.write(data)
        if direction not in cut:
            writer.close()

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        above = await asyncio.open_connection("127.0.0.1", port)
        await asyncio.gather(pump(reader, above[1], "up"), pump(above[0], writer, "down"))

    proxy = await asyncio.start_server(forward, "127.0.0.1", 0)
    address = f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
    name = tls.dns_name("demo", "coordinator", "main")
    async with tls.open_channel(address, CLIENT, [SERVER.certificate], name) as channel:
        call = channel.unary_stream("/t.T/Watch")(b"")
        assert await call.read() == b"first"
        await asyncio.sleep(IDLE)
        silent.set()
        async with asyncio.timeout(30):
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await call.read()
            assert caught.value.code() is grpc.StatusCode.UNAVAILABLE
            await ended.wait()
    proxy.close()
    for writer in writers:
        writer.close()
        with contextlib.suppress(ConnectionError):
            await writer.wait_closed()
    await server.stop(0)
