"""Looks for a custodian that stays in branch B of a fork, after branch A has decided a roster that names it.

The attacker holds keys, not machines, and never loses one. Whenever a roster is decided, it takes more keys. They must
be no quorum of that roster or of a later one. Each machine cosigns one branch, and a stolen key cosigns both.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache, lru_cache
from itertools import combinations, product
from typing import NamedTuple

from tests.explore.rosters.adapter import Memory, Rules, Shown, ledger_entry_of
from tests.explore.rosters.chains import Link, Voter, mask
from tests.explore.rosters.custodian import EVERYONE, Step, walk


class Key(NamedTuple):
    owner: Voter
    renewals: int
    fingerprint: str

    def __str__(self) -> str:
        return f"{self.owner}{'+' * self.renewals}"


Keys = frozenset[Key]
Words = frozenset[tuple[int, str]]
"""Confirmations, as in ``Shown.signed``."""


@lru_cache(maxsize=256)
def _key(link: Link, custodian: Voter) -> Key:
    return Key(custodian, link.renewals.get(custodian, 0), link.entry(custodian).identity.fingerprint)


@lru_cache(maxsize=256)
def _keys(*links: Link) -> Keys:
    return frozenset(_key(link, each) for link in links for each in link.custodians)


@lru_cache(maxsize=256)
def _holdings(keys: Keys, rosters: tuple[Link, ...]) -> list[Keys]:
    """The largest sets of these keys that are no quorum of any of the rosters."""
    named, found = sorted(keys & _keys(*rosters)), list[Keys]()
    for count in range(len(named) + 1):
        for spared in combinations(named, count):
            held = keys.difference(spared)
            is_quorum = any(len(held & _keys(link)) >= link.threshold for link in rosters)
            if not is_quorum and not any(held < each for each in found):
                found.append(held)
    return found


@lru_cache(maxsize=256)
def _signable(newest: Link, keys: Keys) -> Words:
    """The confirmations by these keys that a log can have. One enters only while the newest roster has its key."""
    chain = newest.chain
    return frozenset((at, key.fingerprint) for at in range(1, len(chain)) for key in keys & _keys(*chain[at:]))


class _Fork:
    """Two branches that share ``size`` leaves. ``side`` is always the mask of the machines that cosign one of them."""

    def __init__(self, rules: Rules, last: Link, size: int) -> None:
        self._rules, self._last, self._size = rules, last, size
        self._every_word = _signable(last, _keys(*last.chain))
        self._words, self._deciding = cache(self._find_words), cache(self._find_deciding)

    def attack(self, roster: Link, held: Keys, side: int) -> str | None:
        """How ``side`` decides the roster, and how the keys that are ``held`` then deceive one of the others."""
        if not any(self._honest(roster, held, side)):
            return None
        last = self._last
        for me in self._honest(roster, held, ~side):
            own_words = _signable(last, frozenset(key for key in _keys(*last.chain) - held if key.owner == me))
            # A custodian never goes back before the roster that it has confirmed.
            for confirmed in last.chain[self._size // 2 - 1 :]:
                unsaid = frozenset(word for word in own_words if word[0] > confirmed.number)
                # Most cases fail even with every confirmation, and the real ones take long to find.
                if not self._deceived(me, confirmed, ~side, held, self._every_word):
                    break
                story = self._deciding(roster, held, side, unsaid)
                if story and (step := self._deceived(me, confirmed, ~side, held, self._words(held, side))):
                    harm = "serves" if step.result.serves else "decides"
                    return f"{story}\n    The attacker has {_names(held)}. {me} {harm} B: it {step}"
        return None

    def _honest(self, roster: Link, held: Keys, side: int) -> Iterator[Voter]:
        """The custodians of a side that this roster and all later ones name, with keys that the attacker lacks."""
        rosters = self._last.chain[roster.number :]
        for me in roster.custodians:
            if me.bit & side and all(me in link.custodians and _key(link, me) not in held for link in rosters):
                yield me

    def _deceived(self, me: Voter, confirmed: Link, side: int, held: Keys, words: Words) -> Step | None:
        """How the custodian serves its branch, or decides more of it than it has ``confirmed``."""
        known = ledger_entry_of(confirmed) + 1
        for step in self._steps(me, side, held, words):
            if step.result.decided > known or (step.result.decided == known and step.result.serves):
                return step
        return None

    def _find_deciding(self, roster: Link, held: Keys, side: int, unsaid: Words) -> str | None:
        """How an honest custodian decides the roster, while the attacker has only a permitted part of ``held``."""
        if roster.number == 0:
            return f"The log forks after roster {self._size // 2}."
        for me, before in product(self._honest(roster, held, side), roster.chain[:-1]):
            for less in _holdings(held, self._last.chain[before.number :]):
                if not self._decides(me, roster, side, less, self._every_word - unsaid):
                    continue
                story = self._deciding(before, less, side, unsaid)
                if story and (step := self._decides(me, roster, side, less, self._words(less, side) - unsaid)):
                    return f"{story}\n    The attacker has {_names(less)}. {me} decides A: it {step}"
        return None

    def _decides(self, me: Voter, roster: Link, side: int, held: Keys, words: Words) -> Step | None:
        found = self._steps(me, side, held, words)
        return next((step for step in found if step.result.decided > ledger_entry_of(roster)), None)

    def _find_words(self, held: Keys, side: int) -> Words:
        """All confirmations that the attacker can get. Each counts in both branches, and can lead to the next."""
        words, before = _signable(self._last, held), None
        while words != before:
            before = words
            for me in {key.owner for key in _keys(*self._last.chain[1:]) - held}:
                for step in self._steps(me, side if me.bit & side else ~side, held, before):
                    if step.result.confirms:
                        words |= {(step.result.confirms, _key(step.memory.installed, me).fingerprint)}
        return words

    def _steps(self, me: Voter, side: int, held: Keys, words: Words) -> Iterator[Step]:
        last = self._last

        def views(memory: Memory, newest: Link) -> Iterator[Shown]:
            installed, read = memory.installed, ledger_entry_of(newest) + 2
            signers = side & mask(installed.voters) | mask(key.owner for key in held & _keys(installed))
            if read <= self._size:
                signers = EVERYONE
            sizes = tuple((each, read if each.bit & signers else self._size) for each in installed.voters)
            signed = words & _signable(newest, _keys(*newest.chain))
            shown = Shown(newest, sizes, fresh=signers, stopped=~last.members, words=(), signed=signed)
            yield shown
            if max(installed, newest, key=ledger_entry_of).renewals:
                yield shown._replace(handovers=False)

        return walk(self._rules, last, me, last.log, views)


def _names(items) -> str:
    return " ".join(sorted(map(str, items))) or "nothing"


def _cases(last: Link, roster: Link) -> Iterator[tuple[Keys, int]]:
    """The attacker's keys after the decision, and the side of branch A. Voters that are alike do not swap roles."""
    keys, seen = _keys(*last.chain), set()
    for held in _holdings(keys, last.chain[roster.number :]):
        # A machine whose keys are all stolen in the end helps most in branch A.
        free = {key.owner for key in keys - held} | {each for each in last.everyone if each.is_witness}
        for bits in product(*((0, each.bit) for each in sorted(free))):
            side = ~sum(bits)
            roles = {
                each: (bool(each.bit & side), *sorted(key.renewals for key in held if key.owner == each))
                for each in last.everyone
            }
            shape = tuple(tuple(sorted(map(roles.get, kind))) for kind in last.kinds)
            if shape not in seen:
                seen.add(shape)
                yield held, side


def attacks(rules: Rules, last: Link) -> Iterator[str]:
    """The story of each attack on a chain that stays in one log. ``a+`` stands for the renewed keys of ``a``."""
    for shared in last.chain[:-1]:
        fork = _Fork(rules, last, ledger_entry_of(shared) + 1)
        for roster in last.chain[shared.number + 1 :]:
            for held, side in _cases(last, roster):
                if story := fork.attack(roster, held, side):
                    behind = _names(each for each in last.everyone if not each.bit & side)
                    yield f"{last.title}: roster {roster.number + 1} is decided while {behind} cosign B. {story}"
