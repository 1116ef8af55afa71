"""Creates inclusion and consistency proofs (RFC 6962 §2.1.1, §2.1.2) from the hashes of perfect subtrees.

The functions get these hashes from a :data:`NodeReader`. It can read them from tiles
(:mod:`keyquorum_core.ledger.tile_tree`), from a mapping, or from two compact ranges. A proof needs O(log n) hashes.
These functions do not check whether the hashes are right: only the verification of the proof shows that.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from keyquorum_core.errors import MalformedError, Reason, UnavailableError
from keyquorum_core.ledger.compact import decompose, fold
from keyquorum_core.ledger.merkle import EMPTY_ROOT, MAX_SIZE

NodeReader = Callable[[int, int], bytes]
"""A function that returns the 32-byte hash of the perfect subtree (level, index).

The subtree covers the leaves index·2^level … (index + 1)·2^level - 1.
"""


def tree_root(size: int, node: NodeReader) -> bytes:
    """The root of the first ``size`` leaves."""
    return _span(0, size, node) if size else EMPTY_ROOT


def inclusion_proof(index: int, size: int, node: NodeReader) -> tuple[bytes, ...]:
    """Prove that leaf ``index`` is in the tree of the first ``size`` leaves. The proof begins with the leaf's sibling.

    Raises :class:`MalformedError` (``LEDGER_PROOF``) if the index is outside the tree, and the errors of ``node``.
    """
    if not 0 <= index < size <= MAX_SIZE:
        raise MalformedError(
            Reason.LEDGER_PROOF,
            "the leaf index is outside the tree",
            expected=f"0 ≤ index < {size}",
            actual=index,
        )
    return tuple(_siblings(0, index, size, node))


def consistency_proof(size1: int, size2: int, node: NodeReader) -> tuple[bytes, ...]:
    """Prove that the tree of the first ``size2`` leaves extends the tree of the first ``size1``.

    The proof is empty if ``size1`` is 0 or the sizes are equal. Raises :class:`MalformedError` (``LEDGER_PROOF``) if
    ``size2`` is smaller, and the errors of ``node``.
    """
    if not 0 <= size1 <= size2 <= MAX_SIZE:
        raise MalformedError(
            Reason.LEDGER_PROOF,
            "there is no consistency proof between these tree sizes",
            expected=f"0 ≤ first ≤ second ≤ {MAX_SIZE}",
            actual=f"{size1} and {size2}",
        )
    if size1 in (0, size2):
        return ()
    level = (size1 & -size1).bit_length() - 1
    index = (size1 - 1) >> level
    first = [node(level, index)] if index else []  # the verifier knows the root of a perfect old tree
    return (*first, *_siblings(level, index, size2, node))


def _siblings(level: int, index: int, size: int, node: NodeReader) -> list[bytes]:
    """The hashes of all siblings on the path from subtree (level, index) to the root, beginning at the lowest level."""
    out = []
    while 1 << level < size:
        sibling = index ^ 1
        start = sibling << level
        if start + (1 << level) <= size:
            out.append(node(level, sibling))
        elif start < size:
            out.append(_span(start, size, node))
        level, index = level + 1, index >> 1
    return out


def _span(begin: int, end: int, node: NodeReader) -> bytes:
    return fold([node(level, index) for level, index in decompose(begin, end)])


def reader_of(nodes: Mapping[tuple[int, int], bytes]) -> NodeReader:
    """Make a reader from a mapping. For other subtrees, it raises :class:`UnavailableError` (``NOT_FOUND``)."""

    def read(level: int, index: int) -> bytes:
        try:
            return nodes[level, index]
        except KeyError:
            raise UnavailableError(
                Reason.NOT_FOUND, "the hash of a subtree is missing", expected=f"level {level}, index {index}"
            ) from None

    return read
