"""Gives a store on local disk signed URLs, as S3 has them (docs/spec/data-store.md).

Blocks are ciphertext that their readers verify, so the listener speaks plain HTTP: the kernel sends a file without a
copy. Each connection has a thread, which holds Python's interpreter lock only between system calls.
"""

from __future__ import annotations

import contextlib
import hmac
import os
import re
import secrets
import socket
import struct
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from http import HTTPStatus
from io import BufferedReader
from pathlib import Path
from typing import Final

from keyquorum_coordinator.storage.objects import URL_SECONDS, Objects
from keyquorum_core.cache import Cache
from keyquorum_core.datasets.body import BLOCK_BYTES
from keyquorum_core.encoding.transcript import transcript
from keyquorum_core.errors import MalformedError, Reason, UnavailableError
from keyquorum_runtime.blocks.checks import CHECK_HEADER, check_of
from keyquorum_runtime.blocks.layout import SAME_HOST
from keyquorum_runtime.disk.uncached import aligned_memory
from keyquorum_runtime.listeners.ports import parse_address

_CONNECTIONS: Final = 48  # each can hold a block. A caller that is turned away uses the coordinator's calls
_OPEN_URLS: Final = 8192  # a caller whose URL was forgotten uses the calls too
_SPARE_BUFFERS: Final = 8  # new pages for a block take longer than receiving several
_HEAD_BYTES: Final = 4096
_IDLE_SECONDS: Final = 10.0
_STALL_SECONDS: Final = 30.0
_REQUEST: Final = re.compile(
    rb"(GET|PUT) /((?:jobs|data|software)(?:/[a-z0-9-]{1,64}){3,4})"
    rb"\?until=([0-9]{1,12})&signature=([0-9a-f]{64}) HTTP/1\.[01]"
)
_LENGTH: Final = re.compile(rb"\r\ncontent-length: ([0-9]{1,8})\r\n")
_CHECK: Final = re.compile(rb"\r\n%s: ([0-9a-f]{56})\r\n" % CHECK_HEADER.encode())


def read_head(head: bytes) -> tuple[str, str, str, str, int, str]:
    """Method, path, end, signature, length and check of a request. Raises :class:`MalformedError`."""
    request = _REQUEST.fullmatch(head.partition(b"\r\n")[0])
    if request is None or len(head) > _HEAD_BYTES or not head.endswith(b"\r\n\r\n"):
        raise MalformedError(Reason.MALFORMED, "this is not a request for a block")
    length, check = _LENGTH.search(head.lower()), _CHECK.search(head.lower())
    method, path, until, signature = (each.decode() for each in request.groups())
    return method, path, until, signature, int(length[1]) if length else 0, check[1].decode() if check else ""


