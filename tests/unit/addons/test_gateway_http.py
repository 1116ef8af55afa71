"""The gateway's HTTP server: what it accepts, and that no caller can make it hold more than its limits."""

import asyncio
import socket
import ssl
from contextlib import AsyncExitStack, suppress

import pytest

from keyquorum.addons.gateway import http, sockets
from keyquorum.addons.gateway.http import BUDGET, MAX_BODY, HttpServer
from keyquorum_core.errors import MalformedError, RefusedError, UnavailableError
from tests.support.fakes.echo import Echo
from tests.support.samples.certificates import certificate

CHUNKED = b"PUT /a HTTP/1.1\r\nToken: t\r\nTransfer-Encoding: chunked\r\n\r\n"


def head(size, more=b"Token: t\r\n"):
    return b"PUT /a HTTP/1.1\r\n%sContent-Length: %d\r\n\r\n" % (more, size)


async def answer_of(reader):
    lines = (await reader.readuntil(b"\r\n\r\n")).decode().split("\r\n")
    size = next((int(each.split()[1]) for each in lines if each.startswith("Content-Length")), 0)
    return int(lines[0].split()[1]), await reader.readexactly(size)


async def settled(check):
    async with asyncio.timeout(60):
        while not check():  # noqa: ASYNC110 - the server has no event for this
            await asyncio.sleep(0.01)


class Scene:
    def __init__(self, stack):
        self._stack = stack
        self.echo = Echo()

    async def start(self, tls=None):
        listening, _ = sockets.listen("127.0.0.1:0")
        self.address = listening.getsockname()
        self.server = HttpServer(self.echo, tls)
        await self.server.start(listening)
        self._stack.push_async_callback(self.server.stop)

    async def send(self, data, **options):
        reader, writer = await asyncio.open_connection(*self.address, **options)
        self._stack.callback(lambda: writer.transport.abort())  # this also keeps the writer alive
        writer.write(data)
        return reader, writer

    async def ask(self, data, **options):
        reader, _ = await self.send(data, **options)
        return await answer_of(reader)


@pytest.fixture
async def scene():
    async with AsyncExitStack() as stack:
        made = Scene(stack)
        await made.start()
        yield made
    await asyncio.sleep(0)


async def test_one_connection_serves_many_requests_in_any_pieces(scene):
    reader, writer = await scene.send(b"")
    for byte in head(2) + b"{}":
        writer.write(bytes([byte]))
        await asyncio.sleep(0.001)
    assert await answer_of(reader) == (200, b"{}")
    writer.write(CHUNKED + b"1\r\na\r\n2\r\nbc\r\n0\r\n\r\n")
    assert await answer_of(reader) == (200, b"abc")
    writer.write(head(MAX_BODY, b"Token: t\r\nExpect: 100-continue\r\n"))
    assert await answer_of(reader) == (100, b"")
    writer.write(bytes(MAX_BODY))
    assert await answer_of(reader) == (200, bytes(MAX_BODY))
    writer.write(b"LIST /keys HTTP/1.1\r\nToken: t\r\n\r\n")
    writer.write_eof()
    assert await answer_of(reader) == (200, b"")
    assert await reader.read() == b""
    assert scene.echo.heads[-2:] == [("PUT", "/a"), ("LIST", "/keys")]
    assert scene.server.held == 0


BAD = {
    "no token, before the body": (head(100, b""), 403),
    "no token, with a large body": (head(4 * MAX_BODY, b"") + bytes(4 * MAX_BODY), 403),
    "a length above the limit": (head(MAX_BODY + 1), 413),
    "a body above the limit": (head(4 * MAX_BODY) + bytes(4 * MAX_BODY), 413),
    "a length with many zeros": (head(1).replace(b" 1\r", b" " + b"0" * 5000 + b"9999999\r"), 413),
    "chunks above the limit": (CHUNKED + (b"10000\r\n" + bytes(1 << 16) + b"\r\n") * 17, 413),
    "a trailer without an end": (CHUNKED + b"0\r\nA: " + b"a" * 3 * MAX_BODY, 413),
    "a header without an end": (b"GET / HTTP/1.1\r\nA: " + b"a" * MAX_BODY, 431),
    "many headers": (head(0, b"".join(b"H%d: a\r\n" % each for each in range(100))), 431),
    "two lengths": (head(1, b"Token: t\r\nContent-Length: 2\r\n") + b"ab", 400),
    "a length and chunks": (head(1, b"Token: t\r\nTransfer-Encoding: chunked\r\n") + b"0\r\n\r\n", 400),
    "another protocol": (head(2, b"Token: t\r\nConnection: upgrade\r\nUpgrade: websocket\r\n") + b"{}", 400),
    "no HTTP": (b"\x16\x03\x01" + bytes(100), 400),
}


