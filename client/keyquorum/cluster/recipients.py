"""Makes the HPKE keys to which custodians seal their answers. A key is only in memory, and only for a second."""

from __future__ import annotations

import asyncio
from typing import Final

from keyquorum_core.crypto.hpke import RecipientKey

__all__ = ["Recipients"]

_SECONDS: Final = 1.0


class Recipients:
    """The requests of one second share a key. Each answer is still sealed for the leaf of its own request."""

    def __init__(self) -> None:
        self._key: RecipientKey | None = None
        self._ending: asyncio.TimerHandle | None = None

    async def take(self, suite: str) -> RecipientKey:
        """The present key, or a new one. Raises as :meth:`RecipientKey.generate`."""
        if self._key is not None and self._key.suite == suite:
            return self._key
        # A nested key can take a second.
        key = await asyncio.to_thread(RecipientKey.generate, suite) if "+" in suite else RecipientKey.generate(suite)
        self.forget()
        self._key, self._ending = key, asyncio.get_running_loop().call_later(_SECONDS, self.forget)
        return key

    def forget(self) -> None:
        """Drop the present key. Requests that are under way keep it until they end."""
        if self._ending is not None:
            self._ending.cancel()
        self._key = self._ending = None
