"""Finds out whether the coordinator can reach a custodian that no roster names yet."""

from __future__ import annotations

import asyncio
import hashlib
import math
import time
from typing import Final

from keyquorum_coordinator.config import CoordinatorConfig
from keyquorum_core.cache import Cache
from keyquorum_core.joining.request import JoinRequest
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.tls.connections import TlsIdentity, connector, dns_name

_SECONDS: Final = 5
_RECENT_SECONDS: Final = 10
_MAX_CALLERS: Final = 4096


class Newcomers:
    """A newcomer without an open port calls the coordinator, so its calls to the board count instead."""

    def __init__(self) -> None:
        self._heard_at: Cache[str, float] = Cache(_MAX_CALLERS)

    def hear(self, ticket: bytes) -> None:
        self._heard_at[hashlib.sha256(ticket).hexdigest()] = time.monotonic()

    async def obstacle(self, config: CoordinatorConfig, request: JoinRequest, address: str) -> str:
        """Why the custodian of this request was not reached at ``address``. Empty if it was.

        Raises :class:`MalformedError` for a bad address."""
        custodian = request.custodian.moved(address)
        try:
            async with asyncio.timeout(_SECONDS):
                await (_connect(config, request, address) if custodian.has_port else self._await_call(request))
        except TimeoutError:
            return "no server with its certificate answers" if custodian.has_port else "it does not call the board"
        return ""

    async def _await_call(self, request: JoinRequest) -> None:
        while self._heard_at.get(request.ticket, -math.inf) < time.monotonic() - _RECENT_SECONDS:  # noqa: ASYNC110
            await asyncio.sleep(0.25)


async def _connect(config: CoordinatorConfig, request: JoinRequest, address: str) -> None:
    """It has the coordinator's own identity, because a custodian that is serving already requires it."""
    identity = TlsIdentity(*(read_bytes(file, "the coordinator's TLS identity") for file in config.tls_files))
    connect = connector(address, dns_name(config.cluster, "custodian", request.name))
    channel = connect(identity, (request.custodian.tls_certificate.encode(),))
    try:
        await channel.channel_ready()
    finally:
        await channel.close()
