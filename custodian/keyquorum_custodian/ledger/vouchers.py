"""Records until when other custodians and witnesses have vouched for this custodian's view of the ledger.

A release needs cosignatures of a quorum that are only minutes old. This alone does not prevent two histories of the
ledger. With the rule "2 of 3", one corrupt custodian forms a quorum with each of the two honest ones, and could show
each of them a different history. Therefore a commit quorum (:meth:`~keyquorum_core.ledger.log_trust.LogTrust.decides`)
must also have seen this custodian's history, at most ``max_age`` seconds ago.

This module stores one time for each other custodian and each independent witness. The other one has cosigned, at this
time or later, everything that this custodian had accepted until then. A new cosignature on an old checkpoint does not
count past the time at which the next leaves were added. Otherwise, a log could seem to stop for the public and grow in
secret.
"""

from __future__ import annotations

import hashlib
from bisect import bisect_right
from collections.abc import Callable, Mapping
from itertools import takewhile
from typing import Final

from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.ledger.cosignatures import CLOCK_SKEW
from keyquorum_core.ledger.log_trust import LogTrust
from keyquorum_core.times import duration
from keyquorum_custodian.ledger.store import LedgerStore

DECIDED: Final = ""
"""The name under which the decision time is stored with the voters' times."""
_PARTS: Final = 100
"""Recorded times may be too early by a hundredth of ``max_age``. This keeps the number of writes small."""


