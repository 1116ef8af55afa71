"""A monitor that follows the ledger, and raises an alarm if something is wrong.

Each round reads the latest checkpoint, verifies that it extends the last verified one, reads the new leaves, reports
what they contain, and stores the new checkpoint. If the log cannot be reached, the next round tries again. If the log
is invalid, the monitor keeps both checkpoints as evidence. It raises the alarm in each round until the log extends the
last verified checkpoint again.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Set
from dataclasses import dataclass
from typing import Final

from keyquorum.addons.audit.events import EventKind, MonitorEvent
from keyquorum.addons.audit.watch_state import Remembered, WatchState
from keyquorum.cluster.ledger.commit_check import CommitStatus, look_for_decision
from keyquorum.cluster.ledger.saved_checkpoints import Saved
from keyquorum.cluster.ledger.source import LogSource, read_checkpoint
from keyquorum.cluster.ledger.verification import CONTINUED, QUORUM_SECONDS, is_successor_ledger, verify_since
from keyquorum.cluster.progress import ProgressCallback, silent
from keyquorum_core.entries.types import AlarmEntry, SuccessorLedgerEntry, parse_ledger_entry
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, UnavailableError
from keyquorum_core.ledger.log_keys import SignedCheckpoint
from keyquorum_core.ledger.log_trust import DECISION_AGE, LogTrust, QuorumCheckpoint
from keyquorum_core.ledger.replay import check_growth
from keyquorum_core.release.protocol import LEAF_TYPE, ReleaseEntry
from keyquorum_core.times import duration

_SHOWN: Final = 1000
"""How many releases and alarms one round reports one by one. More are only counted, so that memory stays limited."""
_SLOW: Final = 60
"""The seconds that a round gets to find a newer checkpoint, before the last one counts as too old."""
_KINDS: Final = {
    Reason.LEDGER_FORK: EventKind.FORK,
    Reason.LEDGER_ROLLBACK: EventKind.ROLLBACK,
    Reason.NO_QUORUM: EventKind.NO_QUORUM,
}
# These may be temporary: custodians cosign after the log has signed, and a coordinator may be a second behind another.
_PASSING: Final = (Reason.NO_QUORUM, Reason.LEDGER_ROLLBACK)
# Leaves are canonical JSON, so each leaf of these types contains one of these texts.
_INTERESTING: Final = tuple(f'"type":"{name}"'.encode() for name in (LEAF_TYPE, AlarmEntry.TYPE))


@dataclass(frozen=True, slots=True)
class Watching:
    """The settings of a monitor. Times are in seconds; 0 is no limit.

    The monitor reports releases of the keys in ``keys``. It raises an alarm if no quorum has cosigned for ``max_age``,
    or no commit quorum for ``max_decision_age``. For ``patience``, the log may serve a new checkpoint without a
    quorum's cosignatures, or an older checkpoint than before.
    """

    keys: Set[str] = frozenset()
    max_age: int = 0
    patience: float = QUORUM_SECONDS
    max_decision_age: int = 0


class _Added:
    """Collects the releases and alarms in a round's new leaves. They are reported after all leaves are verified."""

    def __init__(self, watching: Watching) -> None:
        self._watching = watching
        self.started: int | None = None
        """In a first round, only leaves after this time are new. The coordinator can delay that round."""
        self.earlier_releases: Counter[str] = Counter()
        self.earlier_alarms = 0
        self.found: list[tuple[int, ReleaseEntry | AlarmEntry]] = []
        self.count = 0
        self.first_leaf = b""

    def __call__(self, first: int, leaves: tuple[bytes, ...]) -> None:
        if first == 0:
            self.first_leaf = leaves[0]
        for number, data in enumerate(leaves):
            if not any(each in data for each in _INTERESTING):
                continue
            try:
                leaf = parse_ledger_entry(data)
            except KeyquorumError:
                continue  # custodians release no keys for an unreadable leaf
            if not (
                isinstance(leaf, AlarmEntry) or (isinstance(leaf, ReleaseEntry) and leaf.key_id in self._watching.keys)
            ):
                continue
            if self.started is None or leaf.time > self.started:
                self.count += 1
                if len(self.found) < _SHOWN:
                    self.found.append((first + number, leaf))
            elif isinstance(leaf, AlarmEntry):
                self.earlier_alarms += 1
            else:
                self.earlier_releases[leaf.key_id] += 1


