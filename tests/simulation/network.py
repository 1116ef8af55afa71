"""gRPC in memory. As over TCP, the messages of a call keep their order, and a lost one ends the call.

Both ends check who issued the other's certificate, but not its dates or its host name.
"""

import asyncio
import contextvars
import inspect
import random
import traceback
from collections import deque
from contextlib import suppress
from functools import cache, partial, partialmethod
from types import SimpleNamespace
from typing import ClassVar

import grpc
import grpc.aio
from cryptography import x509
from cryptography.exceptions import InvalidSignature
from google.protobuf.message import DecodeError
from grpc import StatusCode
from grpc.aio import EOF

from tests.simulation.kernel import Thread, clock, current_process

KEEPALIVE_SECONDS = 25
CONNECT_SECONDS = 3

chance = random.Random(0)
servers = {}
"""By port."""
taps = []
"""Functions that get each message as it is sent: the call, whether it is an answer, and the bytes."""
impostors = []
"""Functions that get each new call, and may return a coroutine function to serve it in place of its handler."""
forgers = []
"""Functions that get each call with its next answer, and return that answer, false bytes, or a status."""
request_forgers = []
"""Functions that get each call with the bytes of its next request, and return these bytes or false ones."""
_silent_calls = []


def reset_silent_calls():
    """A partition has ended only when no call still waits for a message that it has lost."""
    while _silent_calls:
        _silent_calls.pop().end(StatusCode.UNAVAILABLE, "Connection reset by peer")


def _soon(loop, action, *arguments):
    if not loop.is_closed():
        loop.call_soon_threadsafe(action, *arguments, context=contextvars.Context())


class _Pipe:
    """One direction of a call. ``EOF`` is its last item."""

    def __init__(self):
        self._items = deque()
        self._last_due = 0
        self._reader = None

    def put(self, item, seconds):
        self._last_due = max(self._last_due + 1e-6, clock.now + seconds)
        clock.after(self._last_due - clock.now, partial(self.arrive, item))

    def arrive(self, item):
        self._items.append(item)
        if (reader := self._reader) is not None:
            _soon(reader.get_loop(), lambda: reader.done() or reader.set_result(None))

    async def get(self, parse):
        while not self._items:
            self._reader = asyncio.get_running_loop().create_future()
            await self._reader
        return EOF if self._items[0] is EOF else (parse or bytes)(self._items.popleft())


async def _messages(read):
    while (message := await read()) is not EOF:
        yield message