class Vouchers:
    """The times until which others have vouched for this custodian's view of one log. Used from one thread.

    ``log`` is the name of the log in the keystore. ``me`` is this custodian's id; it always vouches for its own view.
    Times are in unix seconds.

    Nobody has vouched at first. The decision time moves only with :meth:`advance`, because the ledger says whose
    vouchers count.
    """

    def __init__(self, trust: LogTrust, store: LedgerStore, log: str, me: str, *, max_age: int, now: int) -> None:
        self._trust = trust
        self._store = store
        self._log = log
        self._me = me
        self._max_age = max_age
        self._step = max(1, max_age // _PARTS)
        self._until, self._decided_at = self._restore(store.vouchers(log), now)
        self._kept = dict(self._until)
        self._kept_decision = self._decided_at
        self._sizes: dict[str, int] = {}
        self._heard: dict[str, int] = {}
        self._proposed: dict[str, int] = {}
        self._growth: list[tuple[int, int]] = []

    def _restore(self, stored: Mapping[str, int], now: int) -> tuple[dict[str, int], int]:
        """The time of each other voter, and the decision time."""
        others = (name for name in self._trust.voters if name != self._me)
        return {name: stored.get(_with_keys(self._trust, name), 0) for name in others}, stored.get(DECIDED, 0)

    def _rows(self) -> dict[str, int]:
        """What :meth:`_restore` reads."""
        rows = {_with_keys(self._trust, name): until for name, until in self._until.items()}
        return rows | {DECIDED: self._decided_at}

    @property
    def sizes(self) -> Mapping[str, int]:
        """For each other custodian and witness, the largest tree that it has cosigned since the start."""
        return self._sizes

    @property
    def until(self) -> Mapping[str, int]:
        """For each other custodian and witness, the time until which it has vouched."""
        return self._until

    @property
    def heard(self) -> Mapping[str, int]:
        """As :attr:`until`, but only since the start. A stored time has lost its size, so it could make a view current
        that lacks the decisions up to that time."""
        return self._heard

    @property
    def decided_at(self) -> int:
        """The time until which enough of them have vouched. It can be too early by a hundredth of ``max_age``."""
        return self._decided_at

    def committed_size(self, own: int) -> int:
        """The size of the largest tree that enough of them have cosigned since the start. This custodian has accepted
        ``own`` leaves, and never cosigns another history."""
        return self._trust.decided_at({**self._sizes, self._me: own})  # sizes are ordered as times are

    def propose(self, decided_at: int, history: str) -> None:
        """Note a decision time that counts once the changes of ``history`` are decided.

        After a long gap, a new cosignature on the old tree is as recent as one on the new tree. Together they show that
        this custodian has read every decided change, but not which ones are decided."""
        if decided_at > max([self._decided_at, *self._proposed.values()]):
            self._proposed[history] = decided_at

    def behind(self) -> list[str]:
        """If a proposed time waits for a decision: the voters that have cosigned less than the others."""
        most = max(self._sizes.values(), default=0) if self._proposed else 0
        return sorted(name for name in self._until if self._sizes.get(name, 0) < most)

    def advance_proposed(self, is_committed: Callable[[str], bool]) -> None:
        """Raise the decision time to each proposed one whose history is decided. Raises ``STORAGE``."""
        for history in list(takewhile(is_committed, self._proposed)):
            self.advance(self._proposed.pop(history))

    def advance(self, decided_at: int) -> None:
        """Raise the decision time. Raises ``STORAGE``."""
        self._decided_at = max(self._decided_at, decided_at)
        if self._decided_at - self._kept_decision >= self._step:
            self._keep()

    def _keep(self) -> None:
        self._store.keep_vouchers(self._log, self._rows())
        self._kept, self._kept_decision = dict(self._until), self._decided_at

    def grew(self, size: int, now: int) -> None:
        """Record that the tree, which had ``size`` leaves, became larger at ``now``."""
        if self._growth and 0 <= now - self._growth[-1][1] < self._step:
            return  # the previous entry is precise enough
        self._growth = [each for each in self._growth if now - each[1] <= self._max_age]
        self._growth.append((size, now))

    def take(self, cosigned: Mapping[str, int], size: int, newest: int, now: int) -> None:
        """Record cosignatures on the first ``size`` of the ``newest`` leaves. ``cosigned`` has each signer's time."""
        complete = now if size >= newest else self._went_on(size)
        for name in self._until.keys() & cosigned.keys():
            self._heard[name] = max(self._heard.get(name, 0), min(cosigned[name], complete))
            self._until[name] = max(self._until[name], self._heard[name])
            # A custodian whose disk was reset since then may have cosigned another history too.
            if now - cosigned[name] <= self._max_age:
                self._sizes[name] = max(self._sizes.get(name, 0), size)
        if any(self._until[name] - self._kept[name] >= self._step for name in self._until):
            self._keep()

    def _went_on(self, size: int) -> int:
        """When the tree first had more than ``size`` leaves; 0 if this is not known any more."""
        position = bisect_right(self._growth, size, key=lambda each: each[0])
        return self._growth[position - 1][1] if position else 0

    def _decide(self, now: int) -> int:
        return self._trust.decided_at({**self._until, self._me: now})

    def _waits_for_roster(self, now: int) -> bool:
        """Whether the installed roster's voters have vouched recently, although the decision time is old."""
        return now - self._decide(now) <= self._max_age

    def require(self, now: int) -> None:
        """Raises :class:`RefusedError` (``LEDGER_UNWITNESSED``) unless enough vouched in the last ``max_age``
        seconds."""
        age = now - self._decided_at
        if -CLOCK_SKEW <= age <= self._max_age:
            return
        late = [
            f"{name} ({duration(now - until) if until else 'never'})"
            for name, until in sorted(self._until.items())
            if now - until > self._max_age
        ]
        if age > 0 and any(now - each <= self._max_age for each in self._proposed.values()):
            raise RefusedError(
                Reason.LEDGER_UNWITNESSED,
                "this custodian was offline for a long time, and has since read a change that is not committed",
                expected=f"cosignatures on it by {self._trust.deciders()}",
                actual=f"none from {', '.join(self.behind()) or 'the others'}",
                next_step="Start the missing custodians or witnesses again.",
            )
        if age > 0 and self._waits_for_roster(now):
            raise RefusedError(
                Reason.LEDGER_UNWITNESSED,
                "the ledger has a roster that is not committed, or that this custodian has not installed",
                expected=f"both within {duration(self._max_age)}",
                next_step="Ask this custodian's admin to run `keyquorum-custodian status`, which says what is missing.",
            )
        raise RefusedError(
            Reason.LEDGER_UNWITNESSED,
            "too few others cosigned this custodian's view of the ledger recently, so a second history is possible",
            expected=f"cosignatures of the last {duration(self._max_age)} by {self._trust.deciders()}",
            actual=f"nothing newer from {', '.join(late)}" if late else "a time in the future; check the clock",
            next_step="Start the missing custodians or witnesses again, or ask the operators to replace them in the"
            " roster. If they are running, the coordinator shows them another history.",
        )


def _with_keys(trust: LogTrust, name: str) -> str:
    """The name of a voter's row. The voucher of a replaced key must not count for its successor."""
    keys = trust.witnesses.get(name) or trust.independent[name]
    return f"{name} {hashlib.sha256(b''.join(key.public for key in keys)).hexdigest()}"
