"""TCP relays on loopback, whose routes can be cut, or can silently drop data."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable
from contextlib import suppress


class Route:
    """One way to a port. ``silent`` can have "up" and "down": the directions in which nothing arrives."""

    def __init__(self, port: int) -> None:
        self.port = port
        self.silent: set[str] = set()
        self.connections = 0
        """How many it has accepted so far."""
        self._is_cut = False
        self._sockets: set[socket.socket] = set()

    def cut(self) -> None:
        """End all connections, and refuse new ones."""
        self._is_cut = True
        for end in list(self._sockets):
            _hang_up(end)

    def heal(self) -> None:
        if self.silent:  # these connections have lost data
            self.cut()
        self.silent = set()
        self._is_cut = False

    def carry(self, near: socket.socket) -> None:
        with near, suppress(OSError):
            if self._is_cut:
                return
            with socket.create_connection(("127.0.0.1", self.port)) as far:
                self.connections += 1
                self._sockets |= {near, far}
                back = threading.Thread(target=self._copy, args=(far, near, "down"), daemon=True)
                back.start()
                self._copy(near, far, "up")
                back.join()
                self._sockets -= {near, far}

    def _copy(self, source: socket.socket, sink: socket.socket, direction: str) -> None:
        with suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(65536):
                if direction not in self.silent:
                    sink.sendall(data)
        if direction not in self.silent:
            _hang_up(sink)


class Relay:
    """Listens at ``port``, or at a free one. ``choose`` gets the caller's port, and returns the connection's route."""

    def __init__(self, choose: Callable[[int], Route], port: int = 0) -> None:
        self._choose = choose
        self._routes: set[Route] = set()
        self._listener = socket.create_server(("127.0.0.1", port))
        self.port = self._listener.getsockname()[1]
        self.address = f"127.0.0.1:{self.port}"
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self) -> None:
        _hang_up(self._listener)
        self._listener.close()
        for route in list(self._routes):
            route.cut()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                near, (_, caller) = self._listener.accept()
                route = self._choose(caller)
                self._routes.add(route)
                threading.Thread(target=route.carry, args=(near,), daemon=True).start()


def _hang_up(end: socket.socket) -> None:
    with suppress(OSError):
        end.shutdown(socket.SHUT_RDWR)
