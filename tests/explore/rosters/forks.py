"""Looks for two running, honest custodians that go on with conflicting histories.

For each place of a fork and each pair of custodians, it gives every other voter a role. A voter that has no role yet
helps both of the pair. If even that is not enough for one of them, no choice of the other roles is.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from functools import cache
from itertools import product, starmap
from typing import NamedTuple

from tests.explore.rosters.adapter import Rules, ledger_entry_of
from tests.explore.rosters.chains import Link, Voter, mask
from tests.explore.rosters.custodian import EVERYONE, Fork, Step, Support, steps


class Harm(StrEnum):
    DECIDED = "take conflicting histories as decided"
    LASTING = "both go on serving"


_WIDTH = 16
_BRANCH, _LATER, _FRESH, _STOPPED = (1 << _WIDTH * place for place in range(4))
_ALL = _BRANCH | _LATER | _FRESH | _STOPPED
"""A :class:`Support` is packed into one number. These are its bits for the first voter."""


class Role(NamedTuple):
    """What a voter does for the first and the second custodian of the pair."""

    words: str
    first: int
    second: int


_CORRUPT = Role("is corrupt", _ALL, _ALL)


def _roles(voter: Voter, harm: Harm, *, moved: bool, lost: bool, has_left: bool) -> list[Role]:
    """``moved``: the second custodian is in a continuation of the first one's log. Roles that help less are omitted."""
    a, b, later = "cosigns branch A", "cosigns branch B", _LATER * moved
    if voter.is_witness:
        new = (_LATER | _FRESH) * moved
        return [Role(a, _BRANCH | _FRESH, new), Role(b, 0, _BRANCH | _FRESH | new)]
    # A limit of the design: what only stopped custodians and one that has left know is lost. It must not last.
    if harm is Harm.DECIDED and has_left:
        running = [Role(a, _BRANCH, 0), Role(b + " and the new log" * moved, 0, _BRANCH | later)]
        return [*running * (not lost), Role("stops before the fork", _STOPPED, _STOPPED), _CORRUPT]
    # From A, a custodian gets into a continuation of B only if its admin approves the loss of what it has read.
    approved = later * (harm is Harm.LASTING)
    found = [
        Role(f"{a}{' and the new log' * bool(approved)}, then stops", _BRANCH | _STOPPED, approved | _STOPPED),
        Role(f"{b}{' and the new log' * moved}, then stops", _STOPPED, _BRANCH | later | _STOPPED),
    ]
    if harm is Harm.LASTING and not lost:
        found += [Role(a, _BRANCH | _FRESH, 0), Role(b + " and the new log" * moved, 0, _BRANCH | later | _FRESH)]
        found += [Role(f"{a} and the new log", _BRANCH, later | _FRESH)] * moved
    return [*found, _CORRUPT]


@dataclass(frozen=True)
class Attack:
    last: Link
    harm: Harm
    fork: Fork
    pair: tuple[Voter, Voter]
    roles: tuple[tuple[Voter, Role], ...]
    ways: tuple[Step, Step]

    def __str__(self) -> str:
        where = f"after roster {self.fork.size // 2}" if self.fork.size else "at its start"
        lines = [
            f"{self.last.title}: {self.pair[0]} and {self.pair[1]} {self.harm}. Log {self.fork.log + 1} forks {where}.",
            "; ".join(f"{voter} {role.words}" for voter, role in self.roles),
            *(f"{me} ({branch}) {way}" for me, branch, way in zip(self.pair, "AB", self.ways, strict=True)),
        ]
        return "\n    ".join(lines)


class _Goal:
    """Whether one custodian can be brought to a step that is ``wanted``, for each support."""

    def __init__(self, scene: _Scene, me: Voter, log: int, wanted: Callable[[Step], bool], *, lasting: bool) -> None:
        last, fork = scene.last, scene.fork
        self._search, self._log, self._wanted = (scene.rules, last, me, fork), log, wanted
        self._enough: list[tuple[int, Step]] = []
        self._too_little: list[int] = []
        heard = mask(each for link in last.chain if me in link.custodians for each in link.voters) & ~me.bit
        asked = mask(each for each in last.everyone if me.restored or not _stays(each, last))
        self._matters = heard * (_BRANCH * (log >= fork.log) | _LATER * (log > fork.log)) | asked * _STOPPED
        self._matters |= (heard if lasting else mask(last.lost)) * _FRESH | heard * scene.words

    def way(self, packed: int) -> Step | None:
        packed &= self._matters
        for more in self._too_little:
            if not packed & ~more:
                return None
        for less, step in self._enough:
            if not less & ~packed:
                return step
        masks = [packed >> _WIDTH * place & EVERYONE for place in range(4 + len(self._search[1].chain))]
        found = next(filter(self._wanted, steps(*self._search, Support(*masks[:4], tuple(masks[4:])), self._log)), None)
        if found is None:
            self._too_little.append(packed)
        else:
            self._enough.append((packed, found))
        return found


def _stays(voter: Voter, last: Link) -> bool:
    return voter not in last.renewals and all(voter in link.voters for link in last.chain)


def _word(link: Link) -> int:
    return 1 << _WIDTH * (4 + link.number)


