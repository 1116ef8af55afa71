"""The states that count at one time, and the one loop that requires each of them to permit an action.

A *view* has one value for each topic of the ledger, one version of each document, and one roster. These views count:

- the *newest* state of the log, with the changes that are not decided (committed) yet
- its *decided* state, which no fork can undo
- each of these two with entries on top that this custodian has kept from *lost* logs: one view has the first such entry
  of each topic, the next one the second, and so on
- in each of those, every combination of the documents that its admin has accepted and those that the ledger has

Invariants:

- An action needs the consent of every view. So a restriction counts from its leaf on, and a wider right counts only
  when it is decided and accepted. An entry of a lost log can remove a right, but never add one.
- No view has leaves that this custodian has not read. A caller first checks that it has read all, and recently.
- A view is a snapshot. Code that awaits anything must build the views again afterwards.

Usually there is one view. A custodian that has ever kept entries has more, until the next log.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import product
from typing import Any, Final, Protocol, TypeVar, cast

from keyquorum_core.changes.state import InForce
from keyquorum_core.changes.topics import Topic
from keyquorum_core.encoding.names import MAX_INTEGER
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.operators.bulletin import BulletinKind
from keyquorum_core.operators.roster import Roster
from keyquorum_custodian.decide.documents import Accepted, Versions

T = TypeVar("T")
_NO_DOCUMENTS: Final[Mapping[str, tuple[Versions, Accepted[Any] | None]]] = {}


class ChangeLog(Protocol):
    """The changes that this custodian has read. Sizes count leaves. ``tag`` is :attr:`Topic.tag`."""

    cluster_id: str
    """Empty in a cluster without an oldest release. Its ledger has no changes."""
    roster: Roster | None
    """The newest roster in the ledger."""
    history: str
    """The running hash of all changes."""
    committed_size: int
    lost_before: int
    """After a restore with missing history: the unix time before which revocations may be lost. Otherwise 0."""
    lost_depth: int
    """The most entries that any topic has from lost logs."""
    kept: Callable[[str, int], list[InForce]]
    """The entries of a tag from lost logs that the first leaves have not superseded. They have the index 0."""

    @property
    def stated_size(self) -> int:
        """The leaves whose changes are decided, in this log or in an earlier one."""

    @property
    def keys_followed(self) -> int:
        """The leaves whose notices and erasures this custodian has stored."""

    def at(self, tag: str, size: int) -> InForce | None:
        """The last entry in the first ``size`` leaves."""

    def after(self, tag: str, index: int) -> InForce | None: ...
    def all_of(self, topic: Topic, first: int = 0) -> list[InForce]: ...
    def index_of(self, digest: str) -> int | None: ...
    def content(self, digest: str) -> bytes: ...

    def before(self, size: int) -> tuple[str, int]:
        """The history and the ledger's time in the first ``size`` leaves."""

    def knows(self, history: str, size: int = ...) -> bool: ...
    def later_committed_roster(self) -> Roster | None: ...
    def certificate_count(self) -> int: ...
    def log_began_at(self) -> int: ...
    def is_repeated(self, index: int) -> bool: ...

    def logs(self) -> Sequence[tuple[ChangeLog, int]]:
        """The logs that this custodian has followed, this one last."""


class OperatorDocuments(Protocol):
    """The operators' documents, from the ledger and from this custodian's admin."""

    def versions_of(self, kind: BulletinKind[object]) -> Versions:
        """It first takes a file that the admin has installed."""

    def now(self) -> int:
        """A unix time that never goes back."""


