"""The sequencer: puts leaves into the signed log, and returns their places.

Leaves that arrive together share one checkpoint. Callers only get an answer after step 3:

1. One transaction in the leaf store makes leaves and request ids durable.
2. The checkpoint with these leaves is signed.
3. It replaces the previous one in the checkpoint store, by compare-and-swap.
4. Callers get their entries. Later, full tiles go to the object store, and then their leaves leave the leaf store.

After a kill between steps 1 and 3, the next start finds the leaves and puts them under a checkpoint at the same places.
Several sequencers can use the same stores, also from different machines. The primary key in step 1 or the
compare-and-swap in step 3 then stops the slower one, which loads what the other has written and continues from there.
So all checkpoints have the same order of leaves.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

from keyquorum_coordinator.ledger.log import LogPosition, TransparencyLog
from keyquorum_core.errors import (
    RETRY_AFTER,
    KeyquorumError,
    MalformedError,
    Reason,
    RefusedError,
    UnavailableError,
    failure,
)
from keyquorum_core.ledger.log_keys import LogKeys, SignedCheckpoint
from keyquorum_core.ledger.notes import NoteSignature
from keyquorum_core.ledger.segments import Segment
from keyquorum_core.ledger.tiles import MAX_ENTRY, EntryBundle, Tile
from keyquorum_runtime.system.logs import logger
from keyquorum_runtime.system.loops import Duty, monitored
from keyquorum_runtime.waiting import end_tasks, set_within

MAX_REQUEST_ID = 64
_MAX_BATCH = 1024
_MAX_WAITING = 16_384
_MAX_UNSEALED = 1 << 16  # leaves: two megabytes of hashes
_RECENT = 2048  # leaves in memory
_SEAL_RETRY = 1.0  # seconds
_FOLLOW = 1.0  # seconds between two reads of other coordinators' checkpoints
_PATIENCE = 5.0  # seconds for which leaves wait while the log takes none
_FETCHING_SECONDS = 60.0  # for so long, callers are asked to wait while the log is behind

_HIDDEN = frozenset({Reason.LEDGER_ROLLBACK, Reason.LEDGER_FORK})


_APPENDING = Duty("appending to the ledger", essential=True)
_log = logger()


@dataclass(slots=True)
class _Waiting:
    request_id: bytes
    leaf: bytes
    since: float
    done: asyncio.Future[LogPosition] = field(repr=False)


class Sequencer:
    """A log for the event loop. It never blocks on the disk.

    ``batch_window`` returns how many seconds to wait for more leaves before the next commit. With 0, a batch has the
    leaves that came during the previous commit. ``on_batch`` is called after each batch that has new leaves, with
    their number and the seconds that the oldest one waited in total.
    """

    def __init__(
        self,
        log: TransparencyLog,
        *,
        batch_window: Callable[[], float] = lambda: 0.0,
        on_batch: Callable[[int, float], None] = lambda count, seconds: None,
    ) -> None:
        self._ledger = log
        self._window = batch_window
        self._on_batch = on_batch
        self._waiting: list[_Waiting] = []
        self._recent: dict[int, bytes] = {}
        self._running: asyncio.Task[None] | None = None
        self._sealing: asyncio.Task[None] | None = None
        self._closed = False
        self._problem: KeyquorumError | None = None
        self._behind_since = 0.0
        self._writable = asyncio.Event()
        self._writable.set()
        self._followed = time.monotonic()
        self.tiles_problem = ""
        """Why full tiles cannot be written to the object store. Their leaves stay in the database meanwhile."""
        # Separate threads, so that commits, sealing and reading don't wait for each other.
        self._writer = ThreadPoolExecutor(1, thread_name_prefix="ledger-writer")
        self._sealer = ThreadPoolExecutor(1, thread_name_prefix="ledger-sealer")
        self._readers = ThreadPoolExecutor(2, thread_name_prefix="ledger-reader")

    # -- what it knows ------------------------------------------------------------------------------------------------

    @property
    def keys(self) -> LogKeys:
        return self._ledger.keys

    @property
    def latest(self) -> SignedCheckpoint:
        """The newest checkpoint, with its cosignatures so far."""
        return self._ledger.latest

    @property
    def witnessed(self) -> SignedCheckpoint | None:
        """The newest checkpoint for which :meth:`add_cosignatures` was called."""
        return self._ledger.witnessed

    async def published(self) -> SignedCheckpoint:
        """The checkpoint for readers: the newest cosigned one, or the newest one if none was ever cosigned.

        Checkpoints of other coordinators appear here within a second. Raises ``LEDGER_ROLLBACK`` and ``LEDGER_FORK``
        while this coordinator must not show its version of the log."""
        if self._problem is not None and self._problem.reason in _HIDDEN:
            raise self.refusal(self._problem)
        if time.monotonic() - self._followed > _FOLLOW:
            self._followed = time.monotonic()
            await self._run(self._readers, self._ledger.follow)
        return self.witnessed or self.latest

    async def reach(self, size: int) -> SignedCheckpoint:
        """The newest checkpoint. If it has fewer than ``size`` leaves, first load what other coordinators wrote."""
        if self.latest.checkpoint.size < size:
            await self._run(self._readers, self._ledger.follow)
        return self.latest

    # -- holding ------------------------------------------------------------------------------------------------------

    @property
    def problem(self) -> KeyquorumError | None:
        """Why the log takes no leaves now. None if it does."""
        return self._problem

    def hold(self, problem: KeyquorumError) -> None:
        """Take no leaves until :meth:`resume`. Callers get ``problem`` after a short wait."""
        if problem.reason is Reason.LEDGER_ROLLBACK:
            self._behind_since = self._behind_since or time.monotonic()
        self._problem = problem
        self._writable.clear()

    def resume(self) -> None:
        self._problem, self._behind_since = None, 0.0
        self._writable.set()
        self._seal_soon()

    async def writable(self) -> None:
        """Wait until the log takes leaves."""
        await self._writable.wait()

    async def require_writable(self) -> None:
        """Wait a moment until the log takes leaves. Raises :attr:`problem` otherwise."""
        await set_within(self._writable, _PATIENCE)
        if self._problem is not None:
            raise self.refusal(self._problem)

    def refusal(self, problem: KeyquorumError) -> KeyquorumError:
        """A restored coordinator usually has the missing leaves within seconds, so callers first wait for that."""
        if problem.reason is not Reason.LEDGER_ROLLBACK or time.monotonic() > self._behind_since + _FETCHING_SECONDS:
            return problem.with_traceback(None)  # the same error is raised many times
        return UnavailableError(
            problem.reason,
            problem.message,
            expected=problem.expected,
            actual=problem.actual,
            next_step=problem.next_step,
            details={**problem.details, RETRY_AFTER: "1"},
        )

    # -- writing ------------------------------------------------------------------------------------------------------

    async def append(self, leaf: bytes, request_id: bytes) -> LogPosition:
        """Put ``leaf`` (1 … 65 535 bytes) into the log. The leaf and its checkpoint are durable when this returns.

        Repeating a ``request_id`` (1 … 64 bytes) returns the same place under the newest checkpoint. Raises
        :class:`MalformedError` (``TOO_LARGE``, ``MALFORMED``), :class:`StateError` (``EXISTS``) if the request id was
        used for another leaf, and :class:`UnavailableError` if stores fail: try again with the same request id.
        """
        if not 1 <= len(leaf) <= MAX_ENTRY:
            raise MalformedError(
                Reason.TOO_LARGE if leaf else Reason.MALFORMED,
                "the entry has the wrong size",
                expected=f"1…{MAX_ENTRY} bytes",
                actual=f"{len(leaf)} bytes",
            )
        if not 1 <= len(request_id) <= MAX_REQUEST_ID:
            raise MalformedError(
                Reason.MALFORMED,
                "the request id has the wrong size",
                expected=f"1…{MAX_REQUEST_ID} bytes",
                actual=f"{len(request_id)} bytes",
            )
        if not self._writable.is_set():
            await self.require_writable()
        if self._closed:
            raise UnavailableError(Reason.UNAVAILABLE, "the coordinator is stopping", next_step="Try again later")
        if len(self._waiting) >= _MAX_WAITING:
            raise RefusedError(
                Reason.QUOTA,
                "too many entries are waiting for the ledger",
                expected=f"at most {_MAX_WAITING}",
                next_step="Try again later",
            )
        self._require_room()
        done: asyncio.Future[LogPosition] = asyncio.get_running_loop().create_future()
        self._waiting.append(_Waiting(request_id, leaf, time.perf_counter(), done))
        if self._running is None:
            self._running = asyncio.create_task(self._batches())
        return await done

    async def check_stores(self) -> None:
        """Raises the error that :meth:`append` would get from the stores, without adding a leaf."""
        self._require_room()
        await self._run(self._writer, self._ledger.check_writable)

    def _require_room(self) -> None:
        if self._ledger.unsealed >= _MAX_UNSEALED:
            raise UnavailableError(
                Reason.STORAGE,
                "the ledger's tiles can't be written, and too many entries are waiting for them",
                expected=f"fewer than {_MAX_UNSEALED} entries",
                next_step="Check the object store in ledger_tiles",
            )

    async def _batches(self) -> None:
        try:
            while self._waiting:
                window = self._window()
                if window:
                    await asyncio.sleep(window)
                batch, self._waiting = self._waiting[:_MAX_BATCH], self._waiting[_MAX_BATCH:]
                await self._commit(batch)
        finally:
            self._running = None

    async def _commit(self, batch: list[_Waiting]) -> None:
        before = self.latest.checkpoint.size
        requests = [(each.request_id, each.leaf) for each in batch]
        try:
            with monitored(_APPENDING):
                entries = await self._run(self._writer, self._ledger.add, requests)
        except KeyquorumError as error:
            _log.error("ledger.append_failed", count=len(batch), reason=str(error.reason), message=error.message)
            entries = [error] * len(batch)
        except Exception as error:
            _log.error("ledger.internal_error", count=len(batch), **failure(error))
            entries = [KeyquorumError(Reason.INTERNAL, "the ledger failed because of an internal error")] * len(batch)
        for each, entry in zip(batch, entries, strict=True):
            if isinstance(entry, LogPosition):
                self._recent[entry.index] = each.leaf
                if len(self._recent) > _RECENT:
                    del self._recent[next(iter(self._recent))]
            if each.done.done():  # the caller has disconnected
                continue
            if isinstance(entry, LogPosition):
                each.done.set_result(entry)
            else:
                each.done.set_exception(entry)
        # The outbox repeats leaves that their callers have appended.
        if new := {each.index for each in entries if isinstance(each, LogPosition) and each.index >= before}:
            self._on_batch(len(new), time.perf_counter() - batch[0].since)
        self._seal_soon()

    async def add_cosignatures(
        self, checkpoint: SignedCheckpoint, signatures: Sequence[NoteSignature]
    ) -> SignedCheckpoint:
        """Store ``checkpoint`` with these cosignatures. Returns the newest witnessed checkpoint. Cosignatures for the
        same checkpoint are collected. They are durable when this returns.

        The caller must have verified them, and that they are from enough witnesses. Raises :class:`RefusedError`
        (``LEDGER_FORK``) for a checkpoint of another log, and :class:`MalformedError` (``TOO_LARGE``) for more than
        sixteen lines.
        """
        return await self._run(self._readers, self._ledger.add_cosignatures, checkpoint, signatures)

    # -- reading ------------------------------------------------------------------------------------------------------

    async def inclusion(self, index: int, size: int) -> tuple[bytes, ...]:
        """The inclusion proof of leaf ``index`` in the first ``size`` leaves. Raises :class:`MalformedError`
        (``LEDGER_PROOF``) if the log has no such leaf or size."""
        return await self._read_tree(size, self._ledger.inclusion, index, size)

    async def inclusions(self, indices: Iterable[int], size: int) -> dict[int, tuple[bytes, ...]]:
        """:meth:`inclusion` for several leaves, by their index."""
        return await self._read_tree(size, lambda: {each: self._ledger.inclusion(each, size) for each in indices})

    async def consistency(self, old: int, new: int) -> tuple[bytes, ...]:
        """The proof that the first ``new`` leaves extend the first ``old``. Raises as :meth:`inclusion`."""
        kept = self._ledger.retained_consistency(old, new)
        return kept if kept is not None else await self._read_tree(new, self._ledger.consistency, old, new)

    async def root(self, size: int) -> bytes:
        """The root of the first ``size`` leaves."""
        return await self._read_tree(size, self._ledger.root, size)

    async def segment(self, first: int, end: int, size: int) -> Segment:
        """The leaves from ``first`` up to, but without, ``end``, with the proof of their place in the first ``size``
        leaves."""
        return await self._read_tree(size, self._ledger.segment, first, end, size)

    async def _read_tree[T](self, size: int, read: Callable[..., T], *arguments: object) -> T:
        await self.reach(size)  # another coordinator may have written this tree, and had it cosigned
        return await self._run(self._readers, read, *arguments)

    async def leaves(self, first: int, end: int) -> list[bytes]:
        """The leaves from ``first`` up to, but without, ``end``. The newest ones of this process are in memory."""
        try:
            return [self._recent[at] for at in range(first, end)]
        except KeyError:
            return list((await self.segment(first, end, end)).leaves)

    async def find(self, request_id: bytes) -> tuple[int, bytes] | None:
        """Index and bytes of the leaf with this request id. None if there is none."""
        return await self._run(self._readers, self._ledger.find, request_id)

    async def tile(self, name: Tile | EntryBundle) -> bytes:
        """A tile or entry bundle. Raises :class:`StateError` (``NOT_FOUND``) after the last leaf."""
        return await self._run(self._readers, self._ledger.tile, name)

    # -- sealing ------------------------------------------------------------------------------------------------------

    def _seal_soon(self) -> None:
        if self._sealing is None and not self._closed and self._ledger.unsealed >= 256:
            self._sealing = asyncio.create_task(self._seal())

    async def _seal(self) -> None:
        try:
            while True:
                try:
                    with monitored(Duty("writing the ledger's tiles")):
                        has_more = await self._run(self._sealer, self._ledger.seal)
                    self.tiles_problem = ""
                    if not has_more:
                        return
                except KeyquorumError as error:
                    self.tiles_problem = (
                        f"{error.message}: {error.actual}. Releases stop at {_MAX_UNSEALED:,} waiting entries"
                    )
                    _log.error("ledger.tiles_not_written", reason=str(error.reason), message=error.message)
                    await asyncio.sleep(_SEAL_RETRY)
                except Exception as error:
                    _log.error("ledger.internal_error", **failure(error))
                    await asyncio.sleep(_SEAL_RETRY)
        finally:
            self._sealing = None

    async def close(self) -> None:
        """Finish all requests, then close the stores."""
        self._closed = True
        if self._running is not None:
            await asyncio.wait([self._running])
        if self._sealing is not None:
            await end_tasks([self._sealing])
        for pool in (self._writer, self._sealer, self._readers):
            await asyncio.to_thread(pool.shutdown)
        await asyncio.to_thread(self._ledger.close)

    @staticmethod
    async def _run[T](pool: ThreadPoolExecutor, call: Callable[..., T], *arguments: object) -> T:
        return await asyncio.get_running_loop().run_in_executor(pool, call, *arguments)
