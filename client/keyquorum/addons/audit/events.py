"""The events that a monitor of the ledger reports: one on each line, as text or as JSON."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum


class EventKind(StrEnum):
    """The kind of an event. The values are part of the output of ``keyquorum audit watch --json`` and never change."""

    VERIFIED = "verified"  # the log has grown or has new cosignatures, and is valid
    RELEASE = "release"  # a watched key was released
    LOGGED_ALARM = "logged-alarm"  # a custodian or the coordinator has logged an alarm
    FORK = "fork"  # two signed checkpoints contradict each other
    ROLLBACK = "rollback"  # the log is smaller than before
    NO_QUORUM = "no-quorum"  # the latest checkpoint lacks the cosignatures of a quorum
    STALLED = "stalled"  # no quorum has cosigned for longer than allowed
    UNDECIDED = "undecided"  # no commit quorum has cosigned for longer than allowed: there may be another history
    REFUSED = "refused"  # any other check has failed
    UNREACHABLE = "unreachable"  # the log could not be checked


ALARMS = frozenset(EventKind) - {EventKind.VERIFIED, EventKind.UNREACHABLE}


@dataclass(frozen=True, slots=True)
class MonitorEvent:
    """One event of a monitor.

    ``time`` is when the monitor noticed it, in unix seconds. ``standing`` events last until their cause is gone, so
    they need not be repeated in each round. The names in ``details`` differ from those that every event has.
    """

    kind: EventKind
    time: int
    message: str
    details: Mapping[str, object] = field(default_factory=dict)
    standing: bool = False

    @property
    def alarm(self) -> bool:
        return self.kind in ALARMS

    def as_dict(self) -> dict[str, object]:
        return {
            "event": str(self.kind),
            "alarm": self.alarm,
            "time": self.time,
            "message": self.message,
            **self.details,
        }