class Call:
    """The caller's side."""

    def __init__(self, channel, kind, method, dump, parse, request=None, timeout=None, metadata=(), **_):
        self.channel = channel
        self.method = method
        self.metadata = tuple(metadata or ())
        self.process = current_process()
        self.server = servers.get(channel.port)
        self.requests = _Pipe()
        self.answers = _Pipe()
        self.trailing = ()
        self._status = None
        self._is_silent = False
        self._dump = dump or bytes
        self._parse = parse
        self._context = None
        self._callbacks = []
        self._loop = asyncio.get_running_loop()
        self.process.resources[self] = channel.calls[self] = self.cancel
        if timeout is not None:
            clock.after(timeout, partial(self.end, StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded"))
        if self.server is None or not channel.shakes_hands(self.server):
            self.end(StatusCode.UNAVAILABLE, "failed to connect to all addresses")
        elif any(machine.is_cut_off for machine in self._machines()):
            self._fall_silent(CONNECT_SECONDS)
        else:
            self._context = Context(self)
        if kind.startswith("unary"):
            self._send_request(request)
        elif request is not None:
            self._feeding = asyncio.create_task(self._feed(request))

    def _machines(self):
        caller = self.process.machine
        return () if self.server is None or self.server.machine is caller else (caller, self.server.machine)

    def _latency(self):
        return chance.uniform(0.0005, 0.01 + sum(machine.delay for machine in self._machines()))

    def _fall_silent(self, seconds):
        self._is_silent = True
        _silent_calls.append(self)
        clock.after(seconds, partial(self.end, StatusCode.UNAVAILABLE, "timed out"))

    def send(self, pipe, data):
        if self._status is not None or self._is_silent:
            return
        for tap in taps if data is not EOF else ():
            tap(self, pipe is self.answers, data)
        if any(machine.is_cut_off for machine in self._machines()):
            self._fall_silent(KEEPALIVE_SECONDS)
        elif any(machine.loss and chance.random() < machine.loss for machine in self._machines()):
            self.end(StatusCode.UNAVAILABLE, "Connection reset by peer")
        else:
            pipe.put(data, self._latency())

    def finish(self, code, details=""):
        """The server's status, which must cross the network too."""
        if self._is_silent or any(machine.is_cut_off for machine in self._machines()):
            self._fall_silent(KEEPALIVE_SECONDS)
        else:
            self.end(code, details)

    def end(self, code, details=""):
        if self._status is not None:
            return
        self._status = code, details
        self.process.resources.pop(self, None)
        self.channel.calls.pop(self, None)
        self.answers.put(EOF, 0.001)
        if self._context is not None:
            self._context.close()
        for callback in self._callbacks:
            _soon(self._loop, callback, self)

    async def _feed(self, requests):
        try:
            if hasattr(requests, "__aiter__"):
                async for request in requests:
                    await self.write(request)
            else:
                for request in requests:
                    await self.write(request)
            await self.done_writing()
        except Exception:
            self.cancel()

    async def write(self, message):
        if self._status is not None:
            raise asyncio.InvalidStateError("RPC already finished.")
        self._send_request(message)

    def _send_request(self, request):
        data = self._dump(request)
        for forge in request_forgers:
            data = forge(self, data)
        self.send(self.requests, data)

    async def done_writing(self):
        self.send(self.requests, EOF)

    async def read(self):
        try:
            message = await self.answers.get(self._parse)
        except asyncio.CancelledError:
            self.cancel()
            raise
        except DecodeError:
            return None  # as grpc.aio does
        if message is not EOF or self._status[0] is StatusCode.OK:
            return message
        code, details = self._status
        if code is StatusCode.CANCELLED:
            raise asyncio.CancelledError
        raise grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata(*self.trailing), details)

    async def _only_answer(self):
        answers = [answer async for answer in self]
        return answers[0] if answers else None

    def cancel(self):
        self.end(StatusCode.CANCELLED)

    async def code(self):
        return self._status[0]

    async def details(self):
        return self._status[1]

    async def trailing_metadata(self):
        return grpc.aio.Metadata(*self.trailing)

    def add_done_callback(self, callback):
        if self._status is None:
            self._callbacks.append(callback)
        else:
            _soon(self._loop, callback, self)

    def __await__(self):
        return self._only_answer().__await__()

    def __aiter__(self):
        return _messages(self.read)


class Context:
    """The server's side of a call."""

    def __init__(self, call):
        self.call = call
        self._server = call.server
        self._server.calls[call] = None
        _soon(self._server.loop, self._begin)

    def _begin(self):
        self._task = asyncio.create_task(self._serve())

    def close(self):
        del self._server.calls[self.call]
        _soon(self._server.loop, lambda: self._task.cancel())

    async def _serve(self):
        serve = next(filter(None, (impostor(self.call) for impostor in impostors)), Context.handle)
        try:
            await serve(self)
        except grpc.aio.AbortError:
            return
        except Exception:
            traceback.print_exc()
            self.call.finish(StatusCode.UNKNOWN, "Unexpected error")
        else:
            self.call.finish(StatusCode.OK)

    async def handle(self):
        details = SimpleNamespace(method=self.call.method, invocation_metadata=self.call.metadata)
        handler = self._handler = await self._server.find(details)
        if handler is None:
            await self.abort(StatusCode.UNIMPLEMENTED, "Method not found!")
        method = handler.unary_unary or handler.unary_stream or handler.stream_unary or handler.stream_stream
        answer = method(_messages(self.read) if handler.request_streaming else await self.read(), self)
        if inspect.isasyncgen(answer):
            async for message in answer:
                await self.write(message)
        elif (message := await answer) is not None:
            await self.write(message)

    async def read(self):
        return await self.call.requests.get(self._handler.request_deserializer)

    async def write(self, message):
        for forge in forgers:
            message = forge(self.call, message)
        if isinstance(message, grpc.Status):
            await self.abort_with_status(message)
        self.call.send(self.call.answers, message if isinstance(message, bytes) else message.SerializeToString())

    async def abort(self, code, details="", trailing_metadata=()):
        self.call.trailing = trailing_metadata or self.call.trailing
        self.call.finish(code, details)
        raise grpc.aio.AbortError

    async def abort_with_status(self, status):
        await self.abort(status.code, status.details, status.trailing_metadata)

    def set_trailing_metadata(self, metadata):
        self.call.trailing = metadata

    def invocation_metadata(self):
        return self.call.metadata

    def auth_context(self):
        return _identity_in(self.call.channel.tls.certificate) | {
            "ssl_negotiated_key_exchange_group": [b"X25519MLKEM768"]
        }


@cache
def _identity_in(chain):
    if not chain:
        return {}
    names = x509.load_pem_x509_certificate(chain).extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return {"x509_subject_alternative_name": [str(name.value).encode() for name in names], "x509_pem_cert": [chain]}


@cache
def _is_trusted(chain, roots):
    for certificate in x509.load_pem_x509_certificates(chain) if chain else ():
        for root in x509.load_pem_x509_certificates(roots):
            with suppress(ValueError, InvalidSignature):
                if certificate != root:
                    certificate.verify_directly_issued_by(root)
                return True
    return False


class Server:
    def __init__(self, interceptors=(), **_):
        self.loop = asyncio.get_running_loop()
        self.machine = current_process().machine
        self.calls = {}
        self._interceptors = list(interceptors)
        self._handlers = []

    def add_generic_rpc_handlers(self, handlers):
        self._handlers += handlers

    def add_registered_method_handlers(self, *_):
        pass

    def add_secure_port(self, address, credentials):
        self._port = port_of(address)
        self._credentials = credentials
        return self._port

    @property
    def tls(self):
        self._credentials.present = self._credentials.fetch() or self._credentials.present
        return self._credentials.present

    async def start(self):
        assert self._port not in servers, f"port {self._port} is in use"
        servers[self._port] = self
        current_process().resources[self] = self._close

    async def stop(self, grace):
        self._stop_listening()
        end = clock.now + (grace or 0)
        while self.calls and clock.now < end:  # noqa: ASYNC110 - calls end in other loops
            await asyncio.sleep(0.1)
        self._close()

    def _stop_listening(self):
        if servers.get(self._port) is self:
            del servers[self._port]

    def _close(self):
        self._stop_listening()
        for call in list(self.calls):
            call.finish(StatusCode.UNAVAILABLE, "Socket closed")

    async def find(self, details, depth=0):
        if depth < len(self._interceptors):
            return await self._interceptors[depth].intercept_service(partial(self.find, depth=depth + 1), details)
        return next(filter(None, (handler.service(details) for handler in self._handlers)), None)


class _WaitingServer:
    """The blocking server of a custodian that is joining. It completes handshakes, and every call to it fails."""

    ports: ClassVar[dict] = {}

    def __init__(self, *_, **__):
        self.machine = current_process().machine

    def add_secure_port(self, address, credentials):
        self._port = port_of(address)
        if self._port in servers:
            raise RuntimeError(f"port {self._port} is in use")
        self.tls = credentials.present

    def start(self):
        self.ports[self._port] = self
        current_process().resources[self] = self.stop

    def stop(self, grace=None):
        if self.ports.get(self._port) is self:
            del self.ports[self._port]
        return SimpleNamespace(wait=lambda: True)


class Channel:
    def __init__(self, target, credentials, options=()):
        self.port = port_of(target)
        self.tls = credentials
        self.calls = {}
        self._peer = None

    def shakes_hands(self, server):
        if server is not self._peer:
            theirs = server.tls
            is_admitted = theirs.roots is None or _is_trusted(self.tls.certificate, theirs.roots)
            self._peer = server if is_admitted and _is_trusted(theirs.certificate, self.tls.roots) else None
        return server is self._peer

    def _method(self, kind, method, request_serializer=None, response_deserializer=None, **_):
        return partial(self._call, kind, method, request_serializer, response_deserializer)

    def _call(self, *arguments, **named):
        return Call(self, *arguments, **named)

    unary_unary = partialmethod(_method, "unary_unary")
    unary_stream = partialmethod(_method, "unary_stream")
    stream_unary = partialmethod(_method, "stream_unary")
    stream_stream = partialmethod(_method, "stream_stream")

    def get_state(self, try_to_connect=False):
        server = servers.get(self.port) or _WaitingServer.ports.get(self.port)
        is_ready = server is not None and self.shakes_hands(server)
        is_ready = is_ready and not (server.machine.is_cut_off or current_process().machine.is_cut_off)
        return grpc.ChannelConnectivity.READY if is_ready else grpc.ChannelConnectivity.TRANSIENT_FAILURE

    async def wait_for_state_change(self, state):
        while self.get_state() is state:  # noqa: ASYNC110 - gRPC polls too
            await asyncio.sleep(0.5)

    async def channel_ready(self):
        await self.wait_for_state_change(grpc.ChannelConnectivity.TRANSIENT_FAILURE)

    async def close(self, grace=None):
        end = clock.now + (grace or 0)
        while self.calls and clock.now < end:  # noqa: ASYNC110 - calls end in other loops
            await asyncio.sleep(1)
        for call in list(self.calls):
            call.cancel()


class _BlockingChannel(Channel):
    """For the board, whose calls have one answer."""

    def __enter__(self):
        return self

    def __exit__(self, *_):
        pass

    def _call(self, *arguments, **named):
        async def call():
            return await Call(self, *arguments, **named)

        # The caller's own thread may have a running loop.
        thread = Thread(current_process(), lambda: asyncio.run(call()))
        thread.ended.wait()
        if thread.error is not None:
            raise thread.error
        return thread.result


def port_of(address):
    return int(address.rpartition(":")[2])


def _server_tls(pairs, root_certificates=None):
    return SimpleNamespace(certificate=pairs[0][1], roots=root_certificates)


def _credentials(present, fetch=lambda: None, **_):
    return SimpleNamespace(present=present, fetch=fetch)


def install():
    grpc.aio.server = Server
    grpc.server = _WaitingServer
    grpc.aio.secure_channel = Channel
    grpc.secure_channel = _BlockingChannel
    grpc.ssl_channel_credentials = lambda roots, key=None, chain=None: SimpleNamespace(roots=roots, certificate=chain)
    grpc.ssl_server_certificate_configuration = _server_tls
    grpc.ssl_server_credentials = lambda pairs: _credentials(_server_tls(pairs))
    grpc.dynamic_ssl_server_credentials = _credentials
