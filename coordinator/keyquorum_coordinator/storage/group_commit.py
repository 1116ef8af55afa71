"""Lets many small changes share one transaction. On PostgreSQL, a transaction costs more than such a change."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from sqlalchemy.orm import Session

from keyquorum_coordinator.storage.database import Database

_AT_ONCE: Final = 500
_PAUSE: Final = 0.1


class GroupedWrites[Item, Result]:
    """``store`` writes a group of items in a transaction, and must not fail because of one of them.

    ``is_busy`` gets the size of the last group. If it says so, the next one waits a moment for more items.
    Use it from the event loop only.
    """

    def __init__(
        self, database: Database, store: Callable[[Sequence[Item], Session], Result], is_busy: Callable[[int], bool]
    ) -> None:
        self._database = database
        self._store = store
        self._is_busy = is_busy
        self._waiting: list[tuple[Item, asyncio.Future[Result]]] = []
        self._writing: asyncio.Task[None] | None = None

    async def write(self, item: Item) -> Result:
        """Returns the result of the item's group, once that is committed. Raises as :meth:`Database.write`."""
        done: asyncio.Future[Result] = asyncio.get_running_loop().create_future()
        self._waiting.append((item, done))
        if self._writing is None or self._writing.done():
            self._writing = asyncio.create_task(self._write_all())
        return await done

    async def _write_all(self) -> None:
        while self._waiting:
            group = self._waiting[:_AT_ONCE]
            del self._waiting[:_AT_ONCE]
            try:
                result = await self._database.write(partial(self._store, [item for item, _ in group]))
            except Exception as error:
                for _, done in group:
                    if not done.done():
                        done.set_exception(error)
                continue
            for _, done in group:
                if not done.done():  # otherwise its caller has hung up
                    done.set_result(result)
            if self._is_busy(len(group)) and len(self._waiting) < _AT_ONCE:
                await asyncio.sleep(_PAUSE)
