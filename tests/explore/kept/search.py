"""Takes a custodian through changes and continuations, beside a twin that has read only the present log.

A story is a row of steps. At ``sign``, any change of the family enters, decided or not. After a continuation, it can
have been signed before the admin's approval. At ``continue``, the new log has any of the changes, in any order. A
step can also name one change, or be ``offer`` or ``restart``. At the end, the signers repeat what was lost.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from contextlib import closing
from itertools import permutations
from typing import NamedTuple

from keyquorum_core.changes import agreement
from keyquorum_core.changes.rules import Named, name_of
from keyquorum_core.encoding.names import MAX_INTEGER
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.operators.bulletin import peek_bulletin
from scripts.vectors.vector_files import NOW
from tests.explore.kept.custodian import Custodian
from tests.explore.kept.families import Family, identity, roster

HIDDEN = "a restriction of the new log is hidden"
UNDONE = "a restriction that was read is undone"
STUCK = "the signers have repeated their changes, and a difference stays"
FALSE = "a statement calls a change in force that is not"
FORGOTTEN = "a restart changes a verdict"


class Broken(AssertionError):
    """A promise is broken. The text says which, and by which steps."""

    choices: Sequence[int] = ()


class Entry(NamedTuple):
    act: str
    content: bytes
    named: Named
    signed_at: int


class Search:
    def __init__(self, family: Family) -> None:
        self.family = family
        self.base: list[bytes] = []
        self._twins: dict[tuple, set[str]] = {}
        with closing((first := Custodian()).disk):
            for sign in (roster, *family.base):
                self.base.append(sign(first.changes.newest, NOW))
                first.read(self.base[-1])
                assert first.changes.index_of(name_of(self.base[-1]).digest) is not None
        self.valid: set[str] = set()
        """The acts that were valid in any story."""

    def run(self, story: str) -> int:
        """Try every choice at every step. Returns the number of ways."""
        path, count = [], 0  # each choice so far, with the number of its options

        def choose(options):
            nonlocal depth
            if depth == len(path):
                path.append([0, len(options)])
            depth += 1
            return options[path[depth - 1][0]]

        while path or not count:
            depth, count = 0, count + 1
            try:
                _Walk(self, choose).run(story)
            except Broken as broken:
                broken.choices = [choice for choice, _ in path]
                raise
            while path and path[-1][0] + 1 == path[-1][1]:
                path.pop()
            if path:
                path[-1][0] += 1
        return count

    def replay(self, story: str, choices: Sequence[int]) -> None:
        """Try one way, which begins with these choices."""
        given = iter(choices)
        _Walk(self, lambda options: options[next(given, 0)]).run(story)

    def sample(self, story: str, count: int) -> None:
        """Try some of the ways, always the same ones."""
        for seed in range(count):
            _Walk(self, random.Random(seed).choice).run(story)  # noqa: S311

    def refused(self, custodian: Custodian) -> set[str]:
        return {name for name, request in self.family.requests.items() if not _allows(request, custodian)}

    def twin(self, contents: Sequence[bytes], decided: int) -> set[str]:
        """What a custodian refuses that has kept nothing."""
        if (key := (*contents, decided)) not in self._twins:
            with closing((twin := Custodian()).disk):
                twin.read(*contents)
                twin.decide(decided)
                self._twins[key] = self.refused(twin)
        return self._twins[key]


def _allows(request: Callable, custodian: Custodian) -> bool:
    try:
        return request(custodian) is not False
    except KeyquorumError:
        return False


def _subjects(revocations: Entry) -> set[str]:
    body = peek_bulletin(revocations.content).body
    return {each["subject"] for each in (*body["revoked"], *body["lifted"])}


class _Walk:
    """One way through a story."""

    def __init__(self, search: Search, choose: Callable) -> None:
        self.search, self.family, self.choose = search, search.family, choose
        self.custodian, self.now, self.approved_at = Custodian(), NOW, 0
        self.log: list[Entry] = []
        self.earlier: list[list[Entry]] = []
        """The valid changes of each earlier log."""
        self.owed: list[tuple[str, Entry, int, bool]] = []
        """Each request that a lost change restricts, with that change, the approval's time, and if it is for good."""
        self.told: list[str] = []

    def run(self, story: str) -> None:
        with closing(self.custodian.disk):
            self.custodian.read(*self.search.base)
            self.decide()
            for step in story.split(", "):
                self.now += 10
                name = self.choose(step.split("|"))
                if name in self.family.acts:
                    self._sign(name)
                else:
                    getattr(self, f"_{name}")()
                self.check()
            self._restart()
            self.repeat()

    # -- steps ---------------------------------------------------------------------------------------------------------

    def _sign(self, act: str = "") -> None:
        held_back = bool(self.approved_at) and self.choose((False, True))
        self.enter(act or self.choose(list(self.family.acts)), self.approved_at - 1 if held_back else self.now)
        self.told[-1] += " (held back)" * held_back
        if self.choose((True, False)):
            self.check()
            self.decide()

    def _continue(self) -> None:
        restricted, valid = {}, [each for each in self.log if self.index(each) is not None]
        for entry in valid:
            act = self.family.acts[entry.act]
            is_alone = all(each.act == entry.act for each in valid if each.named.topic == entry.named.topic)
            lasting = [] if act.by_digest and is_alone else self.family.for_good.split()
            restricted |= {(name, name in lasting): entry for name in act.restricts.split()}
            restricted |= {(name, name in lasting): None for name in act.lifts.split()}
        order = self.choose(
            [each for size in range(min(len(self.log), 4) + 1) for each in permutations(self.log, size)]
        )
        self.log, self.approved_at = list(order), self.approved_at or self.now
        self.told.append(f"continue with {[each.act for each in order]}")
        self.custodian.follow(self.contents, self.now)
        self.earlier.append(valid)
        for (name, for_good), entry in restricted.items():
            if entry and self.index(entry) is None:
                self.owed.append((name, entry, self.now, for_good))
        self.check()  # a custodian can serve before the new log is decided
        self.decide()

    def _offer(self) -> None:
        self.told.append("the offers enter")
        by_content = {each.content: each for log in self.earlier for each in log}
        for content in (each for offer in self.custodian.changes.offers for each in offer()):
            self.log.append(by_content[content])
            self.custodian.read(content)
        self.decide()

    def _restart(self) -> None:
        before = self.search.refused(self.custodian)
        self.custodian.start()
        self.require(FORGOTTEN, before ^ self.search.refused(self.custodian))

    def enter(self, act: str, signed_at: int) -> None:
        content = self.family.acts[act].sign(self.newest, signed_at)
        self.log.append(Entry(act, content, name_of(content), signed_at))
        self.told.append(act)
        self.custodian.read(content)
        if self.index(self.log[-1]) is not None:
            self.search.valid.add(act)
            # Custodians erase an epoch when they read its erasure.
            self.custodian.disk.has_erased |= act == "erase"

    def newest(self, topic):
        """What a signer builds on."""
        return self.custodian.changes.at(topic.tag, MAX_INTEGER)

    def decide(self) -> None:
        self.told.append("decided")
        self.custodian.decide(len(self.contents))

    @property
    def contents(self) -> list[bytes]:
        return [*self.search.base, *(each.content for each in self.log)]

    def index(self, entry: Entry) -> int | None:
        return self.custodian.changes.index_of(entry.named.digest)

    # -- promises ------------------------------------------------------------------------------------------------------

    def require(self, promise: str, broken_by: object) -> None:
        if broken_by:
            raise Broken(f"{promise}: {broken_by}, after: {'; '.join(self.told)}")

    def verdicts(self) -> tuple[set[str], set[str]]:
        # Until the new log is decided, the twin has no documents at all.
        decided = self.custodian.changes.committed_size or len(self.contents)
        return self.search.refused(self.custodian), self.search.twin(self.contents, decided)

    def check(self) -> None:
        if not self.approved_at:
            return
        refused, by_twin = self.verdicts()
        self.require(HIDDEN, by_twin - refused)
        self.owed = [each for each in self.owed if not self.is_settled(*each)]
        self.require(UNDONE, {name for name, *_ in self.owed} - refused)
        newest = {each.named.topic.tag: each for each in self.log if self.index(each) is not None}
        for tag, entry in newest.items():
            act, digest = self.family.acts[entry.act], entry.named.digest
            untrue = (set(act.restricts.split()) - refused) | (set(act.lifts.split()) & (refused - by_twin))
            if untrue and self.custodian.changes.at(tag, MAX_INTEGER).digest == digest:
                why_not = agreement._why_not(self.custodian.states(tag, digest), digest, restricts=not act.lifts)
                self.require(FALSE, not why_not and untrue)

    def is_settled(self, request: str, lost: Entry, approved_at: int, for_good: bool) -> bool:
        """Whether the log has decided the lost change, or one that its signer made in the knowledge of the loss."""
        size = self.custodian.changes.committed_size
        decided = [each for each in self.log if (index := self.index(each)) is not None and index < size]
        if lost in decided:
            return True
        later = (each for each in decided if each.signed_at > approved_at and each.named.topic == lost.named.topic)
        # Operators can revoke someone else without knowing of the loss.
        if lost.named.topic.kind == "revocations":
            later = (each for each in later if identity(request).public.fingerprint in _subjects(each))
        return not for_good and any(later)

    def repeat(self) -> None:
        """The signers repeat each log that has lost a change. Operators sign until their version is the highest."""
        self.told.append("the signers repeat")
        missing = [each.act for log in self.earlier if None in map(self.index, log) for each in log]
        for act in missing:
            self.now += 10
            self.enter(act, self.now)
        self.decide()
        for _ in missing:
            for digest in self.custodian.documents.held_back():
                self.now += 10
                self.enter(next((each.act for each in self.log if each.named.digest == digest), missing[-1]), self.now)
                self.decide()
        self.check()
        contents = self.contents
        is_warned = (missing or self.family.by_order) and self.custodian.kept.warnings(self.now)
        for sign in self.family.afterwards if is_warned else ():
            contents.append(sign(self.newest, self.now + 10))
            self.custodian.read(contents[-1])
        self.custodian.decide(len(contents))
        differing = self.search.refused(self.custodian) ^ self.search.twin(contents, len(contents))
        self.require(STUCK, differing or self.custodian.documents.held_back())
