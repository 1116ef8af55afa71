"""Quorums: which sets of custodians may use a key, and which seeds each custodian holds (docs/spec/derivation.md).

A set of custodians *qualifies* if it meets the quorum rule. An unqualified set is *maximal* if it qualifies as soon as
any other custodian joins it. Each epoch of a key has one seed for each maximal unqualified set, and every custodian
outside that set holds the seed. A qualified set therefore holds all seeds together, and an unqualified set lacks at
least one. This is replicated (CNF) secret sharing: Ito, Saito and Nishizeki 1987; Cramer, Damgård and Ishai, TCC 2005.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from keyquorum_core.encoding.names import CUSTODIAN_ID
from keyquorum_core.encoding.strict_json import Fields, kind_of
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.rule import RuleNode, parse_rule
from keyquorum_core.rule_search import MAX_SEEDS_EACH, RuleSeeds, classes_of, count_seeds, fewest, minimal

__all__ = ["MAX_CUSTODIANS", "MAX_SEEDS_EACH", "Custodian", "Quorum", "Resilience", "explain", "load_quorum_document"]

_KEPT_SETS = 512
MAX_CUSTODIANS = 64
"""The most custodians that a committee can have. The fewest are 2."""

_JURISDICTION = re.compile(r"[A-Z]{2}")


@dataclass(frozen=True, slots=True, order=True)
class Custodian:
    """A member of a committee: its id and its jurisdiction.

    An id has up to 32 characters: a–z, 0–9 and hyphens, but no hyphen at either end. A jurisdiction is two capital
    letters (ISO 3166-1 alpha-2). Raises :class:`MalformedError` for anything else.
    """

    id: str
    jurisdiction: str

    def __post_init__(self) -> None:
        _check_text(self.id, CUSTODIAN_ID, "custodian id", "up to 32 of a-z, 0-9 and inner hyphens")
        _check_text(self.jurisdiction, _JURISDICTION, "jurisdiction", "two capital letters (ISO 3166-1 alpha-2)")


def _check_text(value: object, pattern: re.Pattern[str], what: str, expected: str) -> None:
    if isinstance(value, str) and pattern.fullmatch(value):
        return
    raise MalformedError(
        Reason.QUORUM_RULE,
        f"bad {what}",
        expected=expected,
        actual=repr(value[:40]) if isinstance(value, str) else kind_of(value),
        next_step="Write 'NO' in quotes: YAML reads NO without quotes as false." if value is False else "",
    )


@dataclass(frozen=True, slots=True)
class Resilience:
    """How many failures and how much collusion a quorum rule withstands. Every number is exact."""

    custodians: int
    """The size of the committee."""
    jurisdictions: int
    """The number of different jurisdictions in the committee."""
    fewest_custodians_to_collude: int
    """The size of the smallest set of custodians that qualifies."""
    custodians_example: tuple[str, ...]
    """One such set."""
    fewest_jurisdictions_to_collude: int
    """The smallest number of jurisdictions whose custodians qualify together."""
    jurisdictions_example: tuple[str, ...]
    """One such set of jurisdictions."""
    most_that_may_fail: int
    """If this many custodians fail, the others still qualify, whichever custodians fail."""
    veto_holders: tuple[str, ...]
    """Custodians that belong to every qualified set."""
    veto_jurisdictions: tuple[str, ...]
    """Jurisdictions that have a custodian in every qualified set."""
    seed_count: int
    """The number of seeds in each epoch."""
    seeds_per_custodian: Mapping[str, int]
    """How many seeds each custodian holds, by its id."""

    def as_dict(self) -> dict[str, object]:
        """The report as JSON values, for ``keyquorum quorum explain --json``."""
        return {
            "custodians": self.custodians,
            "jurisdictions": self.jurisdictions,
            "fewest_custodians_to_collude": self.fewest_custodians_to_collude,
            "custodians_example": list(self.custodians_example),
            "fewest_jurisdictions_to_collude": self.fewest_jurisdictions_to_collude,
            "jurisdictions_example": list(self.jurisdictions_example),
            "most_that_may_fail": self.most_that_may_fail,
            "veto_holders": list(self.veto_holders),
            "veto_jurisdictions": list(self.veto_jurisdictions),
            "seed_count": self.seed_count,
            "seeds_per_custodian": dict(self.seeds_per_custodian),
        }


class Quorum:
    """A quorum rule for a committee of custodians. Immutable.

    ``rule`` consists of plain JSON values, such as ``{"at_least": 3}``. :mod:`keyquorum_core.rule` describes its
    members. Two quorums are equal if their rules and committees are.

    Raises :class:`MalformedError` if the rule or the committee is invalid. Raises :class:`RefusedError` if the rule
    asks for more custodians than there are, if one custodian qualifies alone, if not even the whole committee
    qualifies, if a custodian would hold more than ``MAX_SEEDS_EACH`` seeds, or if the rule is too complex to evaluate.
    The reason is always ``QUORUM_RULE``.
    """

    __slots__ = ("_bit", "_judged", "_node", "_plain", "_resilience", "_seeds", "committee", "ids")

    committee: tuple[Custodian, ...]
    """The custodians, sorted by id."""
    ids: tuple[str, ...]
    """The ids of the custodians, sorted."""

    def __init__(self, rule: Mapping[str, object], committee: Iterable[Custodian]) -> None:
        self.committee = tuple(sorted(committee))
        self.ids = tuple(custodian.id for custodian in self.committee)
        if len(self.ids) > MAX_CUSTODIANS or len(self.ids) < 2:
            raise MalformedError(
                Reason.QUORUM_RULE,
                "bad committee size",
                expected=f"2…{MAX_CUSTODIANS} custodians",
                actual=len(self.ids),
            )
        if len(set(self.ids)) != len(self.ids):
            twice = sorted({name for name in self.ids if self.ids.count(name) > 1})
            raise MalformedError(Reason.QUORUM_RULE, "custodian listed twice", actual=", ".join(twice))
        self._bit = {name: 1 << i for i, name in enumerate(self.ids)}
        jurisdictions = tuple(custodian.jurisdiction for custodian in self.committee)
        self._node, plain = parse_rule(rule, self.ids, jurisdictions)
        self._plain = json.dumps(plain, sort_keys=True)
        self._refuse_trivial()
        self._seeds = count_seeds(self._node, self.ids, jurisdictions)
        self._resilience: Resilience | None = None
        self._judged: dict[int, bool] = {}

    def _refuse_trivial(self) -> None:
        if not self._node.holds((1 << len(self.ids)) - 1):
            raise RefusedError(
                Reason.QUORUM_RULE,
                "no set of custodians qualifies, not even the whole committee",
                expected=self._node.words(),
                actual="; ".join(self._node.missing((1 << len(self.ids)) - 1)),
            )
        alone = [name for name, bit in self._bit.items() if self._node.holds(bit)]
        if alone:
            raise RefusedError(
                Reason.QUORUM_RULE,
                "one custodian alone qualifies",
                expected="at least two custodians in every quorum",
                actual=", ".join(alone),
                next_step="Change the rule so that every alternative needs at least two custodians.",
            )

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Quorum) and (self._plain, self.committee) == (other._plain, other.committee)

    def __hash__(self) -> int:
        return hash((self._plain, self.committee))

    def __repr__(self) -> str:
        return f"Quorum({self._node.words()})"

    @property
    def rule(self) -> dict[str, object]:
        """A new copy of the rule, as plain JSON values."""
        parsed: dict[str, object] = json.loads(self._plain)
        return parsed

    def mask(self, ids: Iterable[str]) -> int:
        """The set as a bit mask: bit ``i`` represents ``self.ids[i]``. Ids outside the committee are ignored."""
        out = 0
        for name in ids:
            out |= self._bit.get(name, 0)
        return out

    def is_qualified(self, ids: Iterable[str]) -> bool:
        """Whether the set meets the rule. Ids outside the committee are ignored."""
        return self.is_qualified_mask(self.mask(ids))

    def reached(self, values: Mapping[str, int]) -> int:
        """The highest number that the values of a quorum reach, so that no liar can raise it. Or 0."""
        order = sorted(values, key=lambda name: -values[name])
        return next((values[name] for count, name in enumerate(order, 1) if self.is_qualified(order[:count])), 0)

    def fewest_among(self, ids: Sequence[str]) -> tuple[str, ...]:
        """A smallest quorum among these custodians; empty if they are none. Raises as :meth:`resilience`."""
        if not self.is_qualified(ids):
            return ()
        classes = classes_of(self._node, [custodian.jurisdiction for custodian in self.committee])
        return fewest(self._node, [[(self.ids[i], 1 << i) for i in group if self.ids[i] in ids] for group in classes])

    def needing_more_than(self, count: int) -> tuple[str, ...]:
        """A quorum of more than ``count`` custodians that needs each of them. Empty if a limited search finds no such
        quorum."""
        if self._seeds.largest_set < count:
            return ()
        classes = classes_of(self._node, [custodian.jurisdiction for custodian in self.committee])
        found = next((each for each in minimal(self._node, classes) if each.bit_count() > count), 0)
        return tuple(name for name in self.ids if self._bit[name] & found)

    def is_qualified_mask(self, mask: int) -> bool:
        """Like :meth:`is_qualified`, for a set given as a :meth:`mask`."""
        holds = self._judged.get(mask)
        if holds is None:
            holds = self._node.holds(mask)
            if len(self._judged) < _KEPT_SETS:  # each release asks about the same few sets
                self._judged[mask] = holds
        return holds

    @property
    def maximal_unqualified_sets(self) -> tuple[tuple[str, ...], ...]:
        """All maximal unqualified sets, in the order of the seeds: seed ``i`` belongs to the set at position ``i``.

        Each set is a sorted tuple of ids. The sets are ordered by length, then lexicographically.
        """
        return self._seeds.sets

    @property
    def unqualified_masks(self) -> tuple[int, ...]:
        """The :attr:`maximal_unqualified_sets` as bit masks, in the same order."""
        return self._seeds.masks

    @property
    def seed_count(self) -> int:
        """The number of seeds in each epoch."""
        return self._seeds.count

    def holders(self, index: int) -> tuple[str, ...]:
        """The custodians that hold seed ``index``. Raises :class:`MalformedError` if there is no such seed."""
        if not 0 <= index < self.seed_count:
            raise MalformedError(Reason.QUORUM_RULE, "no such seed", expected=f"0…{self.seed_count - 1}", actual=index)
        return tuple(name for name, bit in self._bit.items() if not self._seeds.masks[index] & bit)

    def holder_counts(self, mask: int) -> list[int]:
        """For each seed in order: how many custodians of the set hold it. The set is given as a :meth:`mask`."""
        return [(mask & ~unqualified).bit_count() for unqualified in self._seeds.masks]

    def indices_of(self, custodian_id: str) -> tuple[int, ...]:
        """The indices of the seeds that a custodian holds, ascending. Empty if the rule never counts the custodian.

        Raises :class:`MalformedError` (``UNKNOWN_CUSTODIAN``) for an id outside the committee.
        """
        self.require_member(custodian_id)
        return self._seeds.held[custodian_id]

    def require_member(self, custodian_id: str) -> None:
        """Raises :class:`MalformedError` (``UNKNOWN_CUSTODIAN``) for an id outside the committee."""
        if custodian_id not in self._bit:
            raise MalformedError(
                Reason.UNKNOWN_CUSTODIAN,
                "not a custodian of this committee",
                expected=", ".join(self.ids),
                actual=custodian_id[:40],
            )

    def resilience(self) -> Resilience:
        """The resilience report. The first call computes it, which can take a second.

        Raises :class:`RefusedError` if the rule is too complex.
        """
        if self._resilience is None:
            self._resilience = _resilience(self, self._node, self._seeds)
        return self._resilience

    def words(self) -> str:
        """The rule in words."""
        return self._node.words()

    def explain_missing(self, ids: Iterable[str]) -> str:
        """The parts of the rule that the set does not meet, in words. Empty if the set qualifies."""
        return "; ".join(self._node.missing(self.mask(ids)))


def _resilience(quorum: Quorum, node: RuleNode, seeds: RuleSeeds) -> Resilience:
    located = [custodian.jurisdiction for custodian in quorum.committee]
    masks = {
        jurisdiction: sum(1 << i for i, where in enumerate(located) if where == jurisdiction)
        for jurisdiction in sorted(set(located))
    }
    # Jurisdictions are interchangeable if every leaf counts the same number of their custodians.
    leaves = sorted({leaf.mask for leaf in node.leaves()})
    alike: dict[tuple[int, ...], list[tuple[str, int]]] = {}
    for jurisdiction, mask in masks.items():
        alike.setdefault(tuple((mask & leaf).bit_count() for leaf in leaves), []).append((jurisdiction, mask))
    singles = [[(quorum.ids[i], 1 << i) for i in group] for group in classes_of(node, located)]
    few, allied = fewest(node, singles), fewest(node, list(alike.values()))
    everyone = quorum.mask(quorum.ids)
    return Resilience(
        custodians=len(quorum.ids),
        jurisdictions=len(masks),
        fewest_custodians_to_collude=len(few),
        custodians_example=few,
        fewest_jurisdictions_to_collude=len(allied),
        jurisdictions_example=allied,
        most_that_may_fail=len(quorum.ids) - seeds.largest_set - 1,
        veto_holders=tuple(name for i, name in enumerate(quorum.ids) if not node.holds(everyone & ~(1 << i))),
        veto_jurisdictions=tuple(name for name, mask in masks.items() if not node.holds(everyone & ~mask)),
        seed_count=quorum.seed_count,
        seeds_per_custodian={name: seeds.count_of[name] for name in quorum.ids},
    )


def explain(quorum: Quorum) -> str:
    """The resilience report as text, as ``keyquorum quorum explain FILE`` prints it.

    Raises :class:`RefusedError` if the rule is too complex.
    """
    report = quorum.resilience()
    seeds = sorted(set(report.seeds_per_custodian.values()))
    each = str(seeds[0]) if len(seeds) == 1 else f"{seeds[0]} to {seeds[-1]}"
    idle = [name for name, count in report.seeds_per_custodian.items() if count == 0]
    lines = [
        f"rule: {quorum.words()}",
        f"committee: {report.custodians} custodians in {report.jurisdictions} jurisdictions",
        f"fewest custodians that could collude: {report.fewest_custodians_to_collude}"
        f" (such as {', '.join(report.custodians_example)})",
        f"fewest jurisdictions that could collude: {report.fewest_jurisdictions_to_collude}"
        f" (such as {', '.join(report.jurisdictions_example)})",
        f"custodians that may fail, whichever they are: {report.most_that_may_fail}",
        f"veto holders: {', '.join(report.veto_holders) or 'none'}",
        f"veto jurisdictions: {', '.join(report.veto_jurisdictions) or 'none'}",
        f"seeds: {report.seed_count}; each custodian holds {each}",
    ]
    if idle:
        lines.append(f"custodians that the rule never counts: {', '.join(idle)}")
    return "\n".join(lines)


def load_quorum_document(value: object) -> Quorum:
    """Make a quorum from the parsed YAML or JSON of a quorum file.

    Its form is ``{"custodians": [{"id": …, "jurisdiction": …}, …], "quorum": rule}``. Raises :class:`MalformedError` or
    :class:`RefusedError`, as :class:`Quorum` does.
    """
    document = _fields(value, "quorum document")
    listed = document.list("custodians", min_items=1, max_items=MAX_CUSTODIANS)
    rule = document.raw("quorum")
    document.done()
    committee: list[Custodian] = []
    for i, item in enumerate(listed):
        entry = _fields(item, f"custodians[{i}]")
        name, jurisdiction = entry.raw("id"), entry.raw("jurisdiction")
        entry.done()
        _check_text(name, CUSTODIAN_ID, "custodian id", "up to 32 of a-z, 0-9 and inner hyphens")
        _check_text(jurisdiction, _JURISDICTION, "jurisdiction", "two capital letters (ISO 3166-1 alpha-2)")
        committee.append(Custodian(str(name), str(jurisdiction)))
    if not isinstance(rule, dict):
        raise MalformedError(Reason.QUORUM_RULE, "quorum is not an object", actual=kind_of(rule))
    return Quorum(rule, committee)


def _fields(value: object, what: str) -> Fields:
    if isinstance(value, dict) and not all(isinstance(name, str) for name in value):
        raise MalformedError(Reason.MALFORMED, f"a field name in {what} is not a string")
    return Fields(value, what)
