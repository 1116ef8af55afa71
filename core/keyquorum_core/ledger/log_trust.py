"""Decides which checkpoints a reader accepts. The roster names the log's keys, the witnesses and the quorum rule.

A reader asks two questions:

- Is this checkpoint *current*? It is if a quorum of custodians has cosigned it recently, each with both its keys.
- Is this the *only history* of the log? A quorum cannot answer that, because two quorums may have only custodians in
  common that an attacker controls. :meth:`LogTrust.decides` says which voters can.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from keyquorum_core.commit_quorums import decisions, is_commit_quorum
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.ledger.checkpoints import Checkpoint
from keyquorum_core.ledger.cosignatures import CLOCK_SKEW, Cosigners, witnessed
from keyquorum_core.ledger.log_keys import LogKeys, SignedCheckpoint, open_checkpoint
from keyquorum_core.ledger.verifier_keys import VerifierKey
from keyquorum_core.quorum import Quorum
from keyquorum_core.times import between, moment

DECISION_AGE: Final = 86400
"""How many seconds a decision about the history is valid, unless a custodian or auditor configures another age."""


@dataclass(frozen=True, slots=True)
class QuorumCheckpoint:
    """A checkpoint that the log signed and a quorum of custodians cosigned.

    ``times`` has the time of each current cosignature, by custodian id. ``quorum_time`` is the latest time such that
    the custodians that cosigned then or later are a quorum. All times are in POSIX seconds.
    """

    signed: SignedCheckpoint
    times: Mapping[str, int]
    quorum_time: int

    @property
    def checkpoint(self) -> Checkpoint:
        return self.signed.checkpoint


@dataclass(frozen=True, slots=True)
class ReadersRoster:
    """The roster of a reader. Its voters prove nothing before it is decided, or after it is replaced."""

    digest: str
    version: int
    issued_at: int
    custodians: Mapping[str, PublicIdentity]


@dataclass(frozen=True, slots=True)
class LogTrust:
    """The keys and rules with which a reader verifies checkpoints."""

    log: LogKeys
    witnesses: Mapping[str, Sequence[VerifierKey]]
    """The keys of each custodian, types 0x04 and 0x06, by custodian id."""
    quorum: Quorum
    """The quorum rule for these custodians."""
    independent: Mapping[str, Sequence[VerifierKey]] = field(default_factory=dict)
    """The keys of the witnesses that are not custodians, by name."""
    needed: int = 0
    """How many independent witnesses are enough to decide."""
    roster: ReadersRoster | None = field(default=None, compare=False)
    """The source of these keys. None if it names no minimum cluster version, because custodians then state nothing."""

    def open(self, data: bytes) -> SignedCheckpoint:
        """Verify only the log's signatures, with :func:`open_checkpoint`."""
        return open_checkpoint(data, self.log)

    # -- is it current? --------------------------------------------------------------------------------------------

    def verify(self, data: bytes, *, now: int, oldest: int = 0, skew: int = CLOCK_SKEW) -> QuorumCheckpoint:
        """Verify a checkpoint that a quorum must have cosigned from ``oldest`` to ``now`` + ``skew``.

        Times are in POSIX seconds. If ``oldest`` is 0, cosignatures of any age count. Raises the errors of
        :func:`open_checkpoint` and :meth:`check`.
        """
        return self.check(self.open(data), now=now, oldest=oldest, skew=skew)

    def check(self, signed: SignedCheckpoint, *, now: int, oldest: int = 0, skew: int = CLOCK_SKEW) -> QuorumCheckpoint:
        """Verify only the cosignatures. Raises :class:`RefusedError` with one of these reasons:

        - ``SIGNATURE``: a cosignature is wrong
        - ``STALE``: a quorum has cosigned, but some cosignatures are too old or from the future
        - ``NO_QUORUM``: fewer custodians than a quorum have cosigned
        """
        return self.judge(
            signed, self.look(signed, now=now, oldest=oldest, skew=skew), now=now, oldest=oldest, skew=skew
        )

    def look(self, signed: SignedCheckpoint, *, now: int, oldest: int = 0, skew: int = CLOCK_SKEW) -> Cosigners:
        """Find the custodians and independent witnesses that cosigned. Raises :class:`RefusedError` (``SIGNATURE``)."""
        witnesses = {**self.witnesses, **self.independent}
        return witnessed(signed.note, signed.checkpoint, witnesses, now=now, oldest=oldest, skew=skew)

    def judge(
        self, signed: SignedCheckpoint, seen: Cosigners, *, now: int, oldest: int = 0, skew: int = CLOCK_SKEW
    ) -> QuorumCheckpoint:
        """Check that the custodians that :meth:`look` found are a quorum.

        The arguments must be the same as for :meth:`look`. Raises :class:`RefusedError` (``STALE`` or ``NO_QUORUM``).
        """
        current = {name: time for name, time in seen.current.items() if name in self.witnesses}
        if not self.quorum.is_qualified(current):
            raise self._refusal(seen, now, oldest, skew)
        counted: list[str] = []
        for custodian in sorted(current, key=lambda name: -current[name]):
            counted.append(custodian)
            if self.quorum.is_qualified(counted):
                break
        return QuorumCheckpoint(signed, current, current[counted[-1]])

    def _refusal(self, seen: Cosigners, now: int, oldest: int, skew: int) -> RefusedError:
        untimely = self.quorum.is_qualified({*seen.current, *seen.stale, *seen.early})
        found = [
            f"{name} at {moment(time)}"
            for part in (seen.current, seen.stale, seen.early)
            for name, time in part.items()
        ]
        return RefusedError(
            Reason.STALE if untimely else Reason.NO_QUORUM,
            f"the checkpoint is not cosigned{' in time' if untimely else ''} by a quorum of custodians",
            expected=f"{self.quorum.words()}, {between(oldest, now + skew)}",
            actual=", ".join(found) or "no custodian with both cosignatures",
            next_step="Read the checkpoint again later. If this does not help, ask the custodians what they cosigned.",
        )

    # -- is it the only one? ---------------------------------------------------------------------------------------

    @property
    def voters(self) -> tuple[str, ...]:
        """The names that count for :meth:`decides`: custodians, then independent witnesses."""
        return (*self.quorum.ids, *self.independent)

    def decides(self, names: Iterable[str]) -> bool:
        """Whether these voters can decide together which history of the log is the only one.

        Any two sets that can decide have a member in common that cosigns only one history, whichever unqualified set of
        custodians an attacker controls. Without independent witnesses, the commit quorums of custodians can decide.
        With them, ``needed`` witnesses or *all* custodians can decide. A smaller set of custodians is not enough then:
        it may have no honest member in common with the witnesses, so both could decide for different histories.
        """
        found = set(names)
        if not self.independent:
            return is_commit_quorum(self.quorum, found)
        return len(found & self.independent.keys()) >= self.needed or found >= set(self.quorum.ids)

    def decided_at(self, times: Mapping[str, int]) -> int:
        """The latest time such that the voters that vouched for the history then or later can decide.

        ``times`` has the latest time for which each voter vouched, by its name. All times are in POSIX seconds. Returns
        0 if even all these voters cannot decide.
        """
        order = sorted((name for name in times if times[name] > 0), key=lambda name: -times[name])
        if not self.decides(order):
            return 0
        fewest = bisect_left(range(len(order)), True, key=lambda last: self.decides(order[: last + 1]))
        return times[order[fewest]]

    def deciders(self) -> str:
        """The voters that can decide, in words."""
        if self.independent:
            return f"{self.needed} of the witnesses {', '.join(self.independent)}, or all custodians"
        return f"any {decisions(self.quorum).size} of {', '.join(self.quorum.ids)}"