@dataclass(frozen=True, slots=True)
class View:
    """The first ``size`` leaves of the log. With ``lost`` n, the n-th entry from a lost log hides a topic's own,
    unless the first ``settled`` leaves have superseded it."""

    log: ChangeLog
    roster: Roster
    roster_ends: int
    """The roster's end as unix time. Dates count only once a roster is installed or decided."""
    size: int = MAX_INTEGER
    lost: int = 0
    settled: int = 0
    documents: Mapping[str, tuple[Versions, Accepted[Any] | None]] = field(default_factory=lambda: _NO_DOCUMENTS)
    """Only the kinds that were asked for. None stands for the accepted version."""
    now: int = 0

    def entry(self, topic: Topic) -> InForce | None:
        return self.before(topic, self.size)

    def value(self, topic: Topic[T]) -> T:
        return topic.read(self.entry(topic))

    def has(self, topic: Topic) -> bool:
        return self.entry(topic) is not None

    def before(self, topic: Topic, leaf: int) -> InForce | None:
        """The entry that was in force at this leaf. One from a lost log has no leaf, and counts as an earlier one."""
        if self.lost and len(kept := self.log.kept(topic.tag, self.settled)) >= self.lost:
            return kept[self.lost - 1]
        return self.log.at(topic.tag, min(leaf, self.size))

    def history(self, topic: Topic) -> list[InForce]:
        """The topic's entries that have a leaf, in order."""
        return [each for each in self.log.all_of(topic) if each.index < self.size]

    def decided(self, topic: Topic) -> InForce | None:
        """The topic's last entry that no fork can undo."""
        return self.log.at(topic.tag, self.log.stated_size)

    def is_committed(self, entry: InForce) -> bool:
        return 0 < entry.index < self.log.stated_size

    def document(self, kind: BulletinKind[T]) -> Accepted[T] | None:
        """None if there never was one. Raises as :meth:`Versions.in_force`."""
        versions, waiting = self.documents[kind.name]
        if waiting is None:
            return cast("Accepted[T] | None", versions.in_force(self.now))
        versions.require_unended(self.now)
        return waiting

    def required(self, kind: BulletinKind[T]) -> Accepted[T]:
        """As :meth:`document`, but raises ``NOT_FOUND`` if there never was one."""
        found = self.document(kind)
        if found is None:
            raise self.documents[kind.name][0].missing()
        return found

    def is_accepted(self, kind: BulletinKind[object]) -> bool:
        """Whether this view has the accepted version of the document."""
        return self.documents[kind.name][1] is None

    def last(self, kind: BulletinKind[T]) -> Accepted[T] | None:
        """As :meth:`document`, but it need not be valid now. Use it to restrict, or to judge the past."""
        versions, waiting = self.documents[kind.name]
        return cast("Accepted[T] | None", waiting or versions.last)


@dataclass(frozen=True, slots=True)
class Views:
    """The distinct views that count. The first has the accepted documents. Those of the decided state are last."""

    all: tuple[View, ...]

    def require(self, check: Callable[[View], T], *, right: str = "") -> T:
        """Run a check in every view, and return its first result.

        If only the decided state refuses a ``right``, such as "grant 1234", the error is ``LEDGER_UNWITNESSED``."""
        result = check(self.all[0])
        for view in self.all[1:]:
            try:
                check(view)
            except RefusedError:
                if right and view.size < MAX_INTEGER:
                    raise pending_change(right) from None
                raise
        return result

    def each(self, ask: Callable[[View], T]) -> list[T]:
        """The answer in every view. Use it for facts that restrict if one view has them."""
        return [ask(view) for view in self.all]

    def versions(self, kind: BulletinKind[T]) -> list[Accepted[T]]:
        """The distinct versions of a required document, the accepted one first."""
        return list({each.digest: each for each in self.each(lambda view: view.required(kind))}.values())

    @property
    def newest(self) -> View:
        """The log's newest state, with the accepted documents. The ledger's own rules judge by it."""
        return next(view for view in self.all if not view.lost)

    @property
    def latest(self) -> Views:
        """Without the decided state. Use them for questions about the past, whose answers give no right."""
        return Views(tuple(view for view in self.all if view.size == self.all[0].size))

    def entries(self, topic: Topic) -> list[InForce]:
        """The topic's newest entries: the log's, and those from lost logs. Each of them restricts."""
        return [each for view in self.latest.all if (each := view.entry(topic)) is not None]

    def lost(self, topic: Topic) -> list[InForce]:
        """The topic's entries that only lost logs have."""
        return self.newest.log.kept(topic.tag, self.newest.settled)


