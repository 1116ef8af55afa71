"""Passes copies of new leaves on to the custodians, so that a coordinator that loses leaves can get them back.

This runs in the background and delays no release. Custodians verify each copy against a checkpoint that they accepted.
They also read the leaves in order, and catch up in this way if they are behind. One that is far behind skips the old
releases.
A custodian keeps the leaves that come with checkpoints by itself. It gets copies only once a second, in case it has
missed some.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import Final

import grpc
import grpc.aio

from keyquorum_coordinator.custodians.bounds import clamp
from keyquorum_coordinator.custodians.connection import CustodianLink
from keyquorum_coordinator.custodians.fanout import Fanout
from keyquorum_coordinator.ledger.sequencer import Sequencer
from keyquorum_coordinator.ledger.witnessing.skipping import end_before_gap, offer_index
from keyquorum_core.errors import KeyquorumError, Reason, failure
from keyquorum_core.ledger.entry_index import EntryIndex
from keyquorum_core.ledger.log_keys import log_name
from keyquorum_core.ledger.segments import Segment
from keyquorum_core.ledger.tiles import MAX_ENTRY, TILE_WIDTH
from keyquorum_protos.v1 import ledger_copies_pb2 as pb
from keyquorum_runtime.rpc.errors import from_rpc_error
from keyquorum_runtime.system.logs import logger
from keyquorum_runtime.system.loops import Duty, monitored

KEPT_LEAVES: Final = 65_536
"""How many of the newest leaves custodians keep."""
_AT_ONCE: Final = 16 * TILE_WIDTH
_PAUSE: Final = 0.2
_LONG_PAUSE: Final = 1.0
MAX_TAIL: Final = 1024
"""The most leaves that come with a checkpoint. A custodian that lacks more catches up with copies."""
_ANSWER_SECONDS: Final = 10.0
_FINISH_SECONDS: Final = 3.0
_EARLY: Final = 10
_LEAST_SKIPPED: Final = 4 * _AT_ONCE
_OFFER_AGAIN_SECONDS: Final = 1.0

_log = logger()


def fit_one_message(leaves: Iterable[bytes]) -> bool:
    """Whether a message has room for these leaves and their contents. The leaves of one entry bundle always fit.

    A hostile coordinator can have leaves decided that are much larger than any real one."""
    return sum(map(len, leaves)) <= TILE_WIDTH * MAX_ENTRY


@dataclass(slots=True)
class _Progress:
    """How far one custodian's copies reach. ``early`` counts copies that reached it before their checkpoint."""

    connection: int
    end: int
    read: int
    """How many leaves it has read."""
    early: int = 0
    behind: bool = True
    index: EntryIndex | None = None
    """It says which entries the custodian may skip."""
    next_offer: float = 0.0

    def wanted(self, size: int) -> int:
        """The next leaf that it needs of a tree of ``size``. ``size`` or more if it needs none."""
        copied = max(self.end, size - KEPT_LEAVES)
        return min(copied, self.read if self.index is None else self.index.next_from(self.read))

    def is_skipping(self, position: int) -> bool:
        return self.index is not None and position < self.index.size


@dataclass(frozen=True, slots=True)
class _Sent:
    """A segment on its way. If it ``has_changes``, the custodian may read only a part of it."""

    first: int
    end: int
    has_changes: bool
    answer: grpc.aio.UnaryUnaryCall[pb.KeepRequest, pb.KeepResponse]


