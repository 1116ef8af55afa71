"""A log's Merkle tree that is read from tiles. It gives the root and proofs for every size up to its own.

A proof needs one tile on each of the ⌈log₂₅₆ size⌉ levels, and a few more at the right edge. Only a fixed number of
tiles is cached, so the memory does not grow with the log.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from keyquorum_core.cache import Cache
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.ledger import proofs
from keyquorum_core.ledger.merkle import MAX_SIZE, node_hash
from keyquorum_core.ledger.tiles import TILE_WIDTH, Tile, decode_tile, tile_width

TileReader = Callable[[Tile], bytes]
"""A function that returns the contents of a tile. Its errors reach the caller of the tree."""

_TILES_KEPT: Final = 64


class TileTree:
    """The tree of ``size`` leaves, whose tiles ``read`` returns. Threads must not share it.

    Tiles are not verified. Callers must verify the results with a signed root.
    """

    def __init__(self, size: int, read: TileReader, *, tiles_kept: int = _TILES_KEPT) -> None:
        """Raises :class:`MalformedError` if ``size`` is not in 0 … 2⁶³-1."""
        if not 0 <= size <= MAX_SIZE:
            raise MalformedError(Reason.LEDGER_PROOF, "bad tree size", expected=f"0…{MAX_SIZE}", actual=size)
        self._size = size
        self._read = read
        self._kept: Cache[tuple[int, int], list[list[bytes]]] = Cache(max(1, tiles_kept))

    @property
    def size(self) -> int:
        return self._size

    def grow(self, size: int) -> None:
        """Set the new size of the log. Partial tiles are then read again, and full tiles stay in the cache.

        Raises :class:`MalformedError` if the size is smaller than before.
        """
        if not self._size <= size <= MAX_SIZE:
            raise MalformedError(
                Reason.LEDGER_PROOF, "the tree cannot shrink", expected=f"{self._size}…{MAX_SIZE}", actual=size
            )
        for name in [name for name, rows in self._kept.items() if len(rows[0]) < TILE_WIDTH]:
            del self._kept[name]
        self._size = size

    def root(self, size: int | None = None) -> bytes:
        """The root of the first ``size`` leaves. The default is all leaves."""
        return proofs.tree_root(self._up_to(self._size if size is None else size), self.node)

    def inclusion_proof(self, index: int, size: int | None = None) -> tuple[bytes, ...]:
        """Prove that leaf ``index`` is in the first ``size`` leaves.

        Raises :class:`MalformedError`, and the errors of the tile reader.
        """
        return proofs.inclusion_proof(index, self._up_to(self._size if size is None else size), self.node)

    def consistency_proof(self, size1: int, size2: int | None = None) -> tuple[bytes, ...]:
        """Prove that the first ``size2`` leaves extend the first ``size1``. Raises like :meth:`inclusion_proof`."""
        return proofs.consistency_proof(size1, self._up_to(self._size if size2 is None else size2), self.node)

    def node(self, level: int, index: int) -> bytes:
        """The hash of the perfect subtree (level, index). Raises :class:`MalformedError` if it is not in the tree."""
        if level < 0 or index < 0 or (index + 1) << level > self._size:
            raise MalformedError(
                Reason.LEDGER_PROOF,
                "the subtree is not in the tree",
                expected=f"a subtree of the first {self._size} entries",
                actual=f"level {level}, index {index}",
            )
        tile_level, within = divmod(level, 8)
        tile_index, offset = divmod(index, 256 >> within)
        return self._rows(tile_level, tile_index)[within][offset]

    def _rows(self, level: int, index: int) -> list[list[bytes]]:
        """The hashes of a tile, followed by the rows of hashes above them, one row for each level up to the next
        tile."""
        rows = self._kept.use((level, index))
        if rows is None:
            width = tile_width(level, index, self._size)
            rows = [list(decode_tile(self._read(Tile(level, index, width)), width))]
            while len(row := rows[-1]) > 1 and len(rows) < 8:
                rows.append([node_hash(row[at], row[at + 1]) for at in range(0, len(row) - 1, 2)])
            self._kept[level, index] = rows
        return rows

    def _up_to(self, size: int) -> int:
        if not 0 <= size <= self._size:
            raise MalformedError(
                Reason.LEDGER_PROOF, "the log is smaller than this tree", expected=f"0…{self._size}", actual=size
            )
        return size
