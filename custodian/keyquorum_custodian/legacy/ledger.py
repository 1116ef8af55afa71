"""The ledger of a cluster without a minimum cluster version. It has no changes, so nothing waits for unread leaves.

Only the runs of grants are counted in it. The voters of the installed roster decide, and a new log needs no comparison.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.ledger.compact import CompactRange
from keyquorum_custodian.ledger.reader import EntryReader
from keyquorum_custodian.ledger.vouchers import Vouchers
from keyquorum_custodian.transitions.successor_ledger import SuccessorLedger


class OlderReader(EntryReader):
    @staticmethod
    def require_committing_ledger() -> None:
        raise RefusedError(
            Reason.ROSTER,
            "this custodian's roster sets no minimum cluster version",
            next_step="Its admin must install the newest roster.",
        )

    def apply_pending(self) -> None:
        pass

    def require_complete(self) -> None:
        pass

    def require_current(self, now: int) -> None:
        pass

    def _committed_now(self) -> int:
        return min(self.read, self._witness.committed_size) if self.committed_size < self.read else 0

    def _read(self, leaves: Sequence[bytes], contents: Sequence[bytes], tree: CompactRange) -> None:
        # Without the cluster's id, this custodian would judge a change otherwise than the others. So it stops at one.
        EntryReader._read(self, leaves, (), tree)


class OlderLog(SuccessorLedger):
    def _must_compare(self) -> bool:
        return False


class OlderVouchers(Vouchers):
    """Voters that are new in the roster count as having vouched at the start."""

    def _restore(self, stored: Mapping[str, int], now: int) -> tuple[dict[str, int], int]:
        until = {name: stored.get(name, now) for name in self._trust.voters if name != self._me}
        if until.keys() != stored.keys():
            self._store.keep_vouchers(self._log, until)
        return until, self._trust.decided_at({**until, self._me: now})

    def _rows(self) -> dict[str, int]:
        return dict(self._until)

    def take(self, cosigned: Mapping[str, int], size: int, newest: int, now: int) -> None:
        super().take(cosigned, size, newest, now)
        if now - self._decided_at >= self._step:
            self._decided_at = self._decide(now)

    def _counts_for_size(self, age: int) -> bool:
        return True

    def _waits_for_roster(self, now: int) -> bool:
        return False
