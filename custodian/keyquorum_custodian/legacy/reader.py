"""Reads the ledger of a cluster without an oldest release. It has no changes, so nothing waits for unread leaves.

Only the runs of grants are counted in it.
"""

from __future__ import annotations

from collections.abc import Sequence

from keyquorum_core.ledger.compact import CompactRange
from keyquorum_custodian.ledger.reader import Reader

__all__ = ["OlderReader"]


class OlderReader(Reader):
    def apply_pending(self) -> None:
        pass

    def require_complete(self) -> None:
        pass

    def require_current(self, now: int) -> None:
        pass

    def _decided_now(self) -> int:
        return min(self.read, self._witness.decided_size) if self.decided < self.read else 0

    def _read(self, leaves: Sequence[bytes], contents: Sequence[bytes], tree: CompactRange) -> None:
        # Without the cluster's id, this custodian would judge a change otherwise than the others. So it stops at one.
        Reader._read(self, leaves, (), tree)
