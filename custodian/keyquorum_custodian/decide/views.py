"""The ledger states that apply at one time, and the loop that requires each of them to permit an action.

A *view* has one value for each topic of the ledger, one version of each document, and one roster. These views apply:

- the *newest* state of the log, which includes the changes that are not committed yet
- its *committed* state, which no fork can undo
- each of these two states, overlaid with the entries that this custodian retains from *lost* logs: one view has the
  first such entry of each topic, the next view has the second, and so on
- in each of those, every combination of the documents that the admin has accepted and those that the ledger has

Invariants:

- Every view must permit an action. So a restriction applies as soon as it is in the ledger, whereas a change that
  grants access applies only once it is committed and accepted. An entry of a lost log can remove a right, but never add
  one.
- No view contains entries that this custodian has not read. A caller first checks that it has read all of them
  recently.
- A view is a snapshot. Code that awaits anything must build the views again afterwards.

Usually there is one view. A custodian that has ever retained entries has more, until the next log.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import product
from typing import Any, Final, Protocol, cast

from keyquorum_core.changes.state import InForce
from keyquorum_core.changes.topics import Topic
from keyquorum_core.encoding.names import MAX_INTEGER
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.operators.bulletin import BulletinKind
from keyquorum_core.operators.roster import Roster
from keyquorum_custodian.decide.documents import Accepted, Versions

_NO_DOCUMENTS: Final[Mapping[str, tuple[Versions, Accepted[Any] | None]]] = {}


class ChangeLog(Protocol):
    """The changes that this custodian has read. Sizes count ledger entries. ``tag`` is :attr:`Topic.tag`."""

    cluster_id: str
    """The cluster's id."""
    roster: Roster | None
    """The newest roster in the ledger."""
    history: str
    """The running hash of all changes."""
    committed_size: int
    lost_before: int
    """After a restore with missing history, this is the unix time before which revocations may be lost.

    Otherwise it is 0.
    """
    lost_depth: int
    """The most entries that any topic has from lost logs."""
    retained: Callable[[str, int], list[InForce]]
    """Takes a tag and a size, and returns the tag's entries from lost logs that the log has not superseded within that
    size. They have the index 0.
    """

    @property
    def stated_size(self) -> int:
        """The number of ledger entries whose changes are committed, in this log or in an earlier one."""

    @property
    def keys_followed(self) -> int:
        """The number of ledger entries whose notices and erasures this custodian has stored."""

    def at(self, tag: str, size: int) -> InForce | None:
        """Return the tag's last entry among the first ``size`` entries of the ledger."""

    def after(self, tag: str, index: int) -> InForce | None: ...
    def all_of(self, topic: Topic, first: int = 0) -> list[InForce]: ...
    def index_of(self, digest: str) -> int | None: ...
    def content(self, digest: str) -> bytes: ...

    def before(self, size: int) -> tuple[str, int]:
        """Return the history and the ledger's time after its first ``size`` entries."""

    def knows(self, history: str, size: int = ...) -> bool: ...
    def later_committed_roster(self) -> Roster | None: ...
    def certificate_count(self) -> int: ...
    def log_began_at(self) -> int: ...
    def is_repeated(self, index: int) -> bool: ...

    def logs(self) -> Sequence[tuple[ChangeLog, int]]:
        """Return the logs that this custodian has followed, this one last."""


class OperatorDocuments(Protocol):
    """The operators' documents, from the ledger and from this custodian's admin."""

    def versions_of(self, kind: BulletinKind[object]) -> Versions:
        """Return what is known of this kind of document, after loading any file that the admin has installed."""

    def now(self) -> int:
        """Return a unix time that never goes back."""


@dataclass(frozen=True, slots=True)
class View:
    """The state after the first ``size`` entries of the log.

    If ``lost`` is n, the n-th entry that a topic retains from lost logs hides the topic's own entry, unless the first
    ``settled`` entries have superseded it.
    """

    log: ChangeLog
    roster: Roster
    roster_ends: int
    """The roster's expiry in unix seconds. It is enforced only once the roster is installed or committed."""
    size: int = MAX_INTEGER
    lost: int = 0
    settled: int = 0
    documents: Mapping[str, tuple[Versions, Accepted[Any] | None]] = field(default_factory=lambda: _NO_DOCUMENTS)
    """The version of each kind of document that was asked for. None stands for the accepted version."""
    now: int = 0

    def entry(self, topic: Topic) -> InForce | None:
        return self.before(topic, self.size)

    def value[T](self, topic: Topic[T]) -> T:
        return topic.read(self.entry(topic))

    def has(self, topic: Topic) -> bool:
        return self.entry(topic) is not None

    def before(self, topic: Topic, leaf: int) -> InForce | None:
        """Return the entry that was in force at this ledger index.

        An entry from a lost log has no index, and counts as earlier.
        """
        if self.lost and len(retained := self.log.retained(topic.tag, self.settled)) >= self.lost:
            return retained[self.lost - 1]
        return self.log.at(topic.tag, min(leaf, self.size))

    def history(self, topic: Topic) -> list[InForce]:
        """Return the topic's entries in this log, in order."""
        return [entry for entry in self.log.all_of(topic) if entry.index < self.size]

    def committed(self, topic: Topic) -> InForce | None:
        """Return the topic's last committed entry, which no fork can undo."""
        return self.log.at(topic.tag, self.log.stated_size)

    def is_committed(self, entry: InForce) -> bool:
        return 0 < entry.index < self.log.stated_size

    def document[T](self, kind: BulletinKind[T]) -> Accepted[T] | None:
        """Return this view's version of a document, or None if there never was one.

        Raises the errors of :meth:`Versions.in_force`.
        """
        versions, waiting = self.documents[kind.name]
        if waiting is None:
            return cast("Accepted[T] | None", versions.in_force(self.now))
        versions.require_unended(self.now)
        return waiting

    def required[T](self, kind: BulletinKind[T]) -> Accepted[T]:
        """Like :meth:`document`, but raise ``NOT_FOUND`` if there never was one."""
        document = self.document(kind)
        if document is None:
            raise self.documents[kind.name][0].missing()
        return document

    def is_accepted(self, kind: BulletinKind[object]) -> bool:
        """Return whether this view has the accepted version of the document."""
        return self.documents[kind.name][1] is None

    def last[T](self, kind: BulletinKind[T]) -> Accepted[T] | None:
        """Like :meth:`document`, but the version need not be valid now. Use it to restrict, or to judge the past."""
        versions, waiting = self.documents[kind.name]
        return cast("Accepted[T] | None", waiting or versions.last)


