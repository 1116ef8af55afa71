"""Machines on one switch: a network namespace for each, and one for the switch. Nothing touches the real network.

The namespaces have no names, and end with the test's process. A machine reaches the test's own loopback only through
:meth:`Machine.forward`, so a worker in it can use the worker.toml of a local cluster unchanged::

    with Lan(2) as lan:
        for machine in lan.machines:
            machine.forward(coordinator_port)
            subprocess.Popen([*machine.prefix, "keyquorum-worker", "run", ...], env=os.environ | machine.variables)

Workers that share the test's namespace need none of this: their tunnels meet at 127.0.0.1.
"""

from __future__ import annotations

import contextlib
import os
import select
import shutil
import socket
import subprocess
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from typing import Any

from keyquorum_gpu_worker.jobs.network.settings import ADDRESS_VARIABLE
from keyquorum_gpu_worker.sandbox import kernel

_PATH = f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin"
_ALL_PROTOCOLS = 3
_SO_RCVBUFFORCE = 33


@cache
def lacking() -> str:
    """Why this machine cannot run such tests. It is empty if it can."""
    if missing := [name for name in ("ip", "nsenter", "wireguard-go") if not shutil.which(name, path=_PATH)]:
        return f"this needs {', '.join(missing)}"
    try:
        os.close(os.open("/dev/net/tun", os.O_RDWR))
        Lan(1).close()
    except (OSError, subprocess.CalledProcessError) as error:
        return f"this needs root, network namespaces, bridges and /dev/net/tun: {error}"
    return ""


def require() -> None:
    import pytest  # the benchmark does without it

    if lacking():
        pytest.skip(lacking())


def _in_new_thread[T](work: Callable[[], T]) -> T:
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(work).result()


class Namespace:
    def __init__(self, stack: contextlib.ExitStack) -> None:
        def make() -> int:
            kernel.unshare(kernel.CLONE_NEWNET)
            return os.open("/proc/thread-self/ns/net", os.O_RDONLY)

        self._stack = stack
        self._descriptor = _in_new_thread(make)
        stack.callback(os.close, self._descriptor)
        self.path = f"/proc/{os.getpid()}/fd/{self._descriptor}"
        self.prefix = ("nsenter", f"--net={self.path}")
        """Put it before a command. The command keeps the process id."""

    def enter(self) -> None:
        """Move this thread, with the threads and processes that it starts later."""
        kernel.enter_namespace(self._descriptor, kernel.CLONE_NEWNET)

    def call[T](self, work: Callable[..., T], *arguments: Any) -> T:
        return _in_new_thread(lambda: (self.enter(), work(*arguments))[1])

    def ip(self, *lines: str) -> None:
        command = [*self.prefix, "ip", "-batch", "-"]
        subprocess.run(command, input="\n".join(lines), text=True, check=True, env={"PATH": _PATH})


class Machine(Namespace):
    def __init__(self, stack: contextlib.ExitStack, switch: Namespace, number: int) -> None:
        super().__init__(stack)
        self._switch, self._port = switch, f"port{number}"
        self.address = f"192.0.2.{number + 1}"
        self.variables = {ADDRESS_VARIABLE: self.address}
        switch.ip(
            f"link add {self._port} type veth peer name eth0 netns {self.path}",
            f"link set {self._port} master switch up",
        )
        self.ip("link set lo up", f"address add {self.address}/24 dev eth0", "link set eth0 up")

    def cut(self) -> None:
        """The switch drops this machine's packets. What :meth:`forward` carries still arrives."""
        self._switch.ip(f"link set {self._port} nomaster")

    def mend(self) -> None:
        self._switch.ip(f"link set {self._port} master switch")

    def forward(self, port: int) -> None:
        """127.0.0.1:port in this machine leads to the same port of the test."""
        listener = self._stack.enter_context(self.call(socket.create_server, ("127.0.0.1", port)))

        def accept() -> None:
            with contextlib.suppress(OSError):
                while True:
                    threading.Thread(target=_relay, args=(listener.accept()[0], port), daemon=True).start()

        threading.Thread(target=accept, daemon=True).start()
        self._stack.callback(listener.shutdown, socket.SHUT_RDWR)

    @contextlib.contextmanager
    def recording(self) -> Iterator[list[bytes]]:
        """The Ethernet frames that the machine's host sees at its port. The list grows during the block."""

        def listen() -> socket.socket:
            tap = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0)
            tap.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, 256 << 20)
            tap.bind((self._port, _ALL_PROTOCOLS))
            return tap

        frames: list[bytes] = []
        over = threading.Event()

        def record() -> None:
            while True:
                last = over.is_set()
                try:
                    frames.append(tap.recv(1 << 17))
                except TimeoutError:
                    if last:
                        return

        with self._switch.call(listen) as tap, ThreadPoolExecutor(1) as thread:
            tap.settimeout(0.05)
            recorded = thread.submit(record)
            try:
                yield frames
            finally:
                over.set()
                recorded.result()


def _relay(caller: socket.socket, port: int) -> None:
    with contextlib.suppress(OSError), caller, socket.create_connection(("127.0.0.1", port)) as server:
        for each in (caller, server):
            each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        poll, ends = select.poll(), {caller.fileno(): (caller, server), server.fileno(): (server, caller)}
        for descriptor in ends:
            poll.register(descriptor, select.POLLIN)
        while True:
            for descriptor, _ in poll.poll():
                source, sink = ends[descriptor]
                if not (data := source.recv(1 << 16)):
                    return
                sink.sendall(data)


class Lan(contextlib.ExitStack):
    def __init__(self, count: int) -> None:
        super().__init__()
        with contextlib.ExitStack() as unfinished:
            unfinished.callback(self.close)
            switch = Namespace(self)
            switch.ip("link add switch type bridge", "link set switch up")
            self.machines = [Machine(self, switch, number) for number in range(count)]
            unfinished.pop_all()
