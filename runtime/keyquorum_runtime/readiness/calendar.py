"""One list of everything in a cluster that ends, each with its consequence and its remedy.

A status, the console, the metrics and the alerts all take their dates, and the time to warn, from here.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final, Protocol

from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.operators.roster import Roster
from keyquorum_core.times import LAST_SECOND, moment, span
from keyquorum_protos.v1 import custodian_pb2 as pb
from keyquorum_runtime.tls.expiry import WARNING_DAYS, Expiry
from keyquorum_runtime.tls.roster_expiry import roster_expiries

_DAY: Final = 86400
NOTICE_DAYS: Final = {
    "document": 14,
    "grace": 14,
    "grant": 14,
    "service": 14,
    "delegation": 14,
    "waiting": 7,
    "roster": WARNING_DAYS,
    "certificate": WARNING_DAYS,
    "caller": 7,  # it renews itself in the last third of its lifetime
    "collateral": 1,
    "rotation": 0,
    "erasure": 7,
    "ledger": 30,  # the highest `max_decision_age`
}
"""For each kind of end: how many days before it the warnings begin."""
MAX_DELEGATION_ENDS: Final = 10_000
_UNNAMED: Final = {"grant": "grant", "service": "service", "delegation": "delegation", "waiting": "waiting period"}
"""The kinds whose entries name owners, each with a noun."""


@dataclass(frozen=True, slots=True)
class CalendarEntry:
    """Something that expires or is due ``at`` a unix time. ``then`` is the consequence, and ``remedy`` says how to
    renew it.

    ``kind`` is ``roster``, ``certificate``, ``caller``, ``document``, ``grace``, ``collateral``, ``ledger``,
    ``rotation``, ``erasure``, ``waiting``, ``grant``, ``service`` or ``delegation``. ``custodians`` lists the
    custodians that reported the entry, if any.
    """

    at: int
    kind: str
    what: str
    then: str
    remedy: str
    custodians: tuple[str, ...] = ()
    verified: bool = field(default=False, compare=False)
    """Whether the client has checked the entry, or custodians have signed it. Otherwise the coordinator could have
    faked it."""

    @staticmethod
    def read(said: pb.End) -> CalendarEntry:
        """Read an entry that another process reports."""
        at = min(said.at, LAST_SECOND)
        # With line feeds, the reporter could write rows that look like verified entries.
        what, then, remedy = (" ".join(each.split()) for each in (said.what[:200], said.then[:200], said.remedy[:300]))
        return CalendarEntry(at, said.kind[:16], what, then, remedy)

    @property
    def notice(self) -> int:
        """How many seconds before the expiry the warnings begin."""
        return NOTICE_DAYS.get(self.kind, 0) * _DAY

    def is_near(self, now: int) -> bool:
        """Whether it is time to warn. A grace period that expired long ago causes no warning."""
        if self.kind == "grace" and self.at < now - self.notice:
            return False
        return self.at <= now + self.notice

    def says(self, now: int) -> str:
        """The rest of a sentence that begins with ``what``, followed by the remedy."""
        when = f"expires in {span(self.at - now)}, on" if now < self.at else "EXPIRED on"
        where = f" at {', '.join(self.custodians)}" if self.custodians else ""
        return f"{when} {moment(self.at)}{where}. From then on, {self.then}. {self.remedy}"

    def as_dict(self) -> dict[str, object]:
        """The same data as a dictionary for JSON."""
        texts = {"kind": self.kind, "what": self.what, "then": self.then, "remedy": self.remedy}
        return {"at": self.at, **texts, "custodians": list(self.custodians), "verified": self.verified}


def messages(entries: Iterable[CalendarEntry]) -> list[pb.End]:
    """The entries for another process."""
    return [pb.End(kind=x.kind, what=x.what, at=x.at, then=x.then, remedy=x.remedy) for x in entries]


def in_order(entries: Iterable[CalendarEntry]) -> tuple[CalendarEntry, ...]:
    """The earliest first."""
    return tuple(sorted(entries, key=lambda each: (each.at, each.what)))


def joined(reported: Mapping[str, Iterable[CalendarEntry]]) -> Iterator[CalendarEntry]:
    """Each entry that these custodians report, once, with their names."""
    reporters: dict[CalendarEntry, list[str]] = {}
    for name, entries in reported.items():
        for entry in entries:
            reporters.setdefault(entry, []).append(name)
    for entry, names in reporters.items():
        yield replace(entry, custodians=tuple(names))


def of_expiry(end: Expiry, kind: str = "certificate") -> CalendarEntry:
    """The end of a roster or of a TLS certificate."""
    if end.label == "roster":
        return CalendarEntry(end.expires_at, "roster", end.what, "nothing is released", end.remedy)
    return CalendarEntry(end.expires_at, kind, end.what, "connections that need it fail", end.remedy)


def of_roster(roster: Roster) -> Iterator[CalendarEntry]:
    """The roster, and the certificates in it."""
    return map(of_expiry, roster_expiries(roster))


def of_pending(ends: Mapping[str, int]) -> Iterator[CalendarEntry]:
    """When the first of these custodians stops, because too few others vouch for the ledger."""
    if ends:
        then, remedy = "custodians release nothing", "Bring the missing custodians or witnesses back, or replace them."
        what = "the time in which custodians serve without a commit quorum"
        yield CalendarEntry(min(*ends.values(), LAST_SECOND), "ledger", what, then, remedy, tuple(sorted(ends)))


def of_epochs(epochs: Iterable[tuple[str, int, KeyPolicy, int, int]]) -> Iterator[CalendarEntry]:
    """Each key's next rotation and next erasure, from the key id, number, policy, date and retirement of its epochs."""
    next_erasure: dict[str, tuple[int, int]] = {}
    for key_id, epoch, policy, created_at, retired_at in epochs:
        if policy.canary:
            continue
        if retired_at:
            if (erasable_at := policy.erasable_at(retired_at)) is not None:
                due = erasable_at, epoch
                next_erasure[key_id] = min(due, next_erasure.get(key_id, due))
        elif policy.rotate_after_seconds:
            what, then = f"epoch {epoch} of key {key_id}", "new jobs and data use the next epoch"
            remedy = f"The key's policy rotates it by itself. To do it now: `keyquorum key rotate {key_id}`."
            yield CalendarEntry(created_at + policy.rotate_after_seconds, "rotation", what, then, remedy)
    for key_id, (at, epoch) in next_erasure.items():
        what, then = f"retired epoch {epoch} of key {key_id}", "it is erased, unless an owner has registered a need"
        yield CalendarEntry(
            at, "erasure", what, then, "Owners run `keyquorum data rewrap FILE` for each file under it."
        )


class _Gauge(Protocol):
    def labels(self, *values: str) -> Any: ...
    def remove(self, *values: str) -> None: ...


class CalendarGauges:
    """Shows a calendar in two Prometheus gauges with the labels ``kind`` and ``what``: when, and whether to warn."""

    def __init__(self, end: _Gauge, due: _Gauge) -> None:
        self._end = end
        self._due = due
        self._shown: dict[tuple[str, str], CalendarEntry] = {}

    def show(self, entries: Iterable[CalendarEntry], now: int) -> None:
        """Whoever reads metrics must not learn owners' names, so of some kinds only the first entry appears."""
        found: dict[tuple[str, str], CalendarEntry] = {}
        for each in in_order(entries):
            what = f"the next {_UNNAMED[each.kind]}" if each.kind in _UNNAMED else each.what
            found.setdefault((each.kind, what), each)
        for labels in self._shown.keys() - found.keys():
            self._end.remove(*labels)
            self._due.remove(*labels)
        for labels, each in found.items():
            self._end.labels(*labels).set(each.at)
            self._due.labels(*labels).set(each.is_near(now))
        self._shown = found
