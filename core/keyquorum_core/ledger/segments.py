"""Segments: consecutive leaves of a log, with the hashes that prove their place in its tree.

A coordinator passes copies of new leaves to custodians in segments. One check against a known root proves all leaves of
a segment, their order and their place (docs/spec/ledger.md, "Copies of entries").
"""

from __future__ import annotations

import hmac
from collections.abc import Sequence
from dataclasses import dataclass

from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.ledger.compact import CompactRange, decompose
from keyquorum_core.ledger.proofs import NodeReader


@dataclass(frozen=True, slots=True)
class Segment:
    """The leaves from number ``first`` on, in the tree of the first ``size`` leaves.

    ``before`` and ``after`` are the compact ranges of all other leaves of that tree.
    """

    first: int
    leaves: tuple[bytes, ...]
    size: int
    before: tuple[bytes, ...]
    after: tuple[bytes, ...]

    @property
    def end(self) -> int:
        """The number after that of the last leaf."""
        return self.first + len(self.leaves)

    def verify(self, root: bytes) -> CompactRange:
        """Check that the tree with this root has these leaves at this place. Returns the range that ends with them.

        Raises :class:`MalformedError` and :class:`RefusedError`, both with ``LEDGER_PROOF``.
        """
        if not self.leaves:
            raise MalformedError(Reason.LEDGER_PROOF, "a segment without entries", expected="at least one entry")
        tree = CompactRange.restore(0, self.first, self.before)
        tree.extend(self.leaves)
        so_far = tree.copy()
        tree.merge(CompactRange.restore(self.end, self.size, self.after))
        if not hmac.compare_digest(tree.root(), root):
            raise RefusedError(
                Reason.LEDGER_PROOF,
                f"the tree of {self.size} entries does not have these entries at {self.first}…{self.end - 1}",
                expected=f"root {root.hex()}",
                actual=f"root {tree.root().hex()}",
            )
        return so_far


def cut_segment(first: int, leaves: Sequence[bytes], size: int, node: NodeReader) -> Segment:
    """The segment with these leaves of a log. ``node`` returns the hashes of its tree, which has ``size`` leaves or
    more."""
    end = first + len(leaves)
    before = tuple(node(level, index) for level, index in decompose(0, first))
    after = tuple(node(level, index) for level, index in decompose(end, size))
    return Segment(first, tuple(leaves), size, before, after)
