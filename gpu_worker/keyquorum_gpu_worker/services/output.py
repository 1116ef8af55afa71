"""Sends the output of a service's command to its owner, encrypted like a job's live log (docs/spec/service.md)."""

from __future__ import annotations

import asyncio
import os
import secrets
import select
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, NoReturn

from keyquorum_core.errors import KeyquorumError
from keyquorum_core.job.live_artifacts import MAX_PIECE, seal_piece
from keyquorum_protos.v1.coordinator_pb2 import LogPiece

_PIPE_BYTES: Final = 1 << 20  # the most that a program without privileges can give a pipe


class ServiceLog:
    """The output of one version. A command never waits for the coordinator: only the end of unsent output is kept."""

    def __init__(self, key: bytes, service_id: str, send: Callable[[LogPiece], Awaitable[None]]) -> None:
        self._key = key
        self._service_id = service_id
        self._send = send
        self._name = secrets.token_hex(32)
        self._lock = threading.Lock()
        self._unsent = bytearray()
        self._size = 0
        self._unconfirmed: LogPiece | None = None

    def write(self, data: bytes) -> None:
        """Any thread may call this."""
        with self._lock:
            self._size += len(data)
            self._unsent += data
            del self._unsent[:-MAX_PIECE]

    def note(self, text: str) -> None:
        """Add a line of the agent's own."""
        self.write(f"[keyquorum: {text}]\n".encode(errors="replace"))

    async def send_regularly(self, pause: Callable[[], float]) -> NoReturn:
        while True:
            await asyncio.sleep(pause())
            await self.send()

    async def send(self) -> None:
        """Send what is new. After an error, the next call repeats the same piece, which may have been stored."""
        with suppress(KeyquorumError):
            if self._unconfirmed is not None:
                await self._send(self._unconfirmed)
            self._unconfirmed = self._next_piece()
            if self._unconfirmed is not None:
                await self._send(self._unconfirmed)
            self._unconfirmed = None

    def _next_piece(self) -> LogPiece | None:
        with self._lock:
            text, offset = bytes(self._unsent), self._size - len(self._unsent)
            self._unsent.clear()
        if not text:
            return None
        content = seal_piece(self._key, self._service_id, self._name, offset, text)
        return LogPiece(signer=self._name, offset=offset, content=content)


class CommandOutput:
    """Reads the pipe into which the commands of all versions write. It has a thread, so that a stalled agent does not
    stall its command."""

    def __init__(self, pipe: int | None) -> None:
        self._pipe = pipe
        self._lock = threading.Lock()
        self._log: ServiceLog | None = None
        if pipe is not None:
            os.set_blocking(pipe, False)
            threading.Thread(target=self._follow, args=(pipe,), name="output", daemon=True).start()

    def direct_to(self, log: ServiceLog | None) -> None:
        """Give ``log`` all further output. None discards it."""
        if self._pipe is not None:
            self._catch_up(self._pipe)
        self._log = log

    def _catch_up(self, pipe: int) -> bool:
        """Pass on what is in the pipe. Returns false at its end."""
        with self._lock:
            try:
                data = os.read(pipe, _PIPE_BYTES)
            except BlockingIOError:
                return True
            if self._log is not None:
                self._log.write(data)
        return bool(data)

    def _follow(self, pipe: int) -> None:
        while self._catch_up(pipe):
            select.select([pipe], [], [])
