"""Keeps a server's background loop running after an unexpected error."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from keyquorum_core.errors import failure
from keyquorum_runtime.system.logs import logger

_RESTART_SECONDS = 1.0

_log = logger()


async def keep_running[*Ts](loop: Callable[[*Ts], Awaitable[None]], *arguments: *Ts) -> None:
    """Run a loop until it returns or is cancelled. After any exception, log it and start the loop again."""
    while True:
        try:
            return await loop(*arguments)
        except Exception as error:
            _log.error("background.internal_error", loop=getattr(loop, "__qualname__", ""), **failure(error))
        await asyncio.sleep(_RESTART_SECONDS)