class Copies:
    """Passes leaves on. ``accepted`` returns the size of the newest checkpoint that a custodian got.

    ``contents`` returns those of the changes among some leaves. ``behind`` is told how many leaves a custodian has read
    while it catches up."""

    def __init__(
        self,
        sequencer: Sequencer,
        fanout: Fanout,
        accepted: Callable[[CustodianLink], int],
        contents: Callable[[Iterable[bytes]], Awaitable[list[bytes]]],
        behind: Callable[[CustodianLink, int], None],
    ) -> None:
        self._contents = contents
        self._behind = behind
        self._sequencer = sequencer
        self._fanout = fanout
        self._accepted = accepted
        self._name = log_name(sequencer.keys)
        self._progress: dict[str, _Progress] = {}
        self._waking = {name: asyncio.Event() for name in fanout.links}
        self._later: dict[str, asyncio.TimerHandle] = {}
        self._latest: tuple[tuple[int, int, int], Segment] | None = None
        self._cutting = asyncio.Lock()
        self._too_large: set[int] = set()
        """The groups of ``_AT_ONCE`` leaves that are sent one entry bundle at a time."""

    def wake(self, link: CustodianLink, *, doubt: bool = False) -> None:
        """Continue soon, because this custodian got a new checkpoint. ``doubt``: it may not have got its leaves."""
        if doubt or not self._keeps_up(link):
            self._waking[link.id].set()
        elif link.id not in self._later:
            self._later[link.id] = asyncio.get_running_loop().call_later(_LONG_PAUSE, self._waking[link.id].set)

    def _keeps_up(self, link: CustodianLink) -> bool:
        """Whether the custodian reads and keeps new leaves without copies."""
        progress = self._progress.get(link.id)
        if progress is None or progress.connection != link.connections or progress.behind or progress.early:
            return False
        return self._accepted(link) - progress.end <= MAX_TAIL

    async def run(self) -> None:
        """Runs until it is cancelled. A custodian that does not answer delays only its own copies."""
        await asyncio.gather(*map(self._follow, self._fanout.links.values()))

    async def finish(self) -> None:
        """Pass on the last leaves before the coordinator stops."""
        if self._sequencer.problem is None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_FINISH_SECONDS):
                    await asyncio.gather(*map(self._attempt, self._fanout.links.values()))

    async def _follow(self, link: CustodianLink) -> None:
        while True:
            await self._waking[link.id].wait()
            if (later := self._later.pop(link.id, None)) is not None:
                later.cancel()
            self._waking[link.id].clear()
            if not link.restored:  # the log can be closed until it has returned
                await self._sequencer.writable()
            await self._attempt(link)
            await asyncio.sleep(_PAUSE - time.monotonic() % _PAUSE)  # all custodians then need the same segment

    async def _attempt(self, link: CustodianLink) -> None:
        try:
            with monitored(Duty(f"copying the ledger to {link.id}")):
                if link.connected:
                    await self._update(link)
        except KeyquorumError as error:
            # Another coordinator has moved the custodian on.
            log = _log.debug if error.reason is Reason.LEDGER_CONFLICT else _log.warning
            log("ledger.not_copied", custodian=link.id, reason=str(error.reason), message=error.message)
        except Exception as error:
            _log.error("ledger.internal_error", **failure(error))

    async def _update(self, link: CustodianLink) -> None:
        """Bring a custodian's copies up to the newest checkpoint that it got."""
        progress = self._progress.get(link.id)
        try:
            if progress is None or progress.connection != link.connections:
                found = await link.ledger_copies.Newest(pb.NewestRequest(log=self._name), timeout=_ANSWER_SECONDS)
                clamp(found)
                progress = self._progress[link.id] = _Progress(link.connections, found.end, found.read)
            await self._pass_on(link, progress)
        except grpc.aio.AioRpcError as error:
            refused = from_rpc_error(error, link.id)
            if progress is None or refused.reason is not Reason.LEDGER_CONFLICT or progress.early >= _EARLY:
                raise refused from None
            progress.early += 1
            self.wake(link)

    async def _pass_on(self, link: CustodianLink, progress: _Progress) -> None:
        """Send segments until the custodian needs no more, or takes none."""
        size = self._accepted(link)
        ahead: _Sent | None = None
        try:
            while progress.wanted(size) < size:
                await self._offer_index(link, progress, size - KEPT_LEAVES)
                first = progress.wanted(size)
                early = ahead if ahead is not None and ahead.first == first else None
                # A custodian could leave each unneeded segment waiting, and so fill the coordinator's memory.
                if ahead is not None and early is None:
                    ahead.answer.cancel()
                sent, ahead = early or await self._send(link, progress, first, size), None
                # The next segment travels while the custodian verifies this one. It keeps no copies of leaves that are
                # so old, so the wrong order loses nothing.
                with contextlib.suppress(KeyquorumError):  # the next turn reports it
                    follows = sent.end < size and not progress.is_skipping(sent.end)
                    if follows and sent.end + _AT_ONCE <= size - KEPT_LEAVES and not sent.has_changes:
                        ahead = await self._send(link, progress, sent.end, size)
                    elif follows:
                        await self._cut(sent.end, size)
                kept = await sent.answer
                clamp(kept)
                if progress.behind or kept.read < kept.accepted:
                    self._behind(link, kept.read)
                progress.behind = kept.read < kept.accepted
                progress.end, progress.read, progress.early = kept.end, kept.read, 0
                # An early segment may have overtaken the one before it. It is then sent again.
                if progress.wanted(size) <= first and early is None:
                    progress.index = None  # another coordinator can have replaced it
                    return
                size = self._accepted(link)  # during a long catch-up, the custodian forgets older checkpoints
        finally:
            if ahead is not None:
                ahead.answer.cancel()

    async def _offer_index(self, link: CustodianLink, progress: _Progress, size: int) -> None:
        """While too few others answer, the custodian reads on. Waiting for them takes a tenth of its time."""
        began = time.monotonic()
        if progress.index is None and size - progress.read >= _LEAST_SKIPPED and began >= progress.next_offer:
            others = [other for other in self._fanout.links.values() if other is not link]
            progress.index = await offer_index(link, size, others, self._sequencer, self._accepted)
            progress.next_offer = began + max(_OFFER_AGAIN_SECONDS, 10 * (time.monotonic() - began))

    async def _send(self, link: CustodianLink, progress: _Progress, first: int, size: int) -> _Sent:
        segment = None
        if progress.index is not None and progress.is_skipping(first):
            end = end_before_gap(progress.index, first, (first // _AT_ONCE + 1) * _AT_ONCE)
            segment = await self._sequencer.segment(first, end, size)
        if segment is None or not fit_one_message(segment.leaves):
            segment = await self._cut(first, size)
        message = _message(self._name, segment)
        message.contents.extend(await self._contents(segment.leaves[max(0, progress.read - first) :]))
        answer = link.ledger_copies.Keep(message, timeout=_ANSWER_SECONDS)
        return _Sent(first, segment.end, bool(message.contents), answer)

    async def _cut(self, first: int, size: int) -> Segment:
        """The segment that begins with this leaf; custodians usually need the same one."""
        async with self._cutting:
            if first // _AT_ONCE not in self._too_large:
                segment = await self._cut_at(_AT_ONCE, first, size)
                if fit_one_message(segment.leaves):
                    return segment
                self._too_large.add(first // _AT_ONCE)
            return await self._cut_at(TILE_WIDTH, first, size)

    async def _cut_at(self, width: int, first: int, size: int) -> Segment:
        """The segment up to the next multiple of ``width``."""
        end = min(size, (first // width + 1) * width)
        if self._latest is None or self._latest[0] != (first, end, size):
            self._latest = (first, end, size), await self._sequencer.segment(first, end, size)
        return self._latest[1]


def _message(log: str, segment: Segment) -> pb.KeepRequest:
    return pb.KeepRequest(
        log=log,
        first=segment.first,
        leaves=segment.leaves,
        size=segment.size,
        before=segment.before,
        after=segment.after,
    )
