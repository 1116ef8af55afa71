"""Searches a quorum rule for its seeds and its smallest quorums, with a limit on the work.

The search treats interchangeable custodians as one *class*. It can therefore count the seeds of a rule like "20 of 40"
exactly, in microseconds, without listing the sets.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from itertools import combinations, product
from math import comb, prod

from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.rule import UNREACHABLE, Jurisdictions, RuleNode

MAX_SEEDS_EACH = 10_000
"""The most seeds that a rule may give to one custodian."""
_MAX_WORK = 2_000_000  # conditions that a search may evaluate: about a second


class _Work:
    """Limits a search, so that no rule can keep the process busy for long."""

    def __init__(self, node: RuleNode) -> None:
        self._cost = sum(1 for _ in node.leaves())
        self._left = _MAX_WORK

    def spend(self) -> bool:
        """Count one evaluation of the whole rule. Returns False once the limit is exceeded."""
        self._left -= self._cost
        return self._left >= 0


def classes_of(node: RuleNode, jurisdictions: Sequence[str]) -> tuple[tuple[int, ...], ...]:
    """Group interchangeable custodians. Returns their positions in the committee.

    Two custodians are interchangeable if the same leaves of the rule name them. If the rule counts jurisdictions, they
    must also share a jurisdiction, or each be the only custodian in its own.
    """
    masks = sorted({leaf.mask for leaf in node.leaves()})
    by_jurisdiction = any(isinstance(leaf, Jurisdictions) for leaf in node.leaves())
    groups: dict[tuple[object, ...], list[int]] = {}
    for i, jurisdiction in enumerate(jurisdictions):
        tag = jurisdiction if by_jurisdiction and jurisdictions.count(jurisdiction) > 1 else ""
        groups.setdefault((tag, *(mask >> i & 1 for mask in masks)), []).append(i)
    return tuple(tuple(group) for group in groups.values())


def _maximal_counts(node: RuleNode, classes: Sequence[Sequence[int]], work: _Work) -> Iterator[tuple[int, ...]]:
    """Each kind of maximal unqualified set, as the number of its members from each class.

    The search ends early when ``work`` is used up.
    """
    firsts = [[sum(1 << i for i in group[:v]) for v in range(len(group) + 1)] for group in classes]
    later = [sum(group[-1] for group in firsts[c:]) for c in range(len(classes) + 1)]

    def descend(c: int, chosen: int, counts: tuple[int, ...], nexts: tuple[int, ...]) -> Iterator[tuple[int, ...]]:
        if c == len(classes):
            yield counts
            return
        for v in range(len(classes[c]), -1, -1):
            taken = chosen | firsts[c][v]
            if not work.spend():
                return
            if node.holds(taken):
                continue
            # The set is maximal only if each custodian that is left out would make it qualify.
            reach = taken | later[c + 1]
            left_out = nexts if v == len(classes[c]) else (*nexts, 1 << classes[c][v])
            idle = next((bit for bit in left_out if not (work.spend() and node.can_tip(taken, reach, bit))), 0)
            if idle and not node.holds(reach | idle):
                return  # impossible here, and also if fewer custodians of this class are taken
            if idle:
                continue
            yield from descend(c + 1, taken, (*counts, v), left_out)

    yield from descend(0, 0, (), ())


@dataclass(frozen=True)
class RuleSeeds:
    """The seeds of a rule. Their lists can take seconds and 80 MB, so they are made only for a rule that is used.

    Anyone can send a document with an invented rule, and it is parsed before its signatures are checked."""

    ids: tuple[str, ...]
    classes: tuple[tuple[int, ...], ...]
    kinds: tuple[bytes, ...]
    """From :func:`_maximal_counts`."""
    count: int
    count_of: Mapping[str, int]
    """How many each custodian holds."""

    @property
    def largest_set(self) -> int:
        return max(map(sum, self.kinds))

    @cached_property
    def sets(self) -> tuple[tuple[str, ...], ...]:
        found = (
            tuple(sorted(self.ids[i] for chosen in choice for i in chosen))
            for counts in self.kinds
            for choice in product(*map(combinations, self.classes, counts))
        )
        return tuple(sorted(found, key=lambda members: (len(members), members)))

    @cached_property
    def masks(self) -> tuple[int, ...]:
        bits = {name: 1 << i for i, name in enumerate(self.ids)}
        return tuple(sum(bits[name] for name in members) for members in self.sets)

    @cached_property
    def held(self) -> Mapping[str, tuple[int, ...]]:
        masks = list(enumerate(self.masks))
        return {name: tuple(index for index, mask in masks if not mask >> i & 1) for i, name in enumerate(self.ids)}


@lru_cache(maxsize=32)
def count_seeds(node: RuleNode, ids: tuple[str, ...], jurisdictions: tuple[str, ...]) -> RuleSeeds:
    """Refuses rules that give a custodian too many seeds."""
    classes = classes_of(node, jurisdictions)
    work = _Work(node)
    found: list[bytes] = []
    total, held = 0, [0] * len(classes)
    for counts in _maximal_counts(node, classes, work):
        found.append(bytes(counts))
        ways = prod(comb(len(group), v) for group, v in zip(classes, counts, strict=True))
        total += ways
        for c, (group, v) in enumerate(zip(classes, counts, strict=True)):
            held[c] += ways * (len(group) - v) // len(group)  # the sets that one given member is not in
    finished = work.spend()
    most = max(held)
    if most > MAX_SEEDS_EACH:
        raise RefusedError(
            Reason.QUORUM_RULE,
            "a custodian would hold too many seeds",
            expected=f"at most {MAX_SEEDS_EACH}",
            actual=str(most) if finished else f"more than {MAX_SEEDS_EACH}",
            next_step="Use fewer custodians, a much lower or higher threshold, or a quorum of groups.",
            details={"custodian": ids[classes[held.index(most)][0]]},
        )
    if not finished:
        raise RefusedError(
            Reason.QUORUM_RULE,
            "the rule is too complex: its maximal unqualified sets cannot be computed",
            next_step="Use fewer overlapping lists of custodians.",
        )
    count_of = {ids[i]: count for group, count in zip(classes, held, strict=True) for i in group}
    return RuleSeeds(ids, classes, tuple(found), total, count_of)


def fewest(node: RuleNode, classes: Sequence[Sequence[tuple[str, int]]]) -> tuple[str, ...]:
    """The names of the fewest items (name, mask) whose union qualifies, found by branch and bound.

    Items do not overlap, and the items of one class are interchangeable.
    """
    later = [sum(mask for group in classes[c:] for _, mask in group) for c in range(len(classes) + 1)]
    widest = max(mask.bit_count() for group in classes for _, mask in group)
    best = tuple(name for group in classes for name, _ in group)
    work = _Work(node)

    def descend(c: int, chosen: int, taken: tuple[str, ...]) -> None:
        nonlocal best
        if not work.spend():
            raise RefusedError(Reason.QUORUM_RULE, "the rule is too complex for a resilience report")
        lack = node.shortfall(chosen, later[c])
        if lack >= UNREACHABLE or len(taken) + -(-lack // widest) >= len(best):
            return
        if lack == 0:
            best = taken
            return
        for v in range(len(classes[c]) + 1):
            more = classes[c][:v]
            descend(c + 1, chosen | sum(mask for _, mask in more), (*taken, *(name for name, _ in more)))

    descend(0, 0, ())
    return tuple(sorted(best))


def minimal(node: RuleNode, classes: Sequence[Sequence[int]]) -> Iterator[int]:
    """The mask of one minimal quorum of each kind, until the limit of work is reached."""
    later = [sum(1 << i for group in classes[c:] for i in group) for c in range(len(classes) + 1)]
    work = _Work(node)

    def descend(c: int, bits: tuple[int, ...]) -> Iterator[int]:
        chosen = sum(bits)
        reach = chosen if node.holds(chosen) else chosen | later[c]
        needed = (work.spend() and node.can_tip(chosen ^ bit, reach ^ bit, bit) for bit in bits)
        if not (work.spend() and node.holds(reach) and all(needed)):
            return
        if reach == chosen:
            yield chosen
            return
        for v in range(len(classes[c]), -1, -1):
            yield from descend(c + 1, (*bits, *(1 << i for i in classes[c][:v])))

    return descend(0, ())
