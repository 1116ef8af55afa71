"""Simulates a distant server on one machine: a relay process that forwards all bytes with a delay.

``python -m benchmarks.support.distance LISTEN TO`` accepts connections at one local port and forwards them to another.
Each line on its standard input sets the new delay in milliseconds, one way. It stops at the end of its input.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import subprocess
import sys
from types import TracebackType
from typing import IO, TYPE_CHECKING, Self

from keyquorum_runtime.listeners.ports import choose_port

if TYPE_CHECKING:
    from keyquorum_local.layout import Layout

_CHUNK = 1 << 18


def move_away(layout: Layout, name: str) -> tuple[int, int]:
    """Makes a custodian listen at another port than in the roster. Returns both ports."""
    path = layout.custodian(name) / "custodian.toml"
    config, port = path.read_text(), choose_port()
    address = re.search(r'^listen = "127\.0\.0\.1:(\d+)"$', config, re.MULTILINE)
    assert address is not None
    path.write_text(config.replace(address[0], f'listen = "127.0.0.1:{port}"'))
    return int(address[1]), port


class Distance:
    """Starts a relay, and stops it at the end of the context. ``one_way`` is the delay in milliseconds."""

    def __init__(self, listen: int, to: int) -> None:
        self._command = [sys.executable, "-m", "benchmarks.support.distance", str(listen), str(to)]
        self._process: subprocess.Popen[str] | None = None

    def __enter__(self) -> Self:
        self._process = subprocess.Popen(self._command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        assert self._pipes()[1].readline() == "ready\n", "the relay did not start"
        return self

    def set(self, one_way: float) -> None:
        """Changes the delay. It applies when this returns."""
        commands, answers = self._pipes()
        commands.write(f"{one_way}\n")
        commands.flush()
        assert answers.readline() == "set\n", "the relay stopped"

    def _pipes(self) -> tuple[IO[str], IO[str]]:
        process = self._process
        assert process is not None
        assert process.stdin is not None
        assert process.stdout is not None
        return process.stdin, process.stdout

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        commands, answers = self._pipes()
        commands.close()
        if self._process is not None:
            self._process.wait()
        answers.close()


class _Relay:
    def __init__(self, to: int) -> None:
        self._to = to
        self._seconds = 0.0
        self._connections: set[asyncio.Task[None]] = set()

    async def serve(self, listen: int) -> None:
        loop = asyncio.get_running_loop()
        server = await asyncio.start_server(self._connected, "127.0.0.1", listen)
        print("ready", flush=True)
        async with server:
            while line := await loop.run_in_executor(None, sys.stdin.readline):
                self._seconds = float(line) / 1000
                print("set", flush=True)
            for task in self._connections:
                task.cancel()

    async def _connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._connections.add(task)
        try:
            onward_reader, onward_writer = await asyncio.open_connection("127.0.0.1", self._to)
            await asyncio.gather(self._carry(reader, onward_writer), self._carry(onward_reader, writer))
        except (OSError, asyncio.CancelledError):
            pass
        finally:
            self._connections.discard(task)
            writer.close()

    async def _carry(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Forwards all data in order, each piece after the delay, and then the end of the stream."""
        loop = asyncio.get_running_loop()
        under_way: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()

        async def arrive() -> None:
            while True:
                due, data = await under_way.get()
                if (left := due - loop.time()) > 0:
                    await asyncio.sleep(left)
                if not data:
                    return
                writer.write(data)

        arriving = asyncio.create_task(arrive())
        try:
            while data := await reader.read(_CHUNK):
                under_way.put_nowait((loop.time() + self._seconds, data))
            under_way.put_nowait((loop.time() + self._seconds, b""))
            await arriving
        finally:
            arriving.cancel()
            with contextlib.suppress(OSError):
                writer.close()


if __name__ == "__main__":
    asyncio.run(_Relay(int(sys.argv[2])).serve(int(sys.argv[1])))
