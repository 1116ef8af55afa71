"""Makes a service start quickly and end quietly."""

from __future__ import annotations

import gc
import signal
import sys
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from typing import Any, Final

_OPTIONAL: Final = ("colorama", "rich", "grpc_tools")
"""structlog and grpc import these if they can. Services do not use them."""


@contextmanager
def loading() -> Iterator[None]:
    """Import a service's modules in this block, before it reads any secret.

    The garbage collector then ignores their objects, which also shortens its later pauses."""
    hidden = [name for name in _OPTIONAL if name not in sys.modules]
    sys.modules.update(dict.fromkeys(hidden))  # type: ignore[arg-type]  # None makes an import fail
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()
        for name in hidden:
            del sys.modules[name]


def run_service[T](main: Coroutine[Any, Any, T]) -> T:
    """As :func:`asyncio.run`, for a coroutine that handles signals. Call this in the main thread."""
    import asyncio

    async def run() -> T:
        try:
            return await main
        finally:  # the loop closes this descriptor too early: a second SIGTERM would be logged as an error
            signal.set_wakeup_fd(-1)

    return asyncio.run(run())