class _Round:
    """One check of the log. ``served`` is the checkpoint that the log served, with its own two signatures. It is set
    even if the check fails later."""

    def __init__(self, source: LogSource, trust: LogTrust, past: Remembered | None, watching: Watching) -> None:
        self._source, self._trust, self._past, self._watching = source, trust, past, watching
        self.served: SignedCheckpoint | None = None
        self.conflict: list[SignedCheckpoint] = []
        self.added = _Added(watching)
        self.decision = CommitStatus(0, {})
        self.continues: SuccessorLedgerEntry | None = None

    async def look(self, progress: ProgressCallback) -> QuorumCheckpoint:
        past = None if self._past is None else self._past.saved.past
        deadline = time.monotonic() + self._watching.patience
        while True:
            self.served = None
            self.served = self._trust.open(await read_checkpoint(self._source))
            try:
                if past is not None:  # first, because a fork counts even without cosignatures
                    check_growth(past, self.served.checkpoint)
                latest = self._trust.check(self.served, now=int(time.time()))
                break
            except RefusedError as error:
                if error.reason not in _PASSING or time.monotonic() + 0.5 > deadline:
                    raise
            await asyncio.sleep(0.5)
        await verify_since(self._source, latest.checkpoint, past, leaves=self.added, progress=progress)
        if self._past is not None:
            self.continues = self._past.saved.follow(self.added.first_leaf)
        known = {} if self._past is None else self._past.vouched
        now, max_age = int(time.time()), self._watching.max_decision_age or DECISION_AGE
        self.decision = await look_for_decision(
            self._source,
            self._trust,
            latest.signed,
            now=now,
            max_age=max_age,
            known=known,
            leaves=self.added,
            ahead=None if self._past is None else self._past.ahead,
            on_conflict=self.conflict.extend,
        )
        return latest


class Monitor:
    """Follows one log, also across restarts. ``trust`` is called in each round, so that a new roster is used."""

    def __init__(self, source: LogSource, trust: Callable[[], LogTrust], state: WatchState, watching: Watching) -> None:
        self._source, self._trust, self._state, self._watching = source, trust, state, watching
        self._started = int(time.time())

    async def round(self, say: Callable[[MonitorEvent], None], progress: ProgressCallback = silent) -> None:
        """Check the log once. ``say`` is called with each event, before the monitor stores its new state.

        Problems of the log are events. Problems on this machine, such as a damaged state file or an untrusted roster,
        raise a :class:`KeyquorumError`.
        """
        trust = self._trust()
        past = self._state.load(trust)
        this = _Round(self._source, trust, past, self._watching)
        this.added.started = self._started if past is None else None
        last = self._started if past is None else past.quorum_time
        alarm = asyncio.create_task(self._say_when_stalled(last, say))
        try:
            latest = await this.look(progress)
        except KeyquorumError as error:
            say(self._failure(error, past, this))
            if not alarm.done():
                self._say_if_stalled(last, say)
            return
        finally:
            alarm.cancel()
        if past is not None and this.continues is not None:
            self._say_continued(past, this.continues, say)
        self._say_what_was_added(latest, past, this.added, say)
        self._say_if_stalled(latest.quorum_time, say)
        # If the wait began again with each roster, a fork could stay unreported for as long as rosters follow.
        waits_from = max(this.decision.decided_at, 0 if past is None else past.waits_from)
        if not waits_from and trust.roster is not None:
            waits_from = trust.roster.issued_at
        self._say_if_pending(this.decision, trust, waits_from, say)
        note, times, ahead = latest.signed.encode(), this.decision.times, this.decision.ahead
        if past is None or (note, times, ahead, waits_from) != (past.note, past.vouched, past.ahead, past.waits_from):
            saved = Saved(latest.checkpoint, continued=False)
            self._state.save(Remembered(saved, note, latest.quorum_time, times, ahead, waits_from))

    def _failure(self, error: KeyquorumError, past: Remembered | None, this: _Round) -> MonitorEvent:
        now = int(time.time())
        details: dict[str, object] = {"error": error.as_dict()}
        message = f"{error.reason}: {error.message}"  # without the values, so that it is the same in each round
        if isinstance(error, UnavailableError):
            return MonitorEvent(EventKind.UNREACHABLE, now, message, details, standing=True)
        notes = [each.encode() for each in this.conflict]
        if not notes and past is not None and this.served is not None:
            notes = [past.note, this.served.encode()]
        if notes and notes[0] != notes[1]:
            kind = _KINDS.get(error.reason, EventKind.REFUSED)
            try:
                details["evidence"] = str(self._state.keep_evidence(kind, notes[0], notes[1], error.as_dict()))
            except KeyquorumError as failed:  # the alarm matters more than its evidence
                message += f". The evidence is NOT stored: {failed.message}"
        return MonitorEvent(_KINDS.get(error.reason, EventKind.REFUSED), now, message, details, standing=True)

    async def _say_when_stalled(self, last: int, say: Callable[[MonitorEvent], None]) -> None:
        """The log can keep a round from ending, with slow answers and many leaves."""
        limit = self._watching.max_age
        await asyncio.sleep(max(last + limit + 1 - int(time.time()), min(limit, _SLOW)))
        self._say_if_stalled(last, say)

    def _say_if_stalled(self, quorum_time: int, say: Callable[[MonitorEvent], None]) -> None:
        now, limit = int(time.time()), self._watching.max_age
        if limit and now - quorum_time > limit:
            message = f"the log has stalled: no quorum has cosigned it for more than {duration(limit)}"
            say(
                MonitorEvent(
                    EventKind.STALLED, now, message, {"quorum_time": quorum_time, "max_age": limit}, standing=True
                )
            )

    def _say_if_pending(
        self, decision: CommitStatus, trust: LogTrust, waits_from: int, say: Callable[[MonitorEvent], None]
    ) -> None:
        now, limit = int(time.time()), self._watching.max_decision_age
        if not limit or now - decision.decided_at <= limit:
            return
        if now - trust.decided_at(decision.times) > limit:
            why = (
                f"no cosignature from {', '.join(decision.missing(trust, now - limit))} for more than {duration(limit)}"
            )
        elif now - waits_from <= limit:
            return  # a new roster can take that long to be decided, and to reach this monitor
        else:
            why = decision.doubt
        message = f"there may be another history: {why}"
        details = {
            "decided_at": decision.decided_at,
            "max_decision_age": limit,
            "needed": trust.deciders(),
            "cosigned": dict(sorted(decision.times.items())),
        }
        say(MonitorEvent(EventKind.UNDECIDED, now, message, details, standing=True))

    def _say_continued(self, past: Remembered, leaf: SuccessorLedgerEntry, say: Callable[[MonitorEvent], None]) -> None:
        say(_continued(past, leaf))
        before = past.saved.checkpoint
        # The coordinator could have kept the monitor from reading the end of the old log.
        if self._watching.keys and (unread := leaf.size - before.size):
            message = f"the last {unread} entries of {before.origin} were not read, and may release a watched key"
            say(MonitorEvent(EventKind.RELEASE, int(time.time()), message, {"origin": before.origin, "unread": unread}))

    def _say_what_was_added(
        self, latest: QuorumCheckpoint, past: Remembered | None, added: _Added, say: Callable[[MonitorEvent], None]
    ) -> None:
        now, size = int(time.time()), latest.checkpoint.size
        begin = 0 if past is None or past.saved.continued else past.saved.checkpoint.size
        details: dict[str, object] = {
            "size": size,
            "root": latest.checkpoint.root.hex(),
            "added": size - begin,
            "quorum_time": latest.quorum_time,
            "cosigned": dict(sorted(latest.times.items())),
        }
        if past is None:  # older releases and alarms are only counted
            details |= {"earlier_releases": dict(added.earlier_releases), "earlier_alarms": added.earlier_alarms}
            warning = f". {CONTINUED}" if is_successor_ledger(added.first_leaf) else ""
            say(
                MonitorEvent(
                    EventKind.VERIFIED, now, f"verified {size} entries; watching for new ones{warning}", details
                )
            )
        else:
            say(MonitorEvent(EventKind.VERIFIED, now, f"verified {size} entries, {size - begin} of them new", details))
        for index, leaf in added.found:
            say(_released(leaf, index, now) if isinstance(leaf, ReleaseEntry) else _logged(leaf, index, now))
        further = added.count - len(added.found)
        if further:
            message = f"{further} more releases and alarms between entries {begin} and {size}"
            say(MonitorEvent(EventKind.RELEASE, now, message, {"further": further, "first": begin, "size": size}))


