"""The caller for the floors: it sends a request to n servers, and verifies and opens the first k answers.

The empty floor (without cryptography) and the crypto floor use the same loop, with unary calls and with ordered
streams.
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
import time
from collections.abc import Iterable, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import grpc.aio
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from benchmarks.support.floor_server import INFO, SIGNING_SEED, STREAM, UNARY
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_runtime.tls import connections as tls
from keyquorum_runtime.tls.certificates import self_signed

_VERIFY = Ed25519PrivateKey.from_private_bytes(SIGNING_SEED).public_key()


class Floor:
    """Runs ``count`` server processes of one kind, with channels to them. It is an async context manager."""

    def __init__(self, kind: str, count: int, scratch: Path) -> None:
        self.kind, self.count, self._scratch = kind, count, scratch
        self.channels: list[grpc.aio.Channel] = []
        self.recipient = RecipientKey.generate()
        self._stack = AsyncExitStack()
        self._processes: list[subprocess.Popen[str]] = []
        self._unary: list[Any] = []
        self._streams: list[_Stream] = []

    async def __aenter__(self) -> Floor:
        now = int(time.time())
        server = self_signed("floor", "custodian", "floor", now=now)
        client = self_signed("floor", "coordinator", "floor", now=now)
        self._scratch.mkdir(parents=True, exist_ok=True)
        for name, data in (
            ("server.pem", server.certificate),
            ("server.key", server.key),
            ("client.pem", client.certificate),
        ):
            (self._scratch / name).write_bytes(data)
        command = [sys.executable, "-m", "benchmarks.support.floor_server", self.kind, str(self._scratch)]
        self._processes = [
            subprocess.Popen(command, stdout=subprocess.PIPE, text=True)  # noqa: ASYNC220
            for _ in range(self.count)
        ]
        for process in self._processes:
            assert process.stdout is not None
            port = int((await asyncio.to_thread(process.stdout.readline)).strip())
            channel = tls.open_channel(
                f"127.0.0.1:{port}", client, [server.certificate], tls.dns_name("floor", "custodian", "floor")
            )
            await self._stack.enter_async_context(channel)
            self.channels.append(channel)
            self._unary.append(channel.unary_unary(UNARY))
            self._streams.append(_Stream(channel))
        return self

    async def __aexit__(self, *exc: object) -> None:
        for stream in self._streams:
            stream.close()
        await self._stack.aclose()
        for process in self._processes:
            process.terminate()
        for process in self._processes:
            await asyncio.to_thread(process.wait)
            assert process.stdout is not None
            process.stdout.close()

    @property
    def pids(self) -> list[int]:
        return [process.pid for process in self._processes]

    def request(self, size: int, plaintext: int) -> bytes:
        """Makes a request of ``size`` bytes. Its answer contains ``plaintext`` sealed bytes."""
        key = self.recipient.public
        head = len(key).to_bytes(4, "big") + key + plaintext.to_bytes(4, "big")
        return head + bytes(max(0, size - len(head)))

    def _accept(self, answer: bytes) -> None:
        if self.kind == "crypto":
            _VERIFY.verify(answer[:64], answer[64:])
            self.recipient.open(answer[64:], INFO)

    async def unary(self, request: bytes, quorum: int) -> None:
        """Sends a request to all servers with unary calls. Returns when ``quorum`` answers are verified and opened."""
        calls = [call(request) for call in self._unary]
        for finished, answer in enumerate(asyncio.as_completed(calls), 1):
            self._accept(await answer)
            if finished == quorum:
                break

    async def streams(self, request: bytes, quorum: int) -> None:
        """As :meth:`unary`, over the ordered streams."""
        answers = await self.send(request)
        for _ in range(quorum):
            self._accept(await answers.get())

    async def send(
        self, request: bytes, servers: Iterable[int] | None = None, answers: asyncio.Queue[bytes] | None = None
    ) -> asyncio.Queue[bytes]:
        """Sends a request over the ordered streams, by default to all servers. Their answers arrive in the queue."""
        answers = asyncio.Queue() if answers is None else answers
        for server in range(self.count) if servers is None else servers:
            await self._streams[server].send(request, answers)
        return answers


class _Stream:
    """One ordered stream. Answers arrive in the order of the requests."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self._call: Any = channel.stream_stream(STREAM)()
        self._waiting: asyncio.Queue[asyncio.Queue[bytes]] = asyncio.Queue()
        self._writing = asyncio.Lock()  # gRPC allows only one write at a time
        self._reader = asyncio.create_task(self._read())

    async def send(self, request: bytes, answers: asyncio.Queue[bytes]) -> None:
        async with self._writing:
            self._waiting.put_nowait(answers)
            await self._call.write(request)

    async def _read(self) -> None:
        while (answer := await self._call.read()) is not grpc.aio.EOF:
            (await self._waiting.get()).put_nowait(answer)

    def close(self) -> None:
        self._reader.cancel()
        self._call.cancel()


def percentile(samples: Sequence[float], share: float) -> float:
    """Returns the nearest-rank percentile, in the unit of the samples."""
    ordered = sorted(samples)
    return ordered[min(len(ordered) - 1, int(share * len(ordered)))]
