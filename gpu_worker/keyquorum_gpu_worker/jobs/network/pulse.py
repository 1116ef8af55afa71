"""Sends one byte to every other rank each second, through the tunnel, and notes who was heard.

WireGuard delivers a packet with a rank's address only if it came from that rank's key, and never twice. So the host
can silence a rank, but cannot make a cut link look alive.
"""

from __future__ import annotations

import contextlib
import select
import socket
import threading
import time

from keyquorum_gpu_worker.jobs.network.layout import PULSE_PORT, address_of

_SECONDS = 1.0


class Pulse:
    """Of two ranks, the lower one calls first. If both began a handshake at once, each would void the other's, and
    WireGuard would try again only after five seconds."""

    def __init__(self, channel: socket.socket, rank: int, nodes: int) -> None:
        self._channel = channel
        channel.setblocking(False)
        self._rank = rank
        self._others = {(address_of(other), PULSE_PORT): other for other in range(nodes) if other != rank}
        self._heard: dict[int, float] = {}
        self._changed = threading.Condition()
        self._calling = False
        self._closed = False
        self._thread = threading.Thread(target=self._run, name="pulse", daemon=True)
        self._thread.start()

    def wait(self, seconds: float) -> list[int]:
        """Call the higher ranks. Returns those of all ranks that were not heard in this time."""
        self._calling = True
        self._send_all()
        with self._changed:
            self._changed.wait_for(lambda: self._closed or len(self._heard) == len(self._others), seconds)
            return [other for other in self._others.values() if other not in self._heard]

    def silent(self, seconds: float) -> list[int]:
        """The ranks that were heard once, but not in the last ``seconds``."""
        with self._changed:
            return sorted(other for other, last in self._heard.items() if time.monotonic() - last > seconds)

    def close(self) -> None:
        with self._changed:
            self._closed = True
            self._changed.notify_all()
        with contextlib.suppress(OSError):  # it wakes the thread, and then reports that UDP has no connection
            self._channel.shutdown(socket.SHUT_RDWR)
        self._thread.join()

    def _run(self) -> None:
        due, poll = 0.0, select.poll()
        poll.register(self._channel, select.POLLIN)
        while not self._closed:
            if time.monotonic() >= due:
                self._send_all()
                due = time.monotonic() + _SECONDS
            poll.poll(1000 * max(due - time.monotonic(), 0))
            try:
                sender = self._channel.recvfrom(1)[1]
            except OSError:
                continue
            if sender not in self._others:
                time.sleep(0.001)  # the job must not keep the worker busy
                continue
            if self._others[sender] not in self._heard:
                self._send(sender)
            with self._changed:
                self._heard[self._others[sender]] = time.monotonic()
                self._changed.notify_all()

    def _send_all(self) -> None:
        for place, other in self._others.items():
            if other in self._heard or (self._calling and other > self._rank):
                self._send(place)

    def _send(self, place: tuple[str, int]) -> None:
        with contextlib.suppress(OSError):  # the other side notices the silence
            self._channel.sendto(b".", place)