class _Scene:
    """One fork in one chain."""

    def __init__(self, rules: Rules, last: Link, fork: Fork, harm: Harm) -> None:
        self.rules, self.last, self.fork, self._harm = rules, last, fork, harm
        self.words = sum(map(_word, last.chain[1:]))
        self._shared_words = sum(_word(link) for link in last.chain if ledger_entry_of(link) < fork.size)
        self._harming, self._confirming = cache(self._new_harming), cache(self._new_confirming)

    def _new_harming(self, me: Voter, log: int) -> _Goal:
        fork, lasting = self.fork, self._harm is Harm.LASTING

        def wanted(step: Step) -> bool:
            installed = step.memory.installed
            if installed.log != log or not (installed.by_ledger or fork.older_runs):
                return False
            has_branch = log > fork.log or ledger_entry_of(step.shown.newest) + 1 >= fork.size
            return step.result.serves and has_branch if lasting else step.result.decided > fork.size

        return _Goal(self, me, log, wanted, lasting=lasting)

    def _new_confirming(self, me: Voter, log: int, link: Link) -> _Goal:
        return _Goal(self, me, log, lambda step: step.result.confirms == link.number, lasting=False)

    def _with_words(self, supports: list[int], logs: Sequence[int]) -> list[int]:
        """Add the confirmations that honest custodians give. One can lead to the next."""
        last, fork, before = self.last, self.fork, None
        # Who vouches for the end of a branch has not decided what comes after it, so this is left to the other harm.
        crossing = self._shared_words if self._harm is Harm.LASTING else self.words
        while before != supports:
            before = list(supports)
            for side, link, me in product((0, 1), last.chain[1:], last.everyone):
                said, support = me.bit * _word(link), supports[side]
                if me.is_witness or support & said or last.lost.get(me, link.number + 1) <= link.number:
                    continue
                log = logs[side] if support & me.bit * _LATER else fork.log - (not support & me.bit * _BRANCH)
                if self._confirming(me, log, link).way(support):
                    supports[side] |= said
                    supports[1 - side] |= said * bool(_word(link) & crossing)
        return supports

    def attack(self, pair: tuple[Voter, Voter], later: int, *, old_disk: bool) -> Attack | None:
        """The second of the pair ends in the log ``later``."""
        last, logs, moved = self.last, (self.fork.log, later), later > self.fork.log
        goals = [self._harming(me, log) for me, log in zip(pair, logs, strict=True)]
        others = [(each, kind) for kind in last.kinds for each in kind if each not in pair]
        others.sort(key=lambda each: not each[0].is_witness)
        known = {"moved": moved, "has_left": any(each not in last.custodians for each in pair)}
        choices = [_roles(each, self._harm, lost=each in last.lost, **known) for each, _ in others]
        corrupt_helps, all_words = _ALL | self.words, EVERYONE * self.words

        def ways(supports: list[int]) -> tuple[Step, Step] | None:
            one = goals[0].way(supports[0])
            other = one and goals[1].way(supports[1])
            return other and (one, other)

        def cast(chosen: tuple[int, ...], supports: list[int], corrupt: int) -> Attack | None:
            if not ways([each | all_words for each in supports]):
                return None
            if not (found := ways(supports) or ways(self._with_words(list(supports), logs))):
                return None
            if (place := len(chosen)) == len(others):
                roles = tuple((others[at][0], choices[at][role]) for at, role in enumerate(chosen))
                return Attack(last, self._harm, self.fork, pair, roles, found)
            voter, kind = others[place]
            # Voters that are alike take their roles in order.
            begin = chosen[-1] if place and others[place - 1][1] is kind else 0
            for number, role in enumerate(choices[place][begin:], begin):
                now, less = corrupt | voter.bit, supports
                if role is not _CORRUPT:
                    now, less = (
                        corrupt,
                        [supports[at] & ~(voter.bit * (corrupt_helps & ~role[1 + at])) for at in (0, 1)],
                    )
                is_quorum = any((now & link.members).bit_count() >= link.threshold for link in last.chain)
                if not is_quorum and (attack := cast((*chosen, number), less, now)):
                    return attack
            return None

        unknown = mask(each for each, _ in others) * corrupt_helps
        second = pair[1].bit * (_BRANCH | _LATER * moved) | pair[0].bit * _LATER * old_disk
        return cast((), [unknown | pair[0].bit * _BRANCH, unknown | second], 0)


def attacks(rules: Rules, last: Link, harm: Harm, *, old_disk: bool = False) -> Iterator[Attack]:
    """At most one attack for each fork and pair. With ``old_disk``, the first of the pair has cosigned the new log, and
    then returned to a disk from before it."""
    kinds = [kind for kind in last.kinds if not kind[0].is_witness and kind[0] not in last.lost]
    pairs = [(one[0], other[one is other]) for one, other in product(kinds, kinds) if one is not other or one[1:]]
    places = {(each, link.log) for link in last.chain for each in link.custodians}
    older = (False,) if last.chain[0].by_ledger else (False, True)
    for fork in starmap(Fork, product(range(last.log + 1), range(0, ledger_entry_of(last) + 2, 2), older)):
        scene = _Scene(rules, last, fork, harm)
        for later, pair in product(range(fork.log + old_disk, last.log + 1), pairs):
            is_mirror = later == fork.log and pair[0].bit > pair[1].bit
            if is_mirror or not {(pair[0], fork.log), (pair[1], later)} <= places:
                continue
            if found := scene.attack(pair, later, old_disk=old_disk):
                yield found
