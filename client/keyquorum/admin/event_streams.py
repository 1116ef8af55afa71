"""Follows a ceremony or a drill while the coordinator restarts, and gives up if it stays away."""

from __future__ import annotations

import logging
import time
from collections.abc import Awaitable, Callable
from typing import Final

import grpc.aio

from keyquorum.cluster.connection import PATIENCE_SECONDS, ClientConnection

_LOG = logging.getLogger("keyquorum")
_AWAY_SECONDS: Final = 300


async def follow[T](connection: ClientConnection, attempt: Callable[[], Awaitable[T]], what: str, step: str) -> T:
    """Repeats ``attempt``, which sends an order and follows it, for five minutes after the connection has broken.

    Then raises :class:`UnavailableError`: the outcome of ``what`` is not known yet, and ``step`` says how to find out.
    """
    backoff, has_warned = None, False
    while True:
        began = time.monotonic()
        try:
            return await attempt()
        except grpc.aio.AioRpcError as error:
            if not connection.transient(error):
                raise connection.error(error) from None
            fault = connection.fault(error)
        # A ceremony can wait for days. After a connection that has lasted, this is another outage.
        if backoff is None or time.monotonic() - began > PATIENCE_SECONDS:
            backoff, has_warned = connection.backoff(until=time.time() + _AWAY_SECONDS), False
        if not await backoff.wait():
            fault.message = f"the outcome of {what} is not known yet: {fault.message}"
            fault.next_step = f"{step} {fault.next_step}".rstrip()
            raise fault
        if not has_warned:
            has_warned = True
            _LOG.warning(
                "warning: the coordinator is offline or busy. Trying for up to %d minutes to follow %s",
                *(_AWAY_SECONDS // 60, what),
            )
