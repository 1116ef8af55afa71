"""Answers ``/readyz`` for load balancers, on the port of the metrics.

``/readyz?or-needed`` is for those that drop every replica that fails, such as a Service in Kubernetes. It also passes
while a replica needs connections although it is not ready.
"""

from __future__ import annotations

import asyncio
import math
import secrets
import time
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager, suppress
from typing import Final, NamedTuple
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

from prometheus_client import CollectorRegistry

from keyquorum_coordinator.config import CoordinatorConfig
from keyquorum_coordinator.metrics import MetricsListener
from keyquorum_coordinator.server.availability import Availability

_SIGNAL_FILE: Final = "ready.lock"  # backups leave out files with this suffix
_SIGNAL_SECONDS: Final = 1.0
_SIGNAL_LASTS: Final = 3.5


class ProbeAnswer(NamedTuple):
    """``cause`` says why the coordinator is not ready, and is empty if it is."""

    cause: str
    is_needed: bool


def with_readiness(answer: Callable[[], ProbeAnswer], metrics: WSGIApplication) -> WSGIApplication:
    """Adds the path to the application that serves the metrics."""

    def application(request: WSGIEnvironment, start: StartResponse) -> Iterable[bytes]:
        if request["PATH_INFO"] != "/readyz":
            return metrics(request, start)
        cause, is_needed = answer()
        passes = not cause or (is_needed and request.get("QUERY_STRING") == "or-needed")
        headers = [("Content-Type", "text/plain"), ("Cache-Control", "no-store")]
        start("200 OK" if passes else "503 Service Unavailable", headers)
        return [f"not ready: {cause}\n".encode() if cause else b"ok\n"]

    return application


@asynccontextmanager
async def answering_without_roster(address: str) -> AsyncIterator[None]:
    """Answers at ``address``, if there is one, while only the board is open. Members need it to make a roster."""
    if not address:
        yield
        return
    answer = ProbeAnswer("it has no valid roster", is_needed=True)
    listener = MetricsListener(address, CollectorRegistry(), lambda metrics: with_readiness(lambda: answer, metrics))
    try:
        yield
    finally:
        await asyncio.to_thread(listener.close)


class Replicas:
    """Whether another coordinator with this folder is ready. The database cannot tell, because it may be what failed.

    Each ready replica keeps writing a new random value to one file, so their clocks do not matter."""

    def __init__(self, config: CoordinatorConfig, availability: Availability) -> None:
        self._file = config.path(_SIGNAL_FILE)
        self._is_alone = not config.may_have_replicas
        self._availability = availability
        self._value: bytes | None = None
        self._looked_at = self._other_ready_at = -math.inf

    def answer(self) -> ProbeAnswer:
        """A replica is needed if custodians must connect to it, or if callers would otherwise get no answer at all."""
        now = time.monotonic()
        # A replica that has lost the folder too knows nothing about the others.
        is_last = self._is_alone or now - self._looked_at < _SIGNAL_LASTS <= now - self._other_ready_at
        return ProbeAnswer(self._availability.cause, is_last or self._availability.awaits_tunnels)

    async def run(self) -> None:
        """Runs until it is cancelled."""
        while True:
            with suppress(OSError):
                await asyncio.to_thread(self._exchange)
            await asyncio.sleep(_SIGNAL_SECONDS)

    def _exchange(self) -> None:
        value = self._file.read_bytes() if self._file.exists() else b""
        if value != self._value:  # the first look cannot rule out that another is ready
            self._other_ready_at = time.monotonic()
        self._value = value
        self._looked_at = time.monotonic()
        if not self._availability.cause:
            self._value = secrets.token_bytes(16)
            self._file.write_bytes(self._value)
