"""Asks for the URLs of several blocks in one call. A block's name has its digest, so only those in memory are known."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Final

from keyquorum_protos.v1 import data_store_pb2 as pb
from keyquorum_runtime.waiting import set_within

_WAIT_SECONDS: Final = 0.03


@dataclass(slots=True)
class _Group:
    blocks: list[pb.BlockName] = field(default_factory=list)
    urls: list[str] = field(default_factory=list)
    full: asyncio.Event = field(default_factory=asyncio.Event)
    answered: asyncio.Event = field(default_factory=asyncio.Event)


class WriteUrls:
    """The first block of a group waits a moment until there are ``size``, and then asks for all of them."""

    def __init__(self, locate: Callable[[pb.LocateBlockRequest], Awaitable[pb.LocateBlockResponse]], size: int) -> None:
        self._locate, self._size = locate, size
        self._group = _Group()

    async def of(self, block: pb.BlockName) -> str:
        """Empty if the caller must ask for this block alone, as with a coordinator of release 0.2."""
        group, position = self._group, len(self._group.blocks)
        group.blocks.append(block)
        if position + 1 >= self._size:
            self._close(group)
        if position == 0:
            await self._ask(group)
        await group.answered.wait()
        return group.urls[position] if position < len(group.urls) else ""

    def _close(self, group: _Group) -> None:
        group.full.set()
        if self._group is group:
            self._group = _Group()

    async def _ask(self, group: _Group) -> None:
        try:
            await set_within(group.full, _WAIT_SECONDS)
            self._close(group)
            first, *others = group.blocks
            located = await self._locate(pb.LocateBlockRequest(block=first, write=True, sends_check=True, also=others))
            group.urls = [located.url, *located.also]
        finally:
            self._close(group)
            group.answered.set()
