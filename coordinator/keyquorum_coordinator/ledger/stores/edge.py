"""The newest part of the log's tree, in memory: what is needed to add leaves, and to serve hashes that are not in
tiles.

It has at most one partial tile per level, the leaf hashes since the last stored full tile, and a compact range. Its
size does not grow with the log. All older hashes are in full tiles.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from keyquorum_core.errors import MalformedError, Reason, StateError
from keyquorum_core.ledger.compact import CompactRange, decompose
from keyquorum_core.ledger.merkle import HASH_SIZE, leaf_hash
from keyquorum_core.ledger.tile_tree import TileTree
from keyquorum_core.ledger.tiles import TILE_WIDTH, Tile, decode_tile, tile_width


class Addition:
    """The tree with new leaves that are not part of the edge yet."""

    def __init__(self, start: CompactRange, leaves: Sequence[bytes]) -> None:
        """``start`` is copied."""
        self.start = start
        self.range = start.copy()
        self.hashes: list[bytes] = []
        self.added: list[tuple[int, int, bytes]] = []
        for leaf in leaves:
            value = leaf_hash(leaf)
            self.hashes.append(value)
            self.range.append(value, self._visit)

    def _visit(self, level: int, index: int, value: bytes) -> None:
        self.added.append((level, index, value))

    def nodes(self) -> dict[tuple[int, int], bytes]:
        """All subtrees that are needed for inclusion proofs of the new leaves, and for the consistency proof."""
        nodes = self.start.nodes()
        nodes.update({(level, index): value for level, index, value in self.added})
        return nodes


class Edge:
    """The right edge of the tree. Don't share it between threads while it grows."""

    def __init__(self, tiled: int, partial: Mapping[int, bytes]) -> None:
        """Restore the tree of ``tiled`` leaves, all of which are in full tiles of level 0. ``partial`` has its partial
        tiles of higher levels.

        Raises :class:`MalformedError` if they don't fit a tree of this size.
        """
        expected = {level: width for level in range(1, 8) if (width := (tiled >> (8 * level)) % TILE_WIDTH)}
        if tiled % TILE_WIDTH or {level: len(data) // HASH_SIZE for level, data in partial.items()} != expected:
            raise MalformedError(
                Reason.LEDGER_PROOF,
                "the stored edge of the ledger's tree does not fit its size",
                expected=f"hashes by level {expected}, for {tiled} entries",
                actual=f"{ {level: len(data) / HASH_SIZE for level, data in partial.items()} }",
            )
        self._tiled = tiled
        self._levels: dict[int, list[bytes]] = {
            level: list(decode_tile(data, expected[level])) for level, data in partial.items()
        }
        tree = TileTree(tiled, lambda tile: partial[tile.level])
        self._range = CompactRange.restore(0, tiled, [tree.node(*name) for name in decompose(0, tiled)])

    @property
    def tiled(self) -> int:
        """The number of leaves in full tiles."""
        return self._tiled

    @property
    def size(self) -> int:
        return self._range.end

    @property
    def range(self) -> CompactRange:
        """The compact range of the whole tree. Don't change it."""
        return self._range

    def extend(self, addition: Addition) -> None:
        """Add leaves permanently. ``addition`` must begin where this tree ends."""
        for level, _, value in addition.added:
            if level % 8 == 0:
                self._levels.setdefault(level // 8, []).append(value)
        self._range = addition.range

    def holds(self, tile: Tile) -> bool:
        """Whether the tile's hashes are in memory, now or later. Otherwise the object store has the full tile."""
        return tile.index * TILE_WIDTH >= self._base(tile.level)

    def tile(self, tile: Tile) -> bytes:
        """The hashes of a tile for which :meth:`holds` is true, in the current tree or any smaller one."""
        start = tile.index * TILE_WIDTH - self._base(tile.level)
        hashes = self._levels.get(tile.level, [])[start : start + tile.width]
        if start < 0 or len(hashes) != tile.width:
            raise StateError(
                Reason.NOT_FOUND,
                "the log has no such tile",
                expected=f"a tile of the first {self.size} entries",
                actual=tile.path,
            )
        return b"".join(hashes)

    def partial(self, tiled: int) -> dict[int, bytes]:
        """The partial tiles of level 1 and above in the tree of ``tiled`` leaves, as the constructor takes them."""
        out = {}
        for level in range(1, 8):
            index, width = divmod(tiled >> (8 * level), TILE_WIDTH)
            if width:
                out[level] = self.tile(Tile(level, index, tile_width(level, index, tiled)))
        return out

    def retire(self, tiled: int) -> None:
        """Drop hashes that are now in full tiles, which cover ``tiled`` leaves."""
        before = {level: self._base(level) for level in self._levels}
        self._tiled = tiled
        for level, hashes in self._levels.items():
            del hashes[: self._base(level) - before[level]]

    def _base(self, level: int) -> int:
        """The index of the first hash in memory for a level: the start of the last tile in the tree of ``tiled``
        leaves."""
        return (self._tiled >> (8 * level)) // TILE_WIDTH * TILE_WIDTH