class BlockListener:
    """Listens from its creation until :meth:`stop`, and makes ``objects`` sign URLs for it.

    ``url`` is how callers reach ``address``, if not directly. Raises :class:`UnavailableError`."""

    def __init__(
        self, objects: Objects, folder: Path, address: str, url: str = "", clock: Callable[[], float] = time.time
    ) -> None:
        host, port = parse_address(address, "blocks_listen")
        name = host.strip("[]")
        try:
            self._socket = socket.create_server((name, port), family=socket.AF_INET6 if ":" in name else socket.AF_INET)
        except OSError as error:
            raise UnavailableError(Reason.UNAVAILABLE, f"cannot listen at {address}", actual=error.strerror) from None
        begin = SAME_HOST if host in ("0.0.0.0", "[::]") else f"http://{host}:"  # noqa: S104 - only compared
        self.url = url.rstrip("/") or f"{begin}{self._socket.getsockname()[1]}"
        self._objects, self._folder, self._clock = objects, folder, clock
        self._secret = secrets.token_bytes(32)
        self._open: dict[socket.socket, threading.Thread] = {}
        self._writable: Cache[str, str] = Cache(_OPEN_URLS)
        """The object that may be written in each place of a block."""
        self._lock = threading.Lock()
        self._writing: dict[str, bool] = {}
        """The places that are being written, and whether their blocks are still wanted."""
        self._spare: deque[memoryview] = deque(maxlen=_SPARE_BUFFERS)
        self._stopped = threading.Event()
        self._accepting = threading.Thread(target=self._accept, name="block-listener", daemon=True)
        self._accepting.start()
        objects.sign_with(self._sign, self._end_urls)

    def stop(self) -> None:
        """Close all connections, and wait for their threads."""
        self._stopped.set()
        _hang_up(self._socket)
        self._accepting.join(_IDLE_SECONDS)
        self._socket.close()
        for connection, thread in self._open.copy().items():
            _hang_up(connection)
            thread.join(_STALL_SECONDS)

    def _mac(self, *parts: str) -> bytes:
        return hmac.digest(self._secret, transcript("keyquorum/v1/block-url", *map(str.encode, parts)), "sha256")

    def _sign(self, path: str, write: bool) -> str:
        until = str(int(self._clock()) + URL_SECONDS)
        signature = self._mac("PUT" if write else "GET", path, until).hex()
        url = f"{self.url}/{path}?until={until}&signature={signature}"  # for programs
        if not write:
            return url
        with self._lock:
            self._writable[_place_of(path)] = path
        return f"{url}#{self._mac('check', path, until).hex()}"

    def _end_urls(self, prefix: str) -> None:
        below = prefix.rstrip("/") + "/"
        with self._lock:
            for place in [each for each in self._writable if each.startswith(below)]:
                del self._writable[place]
            self._writing |= {each: False for each in self._writing if each.startswith(below)}

    def _accept(self) -> None:
        while not self._stopped.is_set():
            try:
                connection, _ = self._socket.accept()
            except OSError:
                self._stopped.wait(0.1)  # the process may have no free file descriptor
                continue
            if len(self._open) >= _CONNECTIONS:
                connection.close()
                continue
            self._open[connection] = thread = threading.Thread(target=self._serve, args=(connection,), daemon=True)
            try:
                thread.start()
            except RuntimeError:  # the process may have no free thread
                del self._open[connection]
                connection.close()

    def _serve(self, connection: socket.socket) -> None:
        try:
            with (
                connection,
                BufferedReader(socket.SocketIO(connection, "rb"), _HEAD_BYTES) as incoming,
                contextlib.suppress(OSError),
            ):
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                while (refusal := self._answer(connection, incoming)) is None:
                    pass
                _reply(connection, refusal, 0)
        finally:
            del self._open[connection]

    @contextlib.contextmanager
    def _memory(self, length: int) -> Iterator[memoryview]:
        """Memory for one block. It may have old content."""
        try:
            buffer = self._spare.pop()
        except IndexError:
            buffer = aligned_memory(BLOCK_BYTES)
        with buffer[:length] as block:
            yield block
        self._spare.append(buffer)

    def _answer(self, connection: socket.socket, incoming: BufferedReader[socket.SocketIO]) -> HTTPStatus | None:
        """Serve one request, or return the status that ends the connection."""
        try:
            method, path, until, signature, length, check = read_head(_head(connection, incoming))
        except MalformedError:
            return HTTPStatus.BAD_REQUEST
        # Only the coordinator's calls decide who may read or write an object.
        if not hmac.compare_digest(self._mac(method, path, until).hex(), signature):
            return HTTPStatus.FORBIDDEN
        # The caller may have lost its right since.
        if int(until) < self._clock():
            return HTTPStatus.FORBIDDEN
        connection.settimeout(_STALL_SECONDS)
        if method == "GET":
            return self._get(connection, path)
        if not check or length > BLOCK_BYTES:
            return HTTPStatus.BAD_REQUEST
        with self._memory(length) as block:
            if _receive(connection, incoming, block) != length:
                return HTTPStatus.BAD_REQUEST
            # Someone on the network could change the block, or use the URL for other bytes.
            expected = check_of(self._mac("check", path, until), [block], bytes.fromhex(check[:24]))
            if not hmac.compare_digest(expected, check):
                return HTTPStatus.FORBIDDEN
            return self._put(connection, path, block)

    def _get(self, connection: socket.socket, path: str) -> HTTPStatus | None:
        try:
            file = (self._folder / path).open("rb", buffering=0)
        except OSError:
            return HTTPStatus.NOT_FOUND
        with file:
            _reply(connection, HTTPStatus.OK, os.fstat(file.fileno()).st_size)
            connection.sendfile(file)
        return None

    def _put(self, connection: socket.socket, path: str, block: memoryview) -> HTTPStatus | None:
        place = _place_of(path)
        with self._lock:
            # Two writers would both find the place empty.
            if place in self._writing:
                return HTTPStatus.CONFLICT
            self._writing[place] = True
        try:
            refusal = self._store(place, path, block)
        except OSError:
            return HTTPStatus.INSUFFICIENT_STORAGE
        finally:
            with self._lock:
                del self._writing[place]
        if refusal is None:
            _reply(connection, HTTPStatus.OK, 0)
        return refusal

    def _store(self, place: str, path: str, block: memoryview) -> HTTPStatus | None:
        found = self._folder / place
        # A URL must not destroy what is complete by now. And with other digests, one block could fill the disk.
        if found.is_file() or (found.is_dir() and os.listdir(found)):
            return HTTPStatus.CONFLICT
        # Its upload was replaced or deleted. No limit would count this object, and no one would delete it.
        if self._writable.get(place) != path:
            return HTTPStatus.GONE
        self._objects.put_durable(path, block)
        with self._lock:
            self._writable.pop(place, None)
            if self._writing[place]:
                return None
        (self._folder / path).unlink(missing_ok=True)
        return HTTPStatus.GONE


def _place_of(path: str) -> str:
    """What can hold only one block. The name of a data set's block ends in a digest, which its writer chooses."""
    return path.rpartition("/")[0] if path.startswith("data/") else path


def _head(connection: socket.socket, incoming: BufferedReader[socket.SocketIO]) -> bytes:
    """The head of the next request. A stranger cannot keep a connection by sending it slowly."""
    head, end = b"", time.monotonic() + _IDLE_SECONDS
    while not head.endswith(b"\r\n\r\n") and len(head) < _HEAD_BYTES:
        connection.settimeout(max(0.001, end - time.monotonic()))
        ready = incoming.peek(1)
        if not ready or time.monotonic() > end:
            raise ConnectionAbortedError
        head += incoming.read(ready.find(b"\n") + 1 or len(ready))
    return head


def _receive(connection: socket.socket, incoming: BufferedReader[socket.SocketIO], block: memoryview) -> int:
    """Fill ``block``, usually in one system call. With Python's own timeout, each few packets would need two."""
    count = incoming.readinto(block[: len(incoming.peek(1))]) if len(block) else 0  # what came with the head
    connection.settimeout(None)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("ll", int(_STALL_SECONDS), 0))
    while count < len(block) and (more := connection.recv_into(block[count:], 0, socket.MSG_WAITALL)):
        count += more
    connection.settimeout(_STALL_SECONDS)
    return count


def _reply(connection: socket.socket, status: HTTPStatus, length: int) -> None:
    closing = "" if status is HTTPStatus.OK else "Connection: close\r\n"
    connection.sendall(f"HTTP/1.1 {status.value} {status.phrase}\r\n{closing}Content-Length: {length}\r\n\r\n".encode())


def _hang_up(connection: socket.socket) -> None:
    with contextlib.suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)
