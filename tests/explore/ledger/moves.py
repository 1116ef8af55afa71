"""What can happen to custodians and witnesses. This part is abstract; who can decide comes from the real ``LogTrust``.

The coordinator signs any checkpoint, and shows each voter the leaves that it likes. Corrupt custodians cosign
everything. An honest voter has cosigned every beginning of its ledger. Witnesses do not read changes.

There is no clock. A custodian is *current* if cosignatures that the voters would give now are enough for it. One that
is not current stops ``max_decision_age`` later, so the promises about that bound are promises about current custodians.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from itertools import permutations
from typing import NamedTuple

from keyquorum_core.commit_quorums import meets_commit_quorums
from keyquorum_core.operators.roster import Roster
from tests.explore.ledger.scene import Defence, Leaf, Ledger, Scene, Successor

_MARKS = (Leaf.CONTINUATION, Leaf.RECOVERY)


@dataclass(frozen=True)
class Story:
    """The bound of a search: the decided ledger at its start, the leaves that can follow, and what else can happen."""

    start: Ledger
    leaves: Ledger
    successor: Successor = Successor.OPERATOR
    continuation: bool = False
    reset: bool = False


class View(NamedTuple):
    """An honest voter. ``decided`` is the number of its leaves that it knows to be decided."""

    name: str
    ledger: Ledger
    decided: int
    earlier: Ledger = ()
    """What it cosigned in the previous log, or before its disk was reset."""
    waits: bool = False
    """It has no memory, and has not heard from the others yet."""
    lost: bool = False

    @property
    def witness(self) -> bool:
        return self.name.startswith("w")

    @property
    def read(self) -> Ledger:
        """What it cosigns. A custodian stops before a change without content."""
        stuck = self.ledger[-1:] == (Leaf.NO_CONTENT,) and not self.witness
        return self.ledger[:-1] if stuck else self.ledger


Views = tuple[View, ...]


@cache
def changes(ledger: Ledger) -> Ledger:
    """The leaves that a continuation can enter again."""
    return tuple(each for each in ledger if each not in (Leaf.LATE_RELEASE, Leaf.NO_CONTENT))


@cache
def _log(ledger: Ledger) -> Leaf | None:
    return next((each for each in reversed(ledger) if each in _MARKS), None)


@cache
def begins(ledger: Ledger, beginning: Ledger) -> bool:
    """Whether a consistency proof leads from ``beginning`` to ``ledger``. None leads into another log."""
    return ledger[: len(beginning)] == beginning and _log(ledger) is _log(beginning)


def put(views: Views, view: View) -> Views:
    return tuple(view if each.name == view.name else each for each in views)


class Moves:
    """The rules of honest voters."""

    def __init__(self, scene: Scene, story: Story) -> None:
        self.scene, self.story, self._without = scene, story, scene.without
        self._corrupt = scene.corrupt
        self._trusts = {each.version: each.log_trust() for each in (scene.first, scene.second)}
        self.members = {version: frozenset(trust.quorum.ids) for version, trust in self._trusts.items()}
        self._decides = cache(self._can_decide)
        self._heard_enough = cache(self._meets_all_deciders)

    def start(self) -> Views:
        voters = {name for trust in self._trusts.values() for name in trust.voters} - self._corrupt
        ledger = self.story.start
        return tuple(View(name, ledger, len(ledger), waits=name == "new") for name in sorted(voters))

    def roster(self, ledger: Ledger) -> Roster:
        return self.scene.read(ledger).roster

    def _can_decide(self, version: int, honest: frozenset[str]) -> bool:
        trust = self._trusts[version]
        if self._without is Defence.DECIDING_SET:
            return trust.quorum.is_qualified(honest | self._corrupt)
        return trust.decides(honest | self._corrupt)

    # -- deciding --------------------------------------------------------------------------------------------------

    def decide(self, views: Views, view: View) -> Iterator[View]:
        """The custodian is shown cosignatures on its first undecided leaves."""
        if view.witness or view.waits or view.lost or view.decided == len(view.read):
            return
        # It no longer belongs to "all custodians", which could then decide otherwise than the witnesses.
        removed = view.name in self.members[1] and not self.is_member(view)
        if removed and self._without is not Defence.MEMBERS_ONLY:
            return
        mark = _log(view.ledger)
        if mark is not None and view.decided <= view.ledger.index(mark):
            sizes = [view.ledger.index(mark) + 1]
        elif self._without is Defence.NEW_VOTERS:
            sizes = list(range(view.decided + 1, len(view.read) + 1))
        else:
            sizes = [view.decided + 1]  # leaf by leaf, so that each roster decides only in its own time
        for size in sizes:
            if self._is_decided(views, view.ledger[: view.decided], view.ledger[:size]):
                yield view._replace(decided=size)

    def _is_decided(self, views: Views, known: Ledger, ledger: Ledger) -> bool:
        signers = frozenset(
            each.name
            for each in views
            if (not each.waits and begins(each.read, ledger)) or begins(each.earlier, ledger)
        )
        old, new = self.roster(known), self.roster(ledger)
        lost = {each.name for each in views if each.lost and self._without is not Defence.WITHOUT_THE_LOST}
        remaining = self.members[old.version] - self._corrupt - lost
        if ledger[-1] in _MARKS and self._without is not Defence.ALL_CONTINUE:
            return signers >= (remaining | self.members[new.version]) - self._corrupt - lost
        if self._decides((new if self._without is Defence.OLD_VOTERS else old).version, signers):
            return True
        # Witnesses can still decide when a custodian is lost. Nobody else may then, or there could be two decisions.
        return bool(lost) and not old.independent and Leaf.ROSTER in self._undecided_with(views, known, ledger)

    def _undecided_with(self, views: Views, known: Ledger, ledger: Ledger) -> set[Leaf]:
        """The undecided leaves that all remaining custodians have cosigned together with ``ledger``."""
        remaining = [each.read for each in views if each.name in self.members[1] and not each.lost]
        shortest = min(remaining, key=len)
        agree = begins(shortest, ledger) and all(begins(each, shortest) for each in remaining)
        return set(shortest[len(known) :]) if agree else set()

    def roster_waits(self, view: View) -> bool:
        return any(each is Leaf.ROSTER or each in _MARKS for each in view.ledger[view.decided :])

    def is_member(self, view: View) -> bool:
        """Whether it is a custodian that takes part, by its own decided roster."""
        roster = self.roster(view.ledger[: view.decided])
        return view.name in self.members[roster.version] and not view.waits and not view.lost

    def is_current(self, views: Views, view: View) -> bool:
        """Whether the coordinator can keep this custodian's decision time fresh."""
        if not self.is_member(view) or view.read != view.ledger:
            return False
        if self._without is Defence.DECISION_AGE:
            return True
        if self.roster_waits(view) and self._without is not Defence.UNDECIDED_ROSTER:
            return False
        version = self.roster(view.ledger[: view.decided]).version
        vouchers = {each.name for each in views if not (each.waits or each.lost) and begins(view.ledger, each.read)}
        # A witness goes on cosigning the previous log, too.
        vouchers |= {each.name for each in views if each.witness and each.earlier and begins(view.ledger, each.earlier)}
        if self._without is Defence.NO_GRACE:
            vouchers |= set(self._trusts[version].voters) - set(self._trusts[1].voters)
        return self._decides(version, frozenset(vouchers))

    # -- joining ---------------------------------------------------------------------------------------------------

    def join(self, views: Views, view: View, ledger: Ledger) -> View | None:
        """A new custodian, or one whose disk was reset, reads ``ledger`` and asks the others what they cosigned."""
        version = self.roster(ledger).version
        if Leaf.NO_CONTENT in ledger or view.name not in self.members[version]:
            return None
        heard = frozenset(
            each.name
            for each in views
            if not (each.waits or each.lost)
            and begins(ledger, each.read)
            and (each.witness or view.name in self.members[self.roster(each.read).version])
        )
        return view._replace(ledger=ledger, waits=False) if self._heard_enough(version, heard) else None

    def _meets_all_deciders(self, version: int, heard: frozenset[str]) -> bool:
        trust = self._trusts[version]
        custodians = meets_commit_quorums(trust.quorum, heard | self._corrupt)
        witnesses = not trust.decides(trust.independent.keys() - heard)
        if self._without is Defence.ASK_CUSTODIANS:
            return witnesses
        if self._without is Defence.ASK_WITNESSES:
            return custodians
        return custodians and witnesses

    def reset(self, view: View) -> View:
        """The custodian's disk is set back to the start. It keeps its keys."""
        earlier = view.read if self._without is Defence.OLD_COSIGNATURES else ()
        return View(view.name, self.story.start, len(self.story.start), earlier, waits=True)

    # -- continuing ------------------------------------------------------------------------------------------------

    def continuations(self) -> Iterator[Ledger]:
        """The new logs that a lying coordinator can have the operators sign."""
        leaves = changes(tuple(each for each in self.story.leaves if each is not Leaf.STOLEN))
        for count in range(len(leaves) + 1):
            for chosen in permutations(leaves, count):
                yield (*self.story.start, *chosen, Leaf.CONTINUATION)

    def move(self, view: View, log: Ledger, *, approved: bool = False) -> View | None:
        """The voter leaves its log for a new one, unless it refuses. Its admin may have ``approved`` another order."""
        if view.waits or view.lost or log[-1] in view.ledger:
            return None
        decided = changes(view.ledger[: view.decided])
        if not view.witness:
            if log[: len(decided)] != decided and self._without is not Defence.KEEP_DECIDED:
                return None
            if not set(changes(view.read)) <= set(log) and self._without is not Defence.KEEP_READ:
                return None
            in_order = approved or self._without in (Defence.KEEP_READ, Defence.KEEP_DECIDED)  # it implies both
            if not in_order and log[: len(changes(view.read))] != changes(view.read):
                return None
            if view.read != view.ledger and self._without is Defence.DROP_UNREAD:
                return None
        kept = len(decided) if log[: len(decided)] == decided else len(self.story.start)
        return view._replace(ledger=log, decided=kept, earlier=view.read)

    # -- an honest coordinator -------------------------------------------------------------------------------------

    def can_recover(self, views: Views) -> bool:
        """Whether an honest coordinator and the operators can make all custodians current. Corrupt ones cooperate."""
        present = [each for each in views if not (each.waits or each.lost)]
        needed = (Leaf.ROSTER,) if any(each.lost for each in views) else ()
        longest = max((each.ledger for each in present), key=len)
        if Leaf.NO_CONTENT not in longest and all(begins(longest, each.ledger) for each in present):
            ledger = tuple(dict.fromkeys(longest + needed))
            views = tuple(each._replace(ledger=ledger) if each in present else each for each in views)
            present = [each for each in views if not (each.waits or each.lost)]
            if self._all_serve(views, ledger):
                return True
        if self._without is Defence.CONTINUATION:
            return False
        custodians = [each for each in present if not each.witness]
        decided = max((changes(each.ledger[: each.decided]) for each in custodians), key=len)
        read = (leaf for each in custodians for leaf in changes(each.read))
        log = tuple(dict.fromkeys((*decided, *read, *needed, Leaf.RECOVERY)))
        # After a fork, no log begins with what each custodian has read.
        return self._all_serve(tuple(self.move(each, log, approved=True) or each for each in views), log)

    def _all_serve(self, views: Views, ledger: Ledger) -> bool:
        for view in views:
            if view.waits:
                views = put(views, self.join(views, view, ledger) or view)
        members = self.members[self.roster(ledger).version]
        for view in views:
            if view.name in members:
                while following := next(self.decide(views, view), None):
                    view = following
                if view.ledger[: view.decided] != ledger or not self.is_current(views, view):
                    return False
        return True
