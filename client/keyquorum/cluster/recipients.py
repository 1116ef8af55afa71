"""Makes the HPKE keys to which custodians seal their answers. Each key is for one request, and only in memory."""

from __future__ import annotations

import asyncio
from typing import Final

from keyquorum_core.crypto.hpke import RecipientKey

_WHILE_WAITING: Final = 0.003
"""Seconds until the next key is made. By then, the request has usually left."""


class Recipients:
    """From a session's second request on, the next key is made while the caller waits for the answers."""

    def __init__(self) -> None:
        self._used = False
        self._ready: RecipientKey | None = None
        self._making: asyncio.TimerHandle | None = None

    async def take(self, suite: str) -> RecipientKey:
        """A key that was not given out before. Raises as :meth:`RecipientKey.generate`."""
        if "+" in suite:  # a nested key can take a second
            return await asyncio.to_thread(RecipientKey.generate, suite)
        ready, repeated = self._ready, self._used
        self.forget()
        self._used = True
        key = ready if ready is not None and ready.suite == suite else RecipientKey.generate(suite)
        if repeated:
            self._making = asyncio.get_running_loop().call_later(_WHILE_WAITING, self._make, suite)
        return key

    def forget(self) -> None:
        """Drop the key that is ready."""
        if self._making is not None:
            self._making.cancel()
        self._ready = self._making = None

    def _make(self, suite: str) -> None:
        self._ready = RecipientKey.generate(suite)
