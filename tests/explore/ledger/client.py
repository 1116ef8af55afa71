"""What a client concludes. Statements are really signed, and the real ``LedgerStatements`` judges them.

Corrupt custodians repeat the statement of whichever honest custodian suits the attacker.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import cache
from typing import NamedTuple

from keyquorum_core.changes.agreement import ChangeOutcome, LedgerStatements
from keyquorum_core.changes.rules import NO_HISTORY
from keyquorum_core.changes.statement import LedgerStatement, Question, TopicState
from keyquorum_core.errors import UnavailableError
from tests.explore.ledger.moves import Moves, View, Views
from tests.explore.ledger.scene import LAST_MOMENT, NOW, Defence, Leaf, Ledger, identity

_AGE = 86400


class _Hashable(LedgerStatement):
    """A statement that can be the key of a cache."""

    def __hash__(self) -> int:
        return hash((self.roster, self.topics, self.applied, self.decided))


class Belief(NamedTuple):
    """What commands report, and the values that a client signs for or encrypts to, by the number of their topic."""

    reports: frozenset[tuple[Leaf, ChangeOutcome]] = frozenset()
    values: frozenset[tuple[int, Leaf | None]] = frozenset()

    def plus(self, other: Belief) -> Belief:
        return Belief(self.reports | other.reports, self.values | other.values)


class Client:
    def __init__(self, moves: Moves) -> None:
        self._moves, self._scene, self._without = moves, moves.scene, moves.scene.without
        self._asked = sorted(self._scene.digests.keys() & moves.story.leaves, key=self._scene.digests.get)
        self._leaves = {digest: leaf for leaf, digest in self._scene.digests.items()}
        digests = tuple(self._scene.digests[each] for each in self._asked)
        self._question = Question("0" * 32, tuple(each.tag for each in self._scene.topics), digests)
        self._state = cache(self._statement)
        self._only_withdrawal = cache(self._stale_statement)
        self._sign = cache(lambda statement, name: statement.sign(identity(name)))
        self._conclude = cache(self._conclusion)
        self._from_one = cache(self._belief_from_one)
        self._from_all = cache(self._reports_from_all)
        self.forgeries = self._forgeries()

    def believes(self, views: Views, current: Iterable[View]) -> Belief:
        """Everything that the coordinator can make a client believe now, except by forgeries."""
        belief = Belief()
        for view in current:
            belief = belief.plus(self._from_one(view.name, view.ledger, view.decided))
        if Leaf.WITHDRAWAL in self._asked:
            answering = tuple(each for each in views if self._moves.is_member(each))
            if all(Leaf.WITHDRAWAL in each.ledger for each in answering):
                belief = belief.plus(self._from_all(answering))
        return belief

    def _belief_from_one(self, name: str, ledger: Ledger, decided: int) -> Belief:
        statement = self._state(ledger, decided)
        return self._conclude(statement.roster, ((name, statement),), statement)

    def _reports_from_all(self, views: Views) -> Belief:
        """A withdrawal is in force once all custodians have read it, even if none of them is current."""
        stated = {each.name: self._only_withdrawal(each.read, each.decided) for each in views}
        belief = Belief()
        for statement in stated.values():
            same = tuple(each for each in stated.items() if each[1].roster == statement.roster)
            belief = belief.plus(self._conclude(statement.roster, same, statement))
        return belief

    def _stale_statement(self, ledger: Ledger, size: int) -> LedgerStatement:
        """A statement that is not current, and leaves out all but the withdrawal. This saves many signatures."""
        whole = self._state(ledger, size)
        return dataclasses.replace(
            whole,
            decided_at=1,
            topics=tuple(TopicState(tag) for tag in self._question.topics),
            applied=tuple(each for each in whole.applied if self._leaves[each] is Leaf.WITHDRAWAL),
            decided=(),
        )

    def _forgeries(self) -> Belief:
        """Statements of corrupt custodians alone, of another cluster with the same keys, and from the past."""
        start, everything = self._moves.story.start, (*self._moves.story.start, *self._asked)
        past, invented = self._state(start, len(start)), self._state(everything, len(everything))
        first = self._scene.first.digest
        invented = dataclasses.replace(invented, roster=first, ledger_roster=first)
        foreign = invented
        if self._without is not Defence.STATED_CLUSTER:
            foreign = dataclasses.replace(invented, cluster_id="f" * 64)
        if self._without is not Defence.NONCE:
            past = dataclasses.replace(past, nonce="1" * 32)
        lie = self._conclude(first, (("a", invented),) if self._without is Defence.QUORUM else (), invented)
        for statement in (foreign, past):
            lie = lie.plus(self._conclude(first, (("a", statement),), statement))
        return lie

    def _statement(self, ledger: Ledger, size: int) -> LedgerStatement:
        scene = self._scene
        newest = scene.read(ledger)
        decided = newest if self._without is Defence.ONCE_DECIDED else scene.read(ledger[:size])

        def digest(values: Mapping, topic: object) -> str:
            return scene.digests[values[topic]] if topic in values else ""

        return _Hashable(
            cluster_id=newest.cluster_id,
            nonce=self._question.nonce,
            roster=decided.roster.digest,
            ledger_roster=(decided if self._without is Defence.SETTLED_ROSTER else newest).roster.digest,
            size=0,
            decided_size=0,
            time=NOW,
            decided_at=NOW,
            max_decision_age=_AGE,
            ledger_time=newest.time,
            decided_time=decided.time,
            history=NO_HISTORY,
            knows="",
            knows_decided=False,
            topics=tuple(
                TopicState(each.tag, newest=digest(newest.values, each), decided=digest(decided.values, each))
                for each in scene.topics
            ),
            asked=self._question.changes,
            applied=tuple(scene.digests[each] for each in self._asked if each in newest.valid),
            decided=tuple(scene.digests[each] for each in self._asked if each in decided.valid),
        )

    def _conclusion(
        self, digest: str, honest: tuple[tuple[str, LedgerStatement], ...], repeated: LedgerStatement
    ) -> Belief:
        scene = self._scene
        roster = scene.first if digest == scene.first.digest else scene.second
        stated = {**dict(honest), **dict.fromkeys(scene.corrupt, repeated)}
        envelopes = {name: self._sign(statement, name) for name, statement in stated.items()}
        statements = LedgerStatements(roster, self._question, envelopes, {})
        reports, values = set(), set()
        for leaf in self._asked:
            last_moment = LAST_MOMENT if leaf is Leaf.GRANT else 0
            found = statements.confirmation(
                scene.digests[leaf], restricts=leaf is Leaf.WITHDRAWAL, last_moment=last_moment
            )
            if found.outcome is not ChangeOutcome.UNKNOWN:
                reports.add((leaf, found.outcome))
        for number, topic in enumerate(scene.topics):
            with suppress(UnavailableError):
                value = statements.committed(topic)
                if value == statements.newest(topic) or self._without is Defence.SETTLED_TOPIC:
                    values.add((number, self._leaves.get(value.digest)))
        return Belief(frozenset(reports), frozenset(values))