def pending_change(right: str) -> RefusedError:
    """Data that left in a fork of the ledger would not come back when the fork ends."""
    return RefusedError(
        Reason.LEDGER_UNWITNESSED,
        f"too few custodians or witnesses have cosigned {right}",
        next_step="It starts when a commit quorum has done so. See who is missing with `keyquorum status`.",
    )


class Sources:
    """Builds the views from a custodian's two sources: the ledger, and what its admin has installed."""

    def __init__(self, log: ChangeLog, documents: OperatorDocuments, roster: Roster) -> None:
        self.log = log
        self.roster = roster
        self._documents = documents
        self._built: tuple[object, Views] | None = None

    def views(self, *kinds: BulletinKind[object]) -> Views:
        """The views that count now, for a check that reads the ledger and the documents of these kinds."""
        of_ledger = self._of_ledger()
        if not kinds:
            return of_ledger
        choices = _combinations([self._documents.versions_of(kind) for kind in kinds])
        now = self._documents.now()
        return Views(
            tuple(
                View(view.log, view.roster, view.roster_ends, view.size, view.lost, view.settled, documents, now)
                for view in of_ledger.all
                for documents in choices
            )
        )

    def views_at(self, leaf: int) -> Views:
        """The views that counted at a leaf. Use them to judge the change in it."""
        return Views(tuple(self._layers(leaf, settled=leaf)))

    def roster_views(self) -> Views:
        """The views with the installed roster, and with the ledger's newest and decided ones if these replace it.

        Otherwise the coordinator could turn to the custodians whose admins are late."""
        installed = self._of_ledger().newest
        newest = self.log.roster
        # The operators could have signed two rosters of one version.
        if newest is None or newest.version < self.roster.version or newest.digest == self.roster.digest:
            return Views((installed,))
        views = {newest.digest: replace(installed, roster=newest, roster_ends=MAX_INTEGER)}
        if (decided := self.log.later_committed_roster()) is not None:
            views[decided.digest] = replace(installed, roster=decided, roster_ends=decided.expires_at)
        return Views((installed, *views.values()))

    def _of_ledger(self) -> Views:
        log = self.log
        state = log.history, log.committed_size, log.stated_size, log.lost_depth
        if self._built is None or self._built[0] != state:
            # A change that ends an entry of a lost log gives wider rights, so it must be decided.
            settled = log.committed_size
            views = self._layers(MAX_INTEGER, settled=settled)
            if log.before(log.stated_size)[0] != log.history:
                views += self._layers(log.stated_size, settled=settled)
            self._built = state, Views(tuple(views))
        return self._built[1]

    def _layers(self, size: int, *, settled: int) -> list[View]:
        """These leaves under each layer of entries from lost logs, and then alone."""
        layers = (*range(1, self.log.lost_depth + 1), 0)
        return [View(self.log, self.roster, self.roster.expires_at, size, lost, settled) for lost in layers]


def _combinations(kinds: Sequence[Versions]) -> list[dict[str, tuple[Versions, Accepted[Any] | None]]]:
    """The accepted documents, and then each combination with waiting ones. A policy and a list restrict only
    together, so an undecided change of one must not part the decided pair."""
    chosen: list[tuple[Accepted[Any] | None, ...]] = [(None,) * len(kinds)]
    if any(each.upcoming for each in kinds):
        # An undecided list must not stand in for one that the decided policy needs, and that is missing or invalid.
        decided = tuple(each.committed_upcoming for each in kinds)
        # A kind without an accepted version has only the waiting ones.
        options = ([*each.upcoming, None] if each.accepted or not each.upcoming else each.upcoming for each in kinds)
        distinct = {tuple(map(id, each)): each for each in (*chosen, *product(*options), decided)}
        chosen = list(distinct.values())
    return [{each.kind.name: (each, version) for each, version in zip(kinds, one, strict=True)} for one in chosen]
