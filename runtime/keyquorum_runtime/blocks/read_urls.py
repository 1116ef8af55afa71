"""Asks for the URLs of many blocks in one call, because a call takes more CPU time than the transfer of a block."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from keyquorum_protos.v1 import data_store_pb2 as pb

GROUP: Final = 64
"""The most blocks in one ``Locate``."""
_KEPT_SECONDS: Final = 60.0
_KEPT_GROUPS: Final = 64


class ReadUrls:
    """The URLs that read the blocks with these ``digests``. ``name`` makes a block's name from its index and digest."""

    def __init__(
        self,
        locate: Callable[[pb.LocateBlockRequest], Awaitable[pb.LocateBlockResponse]],
        name: Callable[[int, bytes], pb.BlockName],
        digests: Sequence[bytes],
    ) -> None:
        self._locate, self._name, self._digests = locate, name, digests
        self._groups: dict[int, tuple[float, asyncio.Task[list[str]]]] = {}

    async def of(self, index: int) -> str:
        """Empty if the caller must ask for this block alone, as with a coordinator of release 0.2."""
        if index >= len(self._digests):
            return ""
        position = index % GROUP
        group, following = self._group(index - position), index - position + GROUP
        if position == GROUP // 2 and following < len(self._digests):
            _ = self._group(following)  # so that a reader that goes forward never waits for a call
        urls = await asyncio.shield(group)
        return urls[position] if position < len(urls) else ""

    def close(self) -> None:
        """Cancel the calls that still run."""
        for _, group in self._groups.values():
            group.cancel()

    def _group(self, first: int) -> asyncio.Task[list[str]]:
        now = time.monotonic()
        until, group = self._groups.get(first, (now, None))
        if group is None or (group.done() and (until < now or group.cancelled() or group.exception())):
            if len(self._groups) >= _KEPT_GROUPS:
                self._groups = {at: each for at, each in self._groups.items() if not each[1].done()}
            group = asyncio.create_task(self._ask(first))
            group.add_done_callback(lambda done: done.cancelled() or done.exception())  # perhaps no one waits for it
            self._groups[first] = now + _KEPT_SECONDS, group
        return group

    async def _ask(self, first: int) -> list[str]:
        block, *others = (self._name(*each) for each in enumerate(self._digests[first : first + GROUP], first))
        located = await self._locate(pb.LocateBlockRequest(block=block, sends_check=True, also=others))
        return [located.url, *located.also]
