"""Reads a stream ahead of its consumer, so that both work at the same time."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterable, AsyncIterator
from contextlib import asynccontextmanager


class _Ahead[T](AsyncIterator[T]):
    def __init__(self, most: int) -> None:
        self._ready: asyncio.Queue[tuple[T] | Exception] = asyncio.Queue(most)

    async def fill(self, items: AsyncIterable[T]) -> None:
        try:
            async for item in items:
                await self._ready.put((item,))
        except Exception as error:
            await self._ready.put(error)
        else:
            await self._ready.put(StopAsyncIteration())

    async def __anext__(self) -> T:
        found = await self._ready.get()
        if isinstance(found, Exception):
            raise found
        return found[0]


@asynccontextmanager
async def ahead[T](items: AsyncIterable[T], most: int) -> AsyncIterator[AsyncIterator[T]]:
    """The same items and errors in the same order. Until the block ends, a task keeps up to ``most`` of them ready."""
    reader = _Ahead[T](most)
    task = asyncio.create_task(reader.fill(items))
    try:
        yield reader
    finally:
        task.cancel()
        await asyncio.wait([task])
