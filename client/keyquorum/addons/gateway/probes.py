"""Answers ``/healthz``, ``/readyz`` and ``/metrics``, on a listener of their own. They need no token."""

from __future__ import annotations

from typing import Final

from prometheus_client import CONTENT_TYPE_LATEST, generate_latest

from keyquorum.addons.gateway.calls import GatewayMetrics
from keyquorum.addons.gateway.http import GatewayResponse, RequestHead
from keyquorum.addons.gateway.keys import Keyring
from keyquorum_core.errors import KeyquorumError

_TEXT: Final = "text/plain; charset=utf-8"


class Probes:
    """Each request is answered from its head, so nobody can make this listener read a body."""

    def __init__(self, keyring: Keyring, metrics: GatewayMetrics) -> None:
        self._keyring = keyring
        self._metrics = metrics

    def admit(self, head: RequestHead) -> GatewayResponse:
        match head.target.partition("?")[0]:
            case "/healthz":
                return GatewayResponse(200, b"ok\n", _TEXT)
            case "/readyz":
                return self._readiness()
            case "/metrics":
                return GatewayResponse(200, generate_latest(self._metrics.registry), CONTENT_TYPE_LATEST)
        return GatewayResponse(404, b"this listener has /healthz, /readyz and /metrics\n", _TEXT)

    async def answer(self, head: RequestHead, body: bytes) -> GatewayResponse:
        return self.admit(head)

    def refuse(self, head: RequestHead, status: int, error: KeyquorumError) -> GatewayResponse:
        return GatewayResponse(status, f"{error}\n".encode(), _TEXT)

    def _readiness(self) -> GatewayResponse:
        problems = {"configuration": self._keyring.problem}
        problems |= {f"key {name}": key.problem for name, key in self._keyring.keys.items()}
        lines = [f"{what}: {error.reason}\n" for what, error in problems.items() if error is not None]
        return GatewayResponse(503 if lines else 200, "".join(lines).encode() or b"ok\n", _TEXT)