@pytest.mark.parametrize("case", BAD)
async def test_a_bad_request_gets_its_error_and_ends_the_connection(scene, case):
    request, status = BAD[case]
    reader, _ = await scene.send(request)
    assert (await answer_of(reader))[0] == status
    assert await reader.read() == b""
    assert (scene.echo.heads, scene.server.held) == ([], 0)


async def test_an_offer_of_http_2_is_declined_and_the_body_is_read(scene):
    offer = b"Token: t\r\nConnection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AA\r\n"
    reader, writer = await scene.send(head(2, offer) + b"{}")
    assert await answer_of(reader) == (200, b"{}")
    writer.write(head(1) + b"a")
    assert await answer_of(reader) == (200, b"a")


async def test_a_second_request_before_the_answer_is_not_served(scene):
    reader, _ = await scene.send(head(1) + b"a" + head(1, b"") + b"b")
    assert await answer_of(reader) == (200, b"a")
    assert await reader.read() == b""
    assert len(scene.echo.heads) == 1


async def test_slow_uploads_share_one_budget_and_do_not_stop_small_requests(scene):
    slow = []
    for number in range(1, BUDGET // MAX_BODY + 1):
        slow.append(await scene.send(head(MAX_BODY) + bytes(MAX_BODY - 1)))
        await settled(lambda number=number: scene.server.held > number * MAX_BODY - 2 * http.MAX_HEAD * number)
    assert (await scene.ask(head(MAX_BODY) + bytes(MAX_BODY)))[0] == 429
    assert scene.server.held <= BUDGET + http.MAX_HEAD
    assert await scene.ask(head(2) + b"{}") == (200, b"{}")
    for _, writer in slow:
        writer.close()
    await settled(lambda: scene.server.held == 0)
    assert (await scene.ask(head(MAX_BODY) + bytes(MAX_BODY)))[0] == 200


async def test_answers_that_nobody_reads_are_limited(scene, monkeypatch):
    async def large(head, body):
        return http.GatewayResponse(200, bytes(3 * BUDGET))

    monkeypatch.setattr(scene.echo, "answer", large)
    reader, _ = await scene.send(head(0))
    await settled(lambda: scene.server.held)
    assert (await scene.ask(head(0)))[0] == 429
    assert (await answer_of(reader))[0] == 200
    assert (await scene.ask(head(0)))[0] == 200


async def test_a_call_keeps_its_budget_after_its_caller_has_left(scene):
    scene.echo.go.clear()
    _, writer = await scene.send(head(MAX_BODY) + bytes(MAX_BODY))
    await settled(lambda: scene.echo.heads)
    writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1" + bytes(7))
    writer.transport.abort()
    await settled(lambda: not scene.server.connections)
    assert scene.server.held > MAX_BODY // 2
    scene.echo.go.set()
    await settled(lambda: scene.server.held == 0)


async def test_strangers_cannot_take_the_connections_of_callers(scene, monkeypatch):
    monkeypatch.setattr(http, "MAX_CONNECTIONS", 4)
    reader, writer = await scene.send(head(0))
    assert await answer_of(reader) == (200, b"")
    strangers = [await scene.send(b"GET") for _ in range(10)]
    with suppress(ConnectionResetError):
        assert await strangers[0][0].read() == b""
    assert await scene.ask(head(0)) == (200, b"")
    writer.write(head(0))
    assert await answer_of(reader) == (200, b"")
    assert len(scene.server.connections) == 4


@pytest.mark.slow
async def test_a_silent_connection_is_closed(scene, monkeypatch):
    monkeypatch.setitem(http._PATIENCE, http._State.HEAD, 0)
    reader, _ = await scene.send(b"")
    assert await reader.read() == b""


async def test_stopping_finishes_the_calls_that_have_begun(scene):
    scene.echo.go.clear()
    reader, _ = await scene.send(head(1) + b"a")
    await settled(lambda: scene.echo.heads)
    asyncio.get_running_loop().call_later(0.05, scene.echo.go.set)
    await scene.server.stop()
    assert await answer_of(reader) == (200, b"a")


async def test_tls_follows_its_files_and_keeps_the_last_good_ones(scene, tmp_path):
    files = tmp_path / "tls.crt", tmp_path / "tls.key"

    def install(pair):
        for file, data in zip(files, pair, strict=True):
            file.unlink(missing_ok=True)
            file.write_bytes(data)
        context = ssl.create_default_context(cadata=pair[0].decode())
        context.check_hostname = False
        return context

    first = install(certificate(1))
    await scene.start(sockets.ServerTls(*files).context)
    assert await scene.ask(head(MAX_BODY) + bytes(MAX_BODY), ssl=first) == (200, bytes(MAX_BODY))
    second = install(certificate(2))
    assert await scene.ask(head(1) + b"a", ssl=second) == (200, b"a")
    files[1].write_bytes(b"half a key")
    assert await scene.ask(head(1) + b"b", ssl=second) == (200, b"b")
    reader, _ = await scene.send(head(1) + b"c")
    assert b"HTTP" not in await reader.read()
    assert len(scene.echo.heads) == 3
    with pytest.raises(MalformedError, match="not a certificate and its key"):
        sockets.ServerTls(*files)


@pytest.mark.parametrize("address", ["0.0.0.0:1", "[::]:1", "192.0.2.1:1", "localhost:1", "127.0.0.1.example:1"])
def test_only_loopback_and_unix_sockets_need_no_tls(address):
    for private in ("127.0.0.1:1", "[::1]:1", "unix:a"):
        sockets.check_private(private)
    with pytest.raises(RefusedError, match="without TLS"):
        sockets.check_private(address)


def test_only_a_dead_socket_is_replaced(tmp_path):
    address = f"unix:{tmp_path}/s"
    with sockets.listen(address)[0], pytest.raises(UnavailableError, match="another process"):
        sockets.listen(address)
    sockets.listen(address)[0].close()
    (tmp_path / "file").write_text("kept")
    with pytest.raises(UnavailableError, match="not a socket"):
        sockets.listen(f"unix:{tmp_path}/file")
    assert (tmp_path / "file").read_text() == "kept"


def records(data, size):
    pieces = [data[at : at + size] for at in range(0, len(data), size)]
    return b"".join(b"\x16\x03\x01" + len(each).to_bytes(2, "big") + each for each in pieces)


@pytest.mark.parametrize("size", [1, 3, 1000])
def test_a_stranger_cannot_reserve_memory_by_announcing_a_large_handshake(tmp_path, size):
    files = tmp_path / "tls.crt", tmp_path / "tls.key"
    for file, data in zip(files, certificate(1), strict=True):
        file.write_bytes(data)
    context, large = sockets.ServerTls(*files).context(), records(b"\x01\x02\x01\x00", size)
    sent = ssl.MemoryBIO()
    with pytest.raises(ssl.SSLWantReadError):
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(ssl.MemoryBIO(), sent, server_hostname="a").do_handshake()
    hello = records(sent.read()[5:], size)
    layer = http._TlsLayer(context)
    for byte in hello:
        layer.decrypt(bytes([byte]))
    assert layer.output()
    with pytest.raises(ssl.SSLError, match="handshake is too large"):
        layer.decrypt(large)  # a server can ask for a second hello
    layer = http._TlsLayer(context)
    for byte in large[:-1]:
        layer.decrypt(bytes([byte]))
    with pytest.raises(ssl.SSLError, match="handshake is too large"):
        layer.decrypt(large[-1:])


async def test_a_classical_key_exchange_is_refused_unless_it_is_allowed(scene, tmp_path):
    files, pair = (tmp_path / "tls.crt", tmp_path / "tls.key"), certificate(1)
    for file, data in zip(files, pair, strict=True):
        file.write_bytes(data)
    caller = ssl.create_default_context(cadata=pair[0].decode())
    caller.check_hostname = False
    caller.set_ecdh_curve("X25519")
    await scene.start(sockets.ServerTls(*files).context)
    with pytest.raises(ssl.SSLError, match="INSUFFICIENT_SECURITY"):
        await scene.ask(head(1) + b"a", ssl=caller)
    scene.server.allow_classical = True
    assert await scene.ask(head(1) + b"a", ssl=caller) == (200, b"a")
