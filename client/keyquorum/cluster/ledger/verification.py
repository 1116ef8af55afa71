"""Verifies a log: its checkpoint, then every leaf and every tile.

Files are fetched in parallel and hashed in order. At most :data:`WINDOW` files are in memory or being fetched at the
same time, so memory does not grow with the log.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterable
from contextlib import aclosing
from dataclasses import dataclass
from typing import Final

from keyquorum.cluster.ledger.source import LogSource, read_checkpoint, read_name
from keyquorum.cluster.progress import Progress, ProgressCallback, Stage, silent
from keyquorum_core.entries.types import SuccessorLedgerEntry
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.ledger.checkpoints import Checkpoint
from keyquorum_core.ledger.log_trust import LogTrust, QuorumCheckpoint
from keyquorum_core.ledger.replay import Replay, check_growth, edge_tiles, plan
from keyquorum_core.ledger.tiles import EntryBundle, Tile

WINDOW: Final = 32
_KEEP: Final = (
    "Read the log again over another network. If this error remains, the log is wrong: keep its files as proof."
)
QUORUM_SECONDS: Final = 15.0
"""How long to wait until the custodians have cosigned a new checkpoint."""
CONTINUED: Final = (
    "This log continues an earlier one, and may lack its releases. Read a copy of that one too, with its roster."
)
"""Custodians check neither which releases the coordinator enters again, nor the time of the continuation."""
_CONTINUATION: Final = f'"type":"{SuccessorLedgerEntry.TYPE}"'.encode()

Leaves = Callable[[int, tuple[bytes, ...]], None]
"""A function that gets the leaves in order: the index of the first one, and consecutive leaves. They are not verified
until the verification has returned."""


def _ignore(first: int, leaves: tuple[bytes, ...]) -> None:
    """Ignore the leaves."""


def is_successor_ledger(first_leaf: bytes) -> bool:
    """Whether a log with this first leaf continues another."""
    return _CONTINUATION in first_leaf


@dataclass(frozen=True, slots=True)
class VerifiedLog:
    """A verified log. ``begin`` is the index of the first leaf that was read, 0 if all were read."""

    latest: QuorumCheckpoint
    begin: int
    continued: bool
    """Whether the first leaf was read, and says that this log continues another."""

    @property
    def size(self) -> int:
        return self.latest.checkpoint.size


async def latest_checkpoint(
    source: LogSource, trust: LogTrust, *, now: int | None = None, oldest: int = 0, patience: float = QUORUM_SECONDS
) -> QuorumCheckpoint:
    """Read and verify the log's latest checkpoint.

    It needs the log's two signatures, and a quorum's cosignatures that are not older than ``oldest``. Custodians cosign
    after the log has signed, so a checkpoint without a quorum is read again for ``patience`` seconds. ``now`` (unix
    seconds) defaults to the current time. Raises the errors of :meth:`LogTrust.verify` and :meth:`LogSource.read`.
    """
    deadline = time.monotonic() + patience
    while True:
        data = await read_checkpoint(source)
        try:
            return trust.verify(data, now=int(time.time()) if now is None else now, oldest=oldest)
        except RefusedError as error:
            if error.reason is not Reason.NO_QUORUM or time.monotonic() + 0.5 > deadline:
                raise
        await asyncio.sleep(0.5)


async def fetch(
    source: LogSource, names: Iterable[EntryBundle | Tile], window: int = WINDOW
) -> AsyncGenerator[tuple[EntryBundle | Tile, bytes]]:
    """Yield the files in the order of ``names``. Up to ``window`` files are fetched in parallel. Raises the errors of
    :meth:`LogSource.read`."""
    ahead = iter(names)
    waiting: deque[tuple[EntryBundle | Tile, asyncio.Task[bytes]]] = deque()
    try:
        while True:
            while len(waiting) < window and (name := next(ahead, None)) is not None:
                waiting.append((name, asyncio.create_task(read_name(source, name))))
            if not waiting:
                return
            name, task = waiting[0]
            data = await task
            waiting.popleft()
            yield name, data
    finally:
        for _, task in waiting:
            task.cancel()
        await asyncio.gather(*(task for _, task in waiting), return_exceptions=True)


async def verify_tree(
    source: LogSource,
    checkpoint: Checkpoint,
    past: Checkpoint | None = None,
    *,
    scratch: bool = False,
    leaves: Leaves = _ignore,
    progress: ProgressCallback = silent,
) -> int:
    """Verify that the source serves the tree of ``checkpoint``. Returns the index of the first leaf that was read.

    With ``past``, only the leaves since that checkpoint are read. With ``scratch``, all leaves are read anyway. This
    shows whether the log has forked or only served wrong tiles.

    Raises the errors of :class:`Replay` and :meth:`LogSource.read`.
    """
    size = checkpoint.size
    edge = None
    if past is not None and not scratch:
        edge = {tile: data async for tile, data in fetch(source, edge_tiles(past.size, size)) if isinstance(tile, Tile)}
    run = Replay(size, past, edge)
    begin = at = past.size if past is not None and edge is not None else 0
    progress(Progress(Stage.VERIFY, at, size))
    async with aclosing(fetch(source, plan(begin, size))) as files:
        async for name, data in files:
            try:
                given = run.accept(name, data)
            except KeyquorumError as error:
                error.details["file"] = name.path
                error.next_step = error.next_step or _KEEP
                raise
            if given:
                leaves(at, given)
                at += len(given)
                progress(Progress(Stage.VERIFY, at, size))
    run.finish(checkpoint.root)
    return begin


async def verify_log(
    source: LogSource,
    trust: LogTrust,
    past: Checkpoint | None = None,
    *,
    now: int | None = None,
    oldest: int = 0,
    leaves: Leaves = _ignore,
    progress: ProgressCallback = silent,
    patience: float = QUORUM_SECONDS,
) -> VerifiedLog:
    """Verify the latest checkpoint and the log's leaves: all of them, or those since the checkpoint ``past``.

    The caller must have verified the log's signatures of ``past``. Raises the errors of :func:`latest_checkpoint` and
    :func:`verify_tree`, and :class:`RefusedError`: ``LEDGER_ROLLBACK`` if the log is now smaller than ``past``,
    ``LEDGER_FORK`` if it is proven that the two checkpoints contradict each other.
    """
    latest = await latest_checkpoint(source, trust, now=now, oldest=oldest, patience=patience)
    continued = False

    def look(first: int, given: tuple[bytes, ...]) -> None:
        nonlocal continued
        continued |= first == 0 and is_successor_ledger(given[0])
        leaves(first, given)

    begin = await verify_since(source, latest.checkpoint, past, leaves=look, progress=progress)
    return VerifiedLog(latest, begin, continued)


async def verify_since(
    source: LogSource,
    checkpoint: Checkpoint,
    past: Checkpoint | None,
    *,
    scratch: bool = False,
    leaves: Leaves = _ignore,
    progress: ProgressCallback = silent,
) -> int:
    """Verify as :func:`verify_tree` does. If the log does not extend ``past``, read the whole log to find the
    reason."""
    if past is not None:
        check_growth(past, checkpoint)
    try:
        return await verify_tree(source, checkpoint, past, scratch=scratch, leaves=leaves, progress=progress)
    except RefusedError as error:
        if "past" not in error.details:
            raise
        refused = error
    # The caller does not get the leaves a second time, because the verification fails in any case.
    await verify_tree(source, checkpoint, past, scratch=True, progress=progress)
    raise refused