def _continued(past: Remembered, leaf: SuccessorLedgerEntry) -> MonitorEvent:
    before = past.saved.checkpoint
    details = {"origin": before.origin, "size": leaf.size, "seen": before.size}
    message = f"a new log continues {before.origin} after {leaf.size} entries; you saw {before.size}"
    return MonitorEvent(EventKind.VERIFIED, int(time.time()), message, details)


def _released(leaf: ReleaseEntry, index: int, now: int) -> MonitorEvent:
    message = f"release of key {leaf.key_id} to the {leaf.recipient} of job {leaf.job_id}"
    return MonitorEvent(
        EventKind.RELEASE,
        now,
        message + (", on DEVELOPMENT HARDWARE" if leaf.development else ""),
        {
            "index": index,
            "key_id": leaf.key_id,
            "epoch": leaf.epoch,
            "job_id": leaf.job_id,
            "recipient": leaf.recipient,
            "evidence_sha256": leaf.evidence_sha256,
            "development": leaf.development,
            "logged_at": leaf.time,
        },
    )


def _logged(leaf: AlarmEntry, index: int, now: int) -> MonitorEvent:
    return MonitorEvent(
        EventKind.LOGGED_ALARM,
        now,
        f"{leaf.seat} raised the alarm {leaf.alarm}",
        {
            "index": index,
            "alarm_word": leaf.alarm,
            "seat": leaf.seat,
            "evidence_sha256": leaf.evidence_sha256,
            "logged_at": leaf.time,
        },
    )
