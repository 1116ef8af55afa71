"""Compact ranges: the few hashes of a Merkle tree that are enough to add more leaves to it.

A compact range covers the leaves [begin, end). It holds the hashes of the fewest perfect, aligned subtrees that cover
them, from left to right. Their number grows with the logarithm of the leaves. A range that begins at leaf 0 gives the
root of the tree. Adjacent ranges can be merged. Subtrees are named (level, index) and cover the leaves index·2^level …
(index + 1)·2^level - 1.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from keyquorum_core.errors import MalformedError, Reason, StateError
from keyquorum_core.ledger.merkle import EMPTY_ROOT, MAX_SIZE, check_hash, node_hash, perfect_root

Visitor = Callable[[int, int, bytes], None]
"""A function that is called with (level, index, hash) for every completed perfect subtree.

Leaves count as subtrees. Children come before their parents.
"""


def _ignore(level: int, index: int, value: bytes) -> None:
    """A visitor that does nothing."""


def decompose(begin: int, end: int) -> Iterator[tuple[int, int]]:
    """The fewest perfect subtrees (level, index) that cover the leaves [begin, end), from left to right."""
    while begin < end:
        level = (end - begin).bit_length() - 1
        if begin:
            level = min(level, (begin & -begin).bit_length() - 1)
        yield level, begin >> level
        begin += 1 << level


def fold(hashes: Sequence[bytes]) -> bytes:
    """Combine the hashes of a tree's perfect subtrees, from left to right, to its root. There must be at least one."""
    value = hashes[-1]
    for left in reversed(hashes[:-1]):
        value = node_hash(left, value)
    return value


class CompactRange:
    """The hashes for the leaves [``begin``, ``end``). More leaves can be added at the end.

    Threads must not share it while leaves are added.
    """

    __slots__ = ("_begin", "_end", "_hashes")

    def __init__(self, begin: int = 0) -> None:
        """Create an empty range at leaf ``begin``.

        Raises :class:`MalformedError` (``LEDGER_PROOF``) if ``begin`` is not in 0 … 2⁶³-1.
        """
        if not 0 <= begin <= MAX_SIZE:
            raise MalformedError(
                Reason.LEDGER_PROOF, "bad start of a range of entries", expected=f"0…{MAX_SIZE}", actual=begin
            )
        self._begin = self._end = begin
        self._hashes: list[bytes] = []

    @staticmethod
    def restore(begin: int, end: int, hashes: Sequence[bytes]) -> CompactRange:
        """Create a range from saved :attr:`hashes`.

        Raises :class:`MalformedError` (``LEDGER_PROOF``) unless there is exactly one 32-byte hash for each subtree of
        the range.
        """
        out = CompactRange(begin)
        if not begin <= end <= MAX_SIZE:
            raise MalformedError(
                Reason.LEDGER_PROOF, "bad end of a range of entries", expected=f"{begin}…{MAX_SIZE}", actual=end
            )
        count = sum(1 for _ in decompose(begin, end))
        if len(hashes) != count:
            raise MalformedError(
                Reason.LEDGER_PROOF,
                f"wrong number of hashes for entries {begin}…{end}",
                expected=count,
                actual=len(hashes),
            )
        for value in hashes:
            check_hash(value, "an element of a compact range")
        out._end, out._hashes = end, list(hashes)
        return out

    @property
    def begin(self) -> int:
        return self._begin

    @property
    def end(self) -> int:
        """The index after the last leaf. This is the size of the tree if ``begin`` is 0."""
        return self._end

    @property
    def hashes(self) -> tuple[bytes, ...]:
        """The hashes of the subtrees, in the order of :func:`decompose`."""
        return tuple(self._hashes)

    def nodes(self) -> dict[tuple[int, int], bytes]:
        """The hashes of the subtrees by (level, index)."""
        return dict(zip(decompose(self._begin, self._end), self._hashes, strict=True))

    def copy(self) -> CompactRange:
        out = CompactRange(self._begin)
        out._end, out._hashes = self._end, list(self._hashes)
        return out

    def extend(self, leaves: Sequence[bytes]) -> None:
        """Add the next leaves. Raises :class:`MalformedError` if the tree would be too large."""
        first = self._end
        if first + len(leaves) > MAX_SIZE:
            raise MalformedError(Reason.LEDGER_PROOF, "the tree is full", expected=f"at most {MAX_SIZE} entries")
        # Hashing whole subtrees level by level is twice as fast as appending each leaf.
        for level, index in decompose(first, first + len(leaves)):
            at = (index << level) - first
            self._push(level, index, perfect_root(leaves[at : at + (1 << level)]), _ignore)

    def append(self, leaf_hash: bytes, visit: Visitor = _ignore) -> None:
        """Add the next leaf by its hash. Raises :class:`MalformedError` if it is not a hash or the tree is full."""
        check_hash(leaf_hash, "a leaf hash")
        if self._end >= MAX_SIZE:
            raise MalformedError(Reason.LEDGER_PROOF, "the tree is full", expected=f"at most {MAX_SIZE} entries")
        self._push(0, self._end, leaf_hash, visit)

    def merge(self, following: CompactRange, visit: Visitor = _ignore) -> None:
        """Add the leaves of the next range. Raises :class:`StateError` unless it begins where this one ends.

        ``visit`` is called for the subtrees of that range and for those that the merge completes, but not for the
        smaller subtrees inside them.
        """
        if following._begin != self._end:
            raise StateError(
                Reason.STATE,
                "the ranges are not adjacent",
                expected=f"entry {self._end}",
                actual=f"entry {following._begin}",
            )
        for (level, index), value in following.nodes().items():
            self._push(level, index, value, visit)

    def _push(self, level: int, index: int, value: bytes, visit: Visitor) -> None:
        self._end = (index + 1) << level
        visit(level, index, value)
        # This is a right child, and its left sibling is in the range. The sibling is then the last hash in the list.
        while index & 1 and (index - 1) << level >= self._begin:
            value = node_hash(self._hashes.pop(), value)
            level, index = level + 1, index >> 1
            visit(level, index, value)
        self._hashes.append(value)

    def root(self) -> bytes:
        """The root of the tree with ``end`` leaves. Raises :class:`StateError` if the range does not begin at 0."""
        if self._begin:
            raise StateError(
                Reason.STATE, "only a range from the first entry has a root", expected=0, actual=self._begin
            )
        return fold(self._hashes) if self._hashes else EMPTY_ROOT

    def __eq__(self, other: object) -> bool:
        return (
            isinstance(other, CompactRange)
            and (self._begin, self._end) == (other._begin, other._end)
            and self._hashes == other._hashes
        )

    __hash__ = None  # type: ignore[assignment]  # it is mutable

    def __repr__(self) -> str:
        return f"CompactRange({self._begin}…{self._end})"
