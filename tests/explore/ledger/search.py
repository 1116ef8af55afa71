"""Visits every state that a hostile coordinator can reach with the changes of one story, and checks five promises.

Real code: the rules for changes (:mod:`scene`), quorums and deciding sets (:mod:`moves`), and what a client concludes
from statements (:mod:`client`). Abstract: the custodian that follows the ledger, its vouchers, joining and
continuations. So a search shows that the rules are right, and other tests show that custodians obey them.

Not explored: a corrupt set that changes over time, review by a custodian's admin, and a reset custodian before it
has heard from the others. The threat model counts that one as corrupt.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from enum import StrEnum
from functools import cache
from typing import NamedTuple

from keyquorum_core.changes.agreement import ChangeOutcome
from tests.explore.ledger.client import Client
from tests.explore.ledger.moves import Moves, Story, View, Views, changes, put
from tests.explore.ledger.scene import REPLACES, Cluster, Defence, Leaf, Ledger, Scene, Successor
from tests.explore.search import Violation


class Promise(StrEnum):
    REPORTED = "what a command reported is true"
    REPLACED = "no current custodian serves a replaced state, and a fork has no lasting effect"
    CONFIRMED = "a client uses only what custodians confirmed"
    FOREIGN = "nothing from another cluster or an earlier roster counts"
    RECOVERS = "an honest coordinator can return the cluster to service"


class World(NamedTuple):
    views: Views
    settled: Ledger
    """The longest ledger that any honest custodian ever took as decided."""
    reports: frozenset[tuple[Leaf, ChangeOutcome]] = frozenset()
    """Everything that a command could have reported so far."""
    continuation: Ledger = ()
    was_reset: bool = False


class LedgerSearch:
    def __init__(
        self, cluster: Cluster, story: Story, without: Defence | None = None, promises: Iterable[Promise] = Promise
    ) -> None:
        self._story, self._promises = story, frozenset(promises)
        self._scene = Scene(cluster, story.successor, without)
        self._moves = Moves(self._scene, story)
        self._client = Client(self._moves)
        self._can_recover = cache(self._moves.can_recover)
        b_differs = story.reset or story.successor in (Successor.CUSTODIAN, Successor.RESTORED)
        self._alike = frozenset(cluster.honest) - ({"b"} if b_differs else set())
        self.reports: set[tuple[Leaf, ChangeOutcome]] = set()
        """All that commands reported in some state. A search in which nothing succeeds would prove nothing."""

    def run(self) -> int:
        """Returns the number of states. Raises :class:`Violation` with one of the shortest attacks."""
        start = World(self._moves.start(), self._story.start)
        came: dict[World, tuple[World, str, str] | None] = {start: None}
        waiting, seen = deque([start]), {self._without_names(start)}
        while waiting:
            reached = waiting.popleft()
            current = [each for each in reached.views if self._moves.is_current(reached.views, each)]
            belief = self._client.believes(reached.views, current).plus(self._client.forgeries)
            world = reached._replace(settled=_settled(reached), reports=reached.reports | belief.reports)
            self.reports |= belief.reports
            for promise, how in self._broken(world, current, belief.values):
                if promise in self._promises:
                    raise Violation(f"{promise.name}: {how}, after: {_story(came, reached)}")
            for name, what, following in self._events(world):
                if following not in came and (key := self._without_names(following)) not in seen:
                    seen.add(key)
                    came[following] = reached, name, what
                    waiting.append(following)
        return len(came)

    def _without_names(self, world: World) -> tuple[object, ...]:
        """The same for worlds in which custodians have only swapped places. They have the same future."""
        alike = sorted(each[1:] for each in world.views if each.name in self._alike)
        return *alike, *(each for each in world.views if each.name not in self._alike), *world[1:]

    def _events(self, world: World) -> Iterator[tuple[str, str, World]]:
        views, moves = world.views, self._moves

        def after(view: View, **more: object) -> World:
            return world._replace(views=put(views, view), **more)

        signed = [each for each in self._story.leaves if self._is_signed(world, each)]
        for view in views:
            name = view.name
            if view.waits:
                for ledger in {self._story.start, *(each.read for each in views)}:
                    if joined := moves.join(views, view, ledger):
                        yield name, f"joins with [{', '.join(ledger)}]", after(joined)
            if view.waits or view.lost:
                continue
            if view.read == view.ledger:
                for leaf in signed:
                    if leaf not in view.ledger:
                        yield name, f"gets {leaf}", after(view._replace(ledger=(*view.ledger, leaf)))
            for decided in moves.decide(views, view):
                yield name, f"learns that {view.ledger[decided.decided - 1]} is decided", after(decided)
            if self._story.continuation:
                for log in [world.continuation] if world.continuation else moves.continuations():
                    if moved := moves.move(view, log):
                        yield name, f"moves to the log [{', '.join(log)}]", after(moved, continuation=log)
            if name == "b" and self._story.reset and not world.was_reset:
                yield name, "is reset", after(moves.reset(view), was_reset=True)
            if name == "b" and self._story.successor is Successor.RESTORED:
                yield name, "loses its disk", after(view._replace(lost=True))

    def _is_signed(self, world: World, leaf: Leaf) -> bool:
        if leaf is Leaf.STOLEN:
            return Leaf.ROSTER in world.settled
        if leaf is Leaf.ROSTER and self._story.successor is Successor.RESTORED:
            return any(each.lost for each in world.views)
        return True

    def _broken(
        self, world: World, current: list[View], values: Iterable[tuple[int, Leaf | None]]
    ) -> Iterator[tuple[Promise, str]]:
        scene = self._scene
        truth = scene.read(world.settled)
        replaced = {REPLACES[each] for each in truth.valid if each in REPLACES}
        members = [each for each in world.views if self._moves.is_member(each)]
        usable = {each.name: scene.usable(each.ledger[: each.decided], each.read) for each in members}

        for leaf, outcome in world.reports:
            if outcome is ChangeOutcome.FAILED:
                if leaf in truth.valid:
                    yield Promise.REPORTED, f"{leaf} was reported as failed, and is in force"
            elif outcome is ChangeOutcome.IN_FORCE and leaf is Leaf.WITHDRAWAL:
                if any(Leaf.GRANT in each for each in usable.values()):
                    yield Promise.REPORTED, f"{leaf} was reported as in force, and a custodian serves the grant"
            elif leaf not in truth.valid:
                yield Promise.REPORTED, f"{leaf} was reported as {outcome}, and is not"

        for view in current:
            for leaf in usable[view.name] & replaced:
                yield Promise.REPLACED, f"{view.name} goes on serving {leaf}"
        for view in world.views:
            if not _extends(world.settled, view.ledger[: view.decided]):
                yield Promise.REPLACED, "two histories are decided"
        for view in members:
            for leaf in usable[view.name] - truth.valid:
                yield Promise.REPLACED, f"{view.name} serves {leaf}, which a fork can undo"

        for number, leaf in values:
            if leaf is not truth.values.get(scene.topics[number]):
                yield Promise.CONFIRMED, f"a client takes {leaf or 'nothing'} for the value in force"

        for leaf in truth.valid & {Leaf.FOREIGN, Leaf.STOLEN}:
            yield Promise.FOREIGN, f"{leaf} counts"

        if Promise.RECOVERS in self._promises and not self._can_recover(world.views):
            yield Promise.RECOVERS, "the cluster is stuck"


@cache
def _extends(ledger: Ledger, beginning: Ledger) -> bool:
    """Whether it begins with the same changes, in this log or another."""
    return changes(ledger)[: len(changes(beginning))] == changes(beginning)


def _settled(world: World) -> Ledger:
    settled = world.settled
    for view in world.views:
        decided = view.ledger[: view.decided]
        if _extends(decided, settled) and (len(changes(decided)), len(decided)) > (len(changes(settled)), len(settled)):
            settled = decided
    return settled


def _story(came: dict[World, tuple[World, str, str] | None], world: World) -> str:
    moves = []
    while (step := came[world]) is not None:
        world, name, what = step
        moves.append(f"{name} {what}")
    return "; ".join(reversed(moves))
