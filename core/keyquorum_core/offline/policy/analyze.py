"""Finds policies that never match, and classifications that no quorum ever releases.

It generates a small set of requests that represents all possible ones (:mod:`~keyquorum_core.offline.policy.models`),
and asks Cedar to decide each. If one of them succeeds, the case is possible. If none does, the case is impossible,
provided that the set was complete. Otherwise the finding says that it is only likely.

The analysis does not know which values occur together in practice, such as a region with its provider. It also ignores
the limits of manifests, for example that every job has a CPU, and treats the export and sanctions lists as empty.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import product
from math import prod
from typing import Final

import cedarpy
from cedarpy import pst

from keyquorum_core.offline.policy.models import Domain, domains, request_with
from keyquorum_core.policy.engine import ask
from keyquorum_core.policy.facts import Path, QuorumFacts
from keyquorum_core.policy.lists import LIST_KINDS, NO_LISTING
from keyquorum_core.policy.policies import Policy, PolicySet, handle
from keyquorum_core.policy.syntax import Condition, paths_of, principals_of
from keyquorum_core.quorum import Custodian, Quorum

MAX_MODELS: Final = 50_000
"""The most requests that are tried for one question."""
_CLASSIFICATION: Final[Path] = ("resource", "classification")
_ANY: Final = pst.ScopeAny()


@dataclass(frozen=True, slots=True)
class PolicyFinding:
    """One result of the analysis."""

    kind: str
    """``never-matches``, ``never-released`` or ``undecided``."""
    about: str
    """The id of a policy, or a classification."""
    message: str
    proven: bool
    """Whether the finding is certain. Otherwise it is only likely."""

    def as_dict(self) -> dict[str, object]:
        return {"kind": self.kind, "about": self.about, "message": self.message, "proven": self.proven}


# -- policies that never match -----------------------------------------------------------------------------------------


def dead_policies(policies: PolicySet) -> list[PolicyFinding]:
    """Find the policies that match no request."""
    return [found for policy in policies.policies if (found := _dead(policy)) is not None]


def _dead(policy: Policy) -> PolicyFinding | None:
    proven, undecided, why = True, False, ""
    for action in policy.actions:
        for principal_type in principals_of(policy.tree, action):
            found, exact, culprit = _satisfiable(policy.conditions, action, principal_type)
            if found:
                return None
            proven, undecided, why = proven and exact, undecided or found is None, why or culprit
    if not policy.actions:
        return PolicyFinding("never-matches", policy.id, "its scope does not match any action in the schema", True)
    if undecided:
        return PolicyFinding(
            "undecided", policy.id, f"checking its conditions needs more than {MAX_MODELS} requests", False
        )
    return PolicyFinding("never-matches", policy.id, f"these conditions are never true together: {why}", proven)


def _satisfiable(conditions: tuple[Condition, ...], action: str, principal_type: str) -> tuple[bool | None, bool, str]:
    """Whether all conditions can be true together, whether this is proven, and the conditions that cannot.

    The first value is None if there are too many requests to try.
    """
    places = domains([each.expr for each in conditions], action, principal_type)
    for group in _groups(conditions):
        used = sorted({path for each in group for path in paths_of(each.expr)} & places.keys())
        if not 0 < prod(len(places[path].values) for path in used) <= MAX_MODELS:
            return None, False, ""
        tree = pst.Template(
            "all", "permit", _ANY, _ANY, _ANY, tuple(each.clause() for each in group), pst.FrozenMap[str, str]()
        )
        together = cedarpy.PolicySet.from_pst(pst.PolicySet(pst.FrozenMap(), pst.FrozenMap({"all": tree}), ()))
        if not any(
            ask(together, request_with(action, principal_type, values), None)[0] for values in _models(used, places)
        ):
            return False, all(places[path].exact for path in used), " && ".join(str(each) for each in group)
    return True, True, ""


def _groups(conditions: tuple[Condition, ...]) -> Iterator[list[Condition]]:
    """Group the conditions that read the same values. Conditions in different groups do not affect each other."""
    left = [(each, set(paths_of(each.expr))) for each in conditions]
    while left:
        first, places = left.pop(0)
        group = [first]
        grown = True
        while grown:
            joined = [each for each in left if each[1] & places]
            grown = bool(joined)
            for each in joined:
                group.append(each[0])
                places |= each[1]
                left.remove(each)
        yield sorted(group, key=conditions.index)


def _models(used: list[Path], places: Mapping[Path, Domain]) -> Iterator[dict[Path, object]]:
    for values in product(*(places[path].values for path in used)):
        yield dict(zip(used, values, strict=True))


# -- classifications that no quorum releases ---------------------------------------------------------------------------


def classifications_of(policies: Iterable[PolicySet]) -> tuple[str, ...]:
    """All classifications that the policies name."""
    return tuple(
        sorted(
            {
                name
                for each in policies
                for policy in each.policies
                for name in policy.equalities.get(_CLASSIFICATION, frozenset())
            }
        )
    )


def unreleasable(
    custodians: Mapping[str, PolicySet],
    quorum: Quorum,
    classifications: Iterable[str],
    *,
    progress: Callable[[str], None] = lambda _: None,
) -> list[PolicyFinding]:
    """Find the classifications that no quorum of custodians releases to the same worker, or to the owner.

    ``custodians`` has the policies of each custodian by its id. A custodian without policies releases nothing.
    """
    out = []
    for classification in classifications:
        progress(classification)
        for principal_type in ("Owner", "Worker"):
            found = _unreleasable(custodians, quorum, classification, principal_type)
            if found is not None:
                out.append(found)
                break
    return out


def _unreleasable(
    custodians: Mapping[str, PolicySet], quorum: Quorum, classification: str, principal_type: str
) -> PolicyFinding | None:
    fixed = _fixed(QuorumFacts.of(quorum), classification)
    concerned = {
        name: [
            policy
            for policy in policies.policies
            if policy.concerns("release", principal_type)
            and classification in policy.equalities.get(_CLASSIFICATION, {classification})
        ]
        for name, policies in custodians.items()
    }
    willing = {name for name, found in concerned.items() if any(policy.effect == "permit" for policy in found)}
    whom = "a worker" if principal_type == "Worker" else "its owner"
    if not quorum.is_qualified(willing):
        return PolicyFinding(
            "never-released",
            classification,
            f"a quorum needs {quorum.words()}, but only {', '.join(sorted(willing)) or 'no custodian'} would ever"
            f" release it to {whom}",
            True,
        )
    exprs = [condition.expr for name in willing for policy in concerned[name] for condition in policy.conditions]
    places = {path: each for path, each in domains(exprs, "release", principal_type).items() if path not in fixed}
    used = sorted(places)
    if not 0 < prod(len(places[path].values) for path in used) <= MAX_MODELS:
        return PolicyFinding("undecided", classification, f"checking it needs more than {MAX_MODELS} requests", False)
    voters = _voters({name: tuple(concerned[name]) for name in sorted(willing)}, quorum, fixed, principal_type)
    best: frozenset[str] = frozenset()
    ever: set[str] = set()
    for values in _promising(voters, used, places):
        agreed = frozenset(name for voter in voters if voter.objections(values) == 0 for name in voter.names)
        ever |= agreed
        best = max(best, agreed, key=len)
        if quorum.is_qualified(agreed):
            return None
    exact = all(each.exact for each in places.values())
    alone = f"; {', '.join(sorted(ever))} would release some jobs, but too few of them the same one" if ever else ""
    return PolicyFinding(
        "never-released",
        classification,
        f"a quorum needs {quorum.words()}, but at most {', '.join(sorted(best)) or 'no custodian'} would release the"
        f" same job to {whom}{alone}",
        exact,
    )


@dataclass(frozen=True, slots=True)
class _Voter:
    """Custodians that always decide the same: they have the same policies, and these do not depend on the custodian."""

    names: tuple[str, ...]
    principal_type: str
    handle: cedarpy.PolicySet
    fixed: Mapping[Path, object]

    def objections(self, values: Mapping[Path, object]) -> int:
        """0 if they would release. Otherwise the number of policies that forbid it or failed, and at least 1."""
        request = request_with("release", self.principal_type, {**values, **self.fixed})
        permitted, policies, failed = ask(self.handle, request, None)
        return 0 if permitted else max(len(policies) + len(failed), 1)


def _voters(
    policies: Mapping[str, tuple[Policy, ...]], quorum: Quorum, fixed: Mapping[Path, object], principal_type: str
) -> list[_Voter]:
    alike: dict[object, list[str]] = {}
    for name, found in policies.items():
        asks_who = any(path[:2] == ("context", "seat") for policy in found for path in policy.paths)
        alike.setdefault((name,) if asks_who else tuple(policy.tree for policy in found), []).append(name)
    seats = {each.id: _seat(each) for each in quorum.committee}
    return [
        _Voter(tuple(names), principal_type, handle(policies[names[0]]), {**fixed, **seats[names[0]]})
        for names in alike.values()
    ]


def _promising(
    voters: list[_Voter], used: list[Path], places: Mapping[Path, Domain]
) -> Iterator[Mapping[Path, object]]:
    """All models, but the promising ones first.

    To find these, the search starts with any values and changes one at a time, as long as fewer policies object. It
    does so for all voters together and for each of them.
    """
    for group in [voters, *([voter] for voter in voters)]:
        values = {path: places[path].values[0] for path in used}
        score = sum(voter.objections(values) for voter in group)
        improved = True
        while score and improved:
            improved = False
            for path in used:
                for value in places[path].values:
                    other = {**values, path: value}
                    found = sum(voter.objections(other) for voter in group)
                    if found < score:
                        values, score, improved = other, found, True
        yield values
    yield from _models(used, places)


def _fixed(facts: QuorumFacts, classification: str) -> dict[Path, object]:
    return {
        _CLASSIFICATION: classification,
        ("context", "quorum", "custodians"): facts.custodians,
        ("context", "quorum", "jurisdictions"): facts.jurisdictions,
        ("context", "logged"): True,
        **{("context", name, member): value for name in LIST_KINDS for member, value in NO_LISTING.items()},
        **{("context", "seat", member): "" for member in ("kind", "id", "jurisdiction")},
    }


def _seat(custodian: Custodian) -> dict[Path, object]:
    return {
        ("context", "seat", "kind"): "custodian",
        ("context", "seat", "id"): custodian.id,
        ("context", "seat", "jurisdiction"): custodian.jurisdiction,
    }