@dataclass(frozen=True, slots=True)
class Views:
    """The distinct views that apply. The first has the accepted documents. Those of the committed state are last."""

    all: tuple[View, ...]

    def require[T](self, check: Callable[[View], T], *, right: str = "") -> T:
        """Run a check in every view, and return its first result.

        If only the committed state refuses a ``right``, such as "grant 1234", the error is ``LEDGER_UNWITNESSED``.
        """
        result = check(self.all[0])
        for view in self.all[1:]:
            try:
                check(view)
            except RefusedError:
                if right and view.size < MAX_INTEGER:
                    raise pending_change(right) from None
                raise
        return result

    def each[T](self, ask: Callable[[View], T]) -> list[T]:
        """Return the answer in every view. Use it for facts that restrict if one view has them."""
        return [ask(view) for view in self.all]

    def versions[T](self, kind: BulletinKind[T]) -> list[Accepted[T]]:
        """Return the distinct versions of a required document, the accepted one first."""
        return list({document.digest: document for document in self.each(lambda view: view.required(kind))}.values())

    @property
    def newest(self) -> View:
        """The log's newest state, with the accepted documents. The ledger's own rules judge by it."""
        return next(view for view in self.all if not view.lost)

    @property
    def latest(self) -> Views:
        """The views without the committed state.

        Use them for questions about the past, whose answers grant no right.
        """
        return Views(tuple(view for view in self.all if view.size == self.all[0].size))

    def entries(self, topic: Topic) -> list[InForce]:
        """Return the topic's newest entries: the log's, and those from lost logs. Each of them restricts."""
        return [entry for view in self.latest.all if (entry := view.entry(topic)) is not None]

    def lost(self, topic: Topic) -> list[InForce]:
        """Return the topic's entries that only lost logs have."""
        return self.newest.log.retained(topic.tag, self.newest.settled)


def pending_change(right: str) -> RefusedError:
    """Return the error for a right that is not committed yet.

    Data that was released in a fork could not be taken back.
    """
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
        """Return the views that apply now, for a check that reads the ledger and the documents of these kinds."""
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
        """Return the views that applied at a ledger index. Use them to judge the change at that index."""
        return Views(tuple(self._layers(leaf, settled=leaf)))

    def roster_views(self) -> Views:
        """Return the views with the installed roster, and with the ledger's newest and committed ones if these replace
        it.

        Otherwise the coordinator could turn to the custodians whose admins are late.
        """
        installed = self._of_ledger().newest
        newest = self.log.roster
        # The operators could have signed two rosters of one version.
        if newest is None or newest.version < self.roster.version or newest.digest == self.roster.digest:
            return Views((installed,))
        views = {newest.digest: replace(installed, roster=newest, roster_ends=MAX_INTEGER)}
        if (committed := self.log.later_committed_roster()) is not None:
            views[committed.digest] = replace(installed, roster=committed, roster_ends=committed.expires_at)
        return Views((installed, *views.values()))

    def _of_ledger(self) -> Views:
        log = self.log
        state = log.history, log.committed_size, log.stated_size, log.lost_depth
        if self._built is None or self._built[0] != state:
            # A change that supersedes an entry of a lost log can grant access, so it must be committed.
            settled = log.committed_size
            views = self._layers(MAX_INTEGER, settled=settled)
            if log.before(log.stated_size)[0] != log.history:
                views += self._layers(log.stated_size, settled=settled)
            self._built = state, Views(tuple(views))
        return self._built[1]

    def _layers(self, size: int, *, settled: int) -> list[View]:
        """Return the views of the first ``size`` entries: one under each layer of entries from lost logs, and then one
        without any.
        """
        layers = (*range(1, self.log.lost_depth + 1), 0)
        return [View(self.log, self.roster, self.roster.expires_at, size, lost, settled) for lost in layers]


def _combinations(kinds: Sequence[Versions]) -> list[dict[str, tuple[Versions, Accepted[Any] | None]]]:
    """Return the accepted documents, and then each combination with waiting versions.

    A policy and a list restrict only together, so a pending change of one of them must not separate the committed pair.
    """
    chosen: list[tuple[Accepted[Any] | None, ...]] = [(None,) * len(kinds)]
    if any(versions.upcoming for versions in kinds):
        # A pending list must not stand in for one that the committed policy needs, and that is missing or invalid.
        committed = tuple(versions.committed_upcoming for versions in kinds)
        # A kind without an accepted version has only the waiting ones.
        options = (
            [*versions.upcoming, None] if versions.accepted or not versions.upcoming else versions.upcoming
            for versions in kinds
        )
        distinct = {
            tuple(map(id, combination)): combination for combination in (*chosen, *product(*options), committed)
        }
        chosen = list(distinct.values())
    return [
        {versions.kind.name: (versions, version) for versions, version in zip(kinds, combination, strict=True)}
        for combination in chosen
    ]
