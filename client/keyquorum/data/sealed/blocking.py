"""Lets the blocking methods of a data key ask the custodians about sealed files.

Programs may encrypt a file with the client, which seals it, and later give it to a data key of the same name.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from keyquorum.cluster.session import Session
from keyquorum_core.crypto.keywrap import LoadedKeys

_BLOCKED_SECONDS: Final = 1.0


class BlockingCalls:
    """Create it in the client's event loop. It works in any thread, also after the client was closed."""

    def __init__(self, session: Session, owner: LoadedKeys) -> None:
        self._session = session
        self._owner = owner
        self._loop = asyncio.get_running_loop()
        self._thread = threading.current_thread()

    def run[T](self, work: Callable[[Session], Coroutine[Any, Any, T]]) -> T:
        """Run ``work`` with the session, or with a new one if it is closed or its loop waits for the caller."""
        if self._session.connected and self._loop.is_running() and threading.current_thread() is not self._thread:
            free = threading.Event()
            self._loop.call_soon_threadsafe(free.set)
            if free.wait(_BLOCKED_SECONDS):
                return asyncio.run_coroutine_threadsafe(work(self._session), self._loop).result()

        async def apart() -> T:
            async with self._session.apart(self._owner) as session:
                return await work(session)

        with ThreadPoolExecutor(1) as thread:
            return thread.submit(lambda: asyncio.run(apart())).result()
