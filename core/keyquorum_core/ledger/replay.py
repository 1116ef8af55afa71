"""Verifies a whole log from its leaves. It needs only O(log n) memory.

A replay reads the files of the log in a fixed order. It hashes all leaves again and checks that every tile contains the
right hashes. At the end, :meth:`Replay.finish` compares the root with that of the checkpoint. Before that, it is not
certain that any of the data belongs to the log.

A reader that has verified a smaller tree before can replay only the leaves added since. It then begins with the hashes
at the right edge of the old tree, and compares them with the old root.
"""

from __future__ import annotations

import hmac
from collections.abc import Iterator, Mapping, Sequence

from keyquorum_core.errors import MalformedError, Reason, RefusedError, StateError
from keyquorum_core.ledger.checkpoints import Checkpoint
from keyquorum_core.ledger.compact import CompactRange, decompose
from keyquorum_core.ledger.merkle import leaf_hash
from keyquorum_core.ledger.tile_tree import TileTree
from keyquorum_core.ledger.tiles import TILE_WIDTH, EntryBundle, Tile, decode_bundle, decode_tile, tile_width


def _aligned(size: int) -> int:
    """The leaf at which a replay after ``size`` leaves begins. Only whole bundles can be read."""
    return size - size % TILE_WIDTH


def edge_tiles(past: int, size: int) -> tuple[Tile, ...]:
    """The tiles that a replay after ``past`` leaves needs to begin: the ``edge`` of :class:`Replay`.

    They hold the hashes at the right edge of the old tree that the replay does not compute again. ``size`` is the size
    of the new tree, with 0 < past ≤ size.
    """
    begin = _aligned(past)
    # The replay computes level 0 again from the leaves of the last bundle. Only higher levels have older hashes.
    levels = ((level, begin >> (8 * level)) for level in range(1, (begin.bit_length() + 7) // 8))
    return tuple(
        Tile(level, count // TILE_WIDTH, tile_width(level, count // TILE_WIDTH, size))
        for level, count in levels
        if count % TILE_WIDTH
    )


def plan(past: int, size: int) -> Iterator[EntryBundle | Tile]:
    """The files that a replay from ``past`` to ``size`` leaves reads, in this order. ``past`` is 0 for the whole log.

    After each bundle come the tiles that it completes, beginning at the lowest level. The partial tiles above level 0
    come at the end.
    """
    for index in range(_aligned(past) // TILE_WIDTH, -(-size // TILE_WIDTH)):
        width = tile_width(0, index, size)
        yield EntryBundle(index, width)
        yield Tile(0, index, width)
        count, level = index + 1, 1
        while width == TILE_WIDTH and count % TILE_WIDTH == 0:
            count //= TILE_WIDTH
            yield Tile(level, count - 1)
            level += 1
    level = 1
    while count := size >> (8 * level):
        if (width := count % TILE_WIDTH) and count != _aligned(past) >> (8 * level):
            yield Tile(level, count // TILE_WIDTH, width)
        level += 1


class Replay:
    """Verifies the tree of ``size`` leaves.

    Pass each file that :attr:`expected` names to :meth:`accept`, then call :meth:`finish`. Threads must not share a
    replay, and it cannot be used after an error.
    """

    def __init__(self, size: int, past: Checkpoint | None = None, edge: Mapping[Tile, bytes] | None = None) -> None:
        """Begin at the first leaf, or after the leaves of an earlier checkpoint.

        ``past`` is an earlier checkpoint of the same log. The caller must have verified its signatures. ``edge`` has
        the contents of the tiles that :func:`edge_tiles` names. Without it, the replay begins at the first leaf and
        still compares the root of ``past``.

        Raises :class:`MalformedError` for tiles of the wrong size, and :class:`StateError` if the tree is smaller than
        the past one. Raises :class:`RefusedError` (``LEDGER_PROOF``, with the detail ``past``) if the edge does not
        belong to the past tree.
        """
        if past is not None and past.size > size:
            raise StateError(Reason.STATE, "the tree is smaller than the past one", expected=past.size, actual=size)
        self._size, self._past = size, past
        self._rows: list[list[bytes]] = [[]]
        self._full: dict[int, list[bytes]] = {}
        self._forked: bytes | None = None
        self._resumed = past is not None and edge is not None
        self._range = CompactRange()
        if past is not None and edge is not None:
            self._resume(past.size, edge)
        self._plan = plan(self._range.end, size)
        self._next: EntryBundle | Tile | None = next(self._plan, None)
        self._look_at_past()

    def _resume(self, past: int, edge: Mapping[Tile, bytes]) -> None:
        begin, names = _aligned(past), edge_tiles(past, self._size)
        if missing := [tile.path for tile in names if tile not in edge]:
            raise StateError(Reason.STATE, "tiles of the past tree's edge are missing", expected=", ".join(missing))
        tree = TileTree(self._size, lambda tile: edge[tile])
        self._range = CompactRange.restore(0, begin, [tree.node(level, n) for level, n in decompose(0, begin)])
        for tile in names:
            self._rows += [[] for _ in range(tile.level + 1 - len(self._rows))]
            held = (begin >> (8 * tile.level)) % TILE_WIDTH
            # The subtrees of the range consist of exactly these hashes. So the comparison with the past root covers
            # both.
            self._rows[tile.level] = list(decode_tile(edge[tile], tile.width))[:held]

    @property
    def expected(self) -> EntryBundle | Tile | None:
        """The file that :meth:`accept` needs next, or None if all files were read."""
        return self._next

    @property
    def leaves(self) -> int:
        """The number of leaves verified so far, including those of the past tree."""
        return self._range.end

    def accept(self, name: EntryBundle | Tile, data: bytes) -> tuple[bytes, ...]:
        """Check the next file. Returns the new leaves of a bundle, which are not in the past tree, or () for a tile.

        Raises :class:`MalformedError` if the file has the wrong format or width, and :class:`StateError` if it is not
        the expected file. Raises :class:`RefusedError` (``LEDGER_PROOF``) if a tile does not match the leaves, or the
        leaves do not match the past tree.
        """
        if name != self._next:
            raise StateError(
                Reason.STATE,
                "this is not the next file",
                expected="no more files" if self._next is None else self._next.path,
                actual=name.path,
            )
        out: tuple[bytes, ...] = ()
        if isinstance(name, EntryBundle):
            begin = self._range.end
            entries = decode_bundle(data, name.width)
            for entry in entries:
                self._range.append(leaf_hash(entry), self._visit)
                if self._past is not None and self._range.end == self._past.size:
                    self._look_at_past()
            known = 0 if self._past is None or not self._resumed else self._past.size
            out = entries[max(0, known - begin) :]
        else:
            self._compare(name, data)
        self._next = next(self._plan, None)
        return out

    def _visit(self, level: int, index: int, value: bytes) -> None:
        if level & 7:
            return
        level >>= 3
        if level == len(self._rows):
            self._rows.append([])
        row = self._rows[level]
        row.append(value)
        if len(row) == TILE_WIDTH:
            self._full[level], self._rows[level] = row, []

    def _compare(self, tile: Tile, data: bytes) -> None:
        served = decode_tile(data, tile.width)
        row: Sequence[bytes] = self._full.pop(tile.level) if tile.width == TILE_WIDTH else self._rows[tile.level]
        for number, (ours, theirs) in enumerate(zip(row, served, strict=True)):
            if not hmac.compare_digest(ours, theirs):
                raise RefusedError(
                    Reason.LEDGER_PROOF,
                    f"hash {number} in {tile.path} does not match the entries",
                    expected=ours.hex(),
                    actual=theirs.hex(),
                    next_step="Read again from another place. If the error stays, the log serves two trees: keep both.",
                )

    def _look_at_past(self) -> None:
        past = self._past
        if past is None or past.size != self._range.end or hmac.compare_digest(self._range.root(), past.root):
            return
        if self._resumed:
            raise RefusedError(
                Reason.LEDGER_PROOF,
                f"the tiles do not show that the tree of {self._size} extends the tree of {past.size}",
                expected=f"root {past.root.hex()} at {past.size}",
                actual=f"root {self._range.root().hex()}",
                next_step="Verify from the first entry. This shows whether the log has forked or only a tile is wrong.",
                details={"past": str(past.size)},
            )
        self._forked = self._range.root()

    def finish(self, root: bytes) -> CompactRange:
        """Check that the leaves give the ``root`` of the checkpoint. Returns the whole tree as a compact range.

        Raises :class:`StateError` if files are missing. Raises :class:`RefusedError` with ``LEDGER_PROOF`` if the root
        is different, and with ``LEDGER_FORK`` if the root is right, but the past root was different. In that case, the
        log has signed two different trees.
        """
        if self._next is not None:
            raise StateError(Reason.STATE, "not all files were read", expected=self._next.path)
        if not hmac.compare_digest(self._range.root(), root):
            raise RefusedError(
                Reason.LEDGER_PROOF,
                f"the entries do not give the root in the checkpoint of size {self._size}",
                expected=f"root {root.hex()}",
                actual=f"root {self._range.root().hex()}",
                next_step="Read again from another place. If the error stays, the log hides entries: keep its files.",
            )
        if self._past is not None and self._forked is not None:
            raise RefusedError(
                Reason.LEDGER_FORK,
                f"the tree of {self._size} does not extend the tree of {self._past.size}",
                expected=f"root {self._past.root.hex()} at {self._past.size}",
                actual=f"root {self._forked.hex()}",
                next_step="Keep both signed checkpoints: together they prove the fork.",
            )
        return self._range.copy()


def check_growth(past: Checkpoint, checkpoint: Checkpoint) -> None:
    """Compare two checkpoints of a log without reading leaves. The tree must not shrink, and each size has one root.

    Raises :class:`MalformedError` (``LEDGER_ORIGIN``) if they are from different logs. Raises :class:`RefusedError`
    with ``LEDGER_ROLLBACK`` if the new tree is smaller, and with ``LEDGER_FORK`` if there are two roots for the same
    size.
    """
    if past.origin != checkpoint.origin:
        raise MalformedError(
            Reason.LEDGER_ORIGIN,
            "the checkpoints are from different logs",
            expected=past.origin,
            actual=ascii(checkpoint.origin),
        )
    if checkpoint.size < past.size:
        raise RefusedError(
            Reason.LEDGER_ROLLBACK,
            "the log shows a smaller tree than before",
            expected=f"{past.size} entries or more",
            actual=f"{checkpoint.size} entries",
            next_step="Read again from another place, because this may be an old copy. Keep both checkpoints.",
        )
    if checkpoint.size == past.size and not hmac.compare_digest(past.root, checkpoint.root):
        raise RefusedError(
            Reason.LEDGER_FORK,
            f"the log has signed two different trees of {past.size} entries",
            expected=f"root {past.root.hex()}",
            actual=f"root {checkpoint.root.hex()}",
            next_step="Keep both signed checkpoints: together they prove the fork.",
        )
