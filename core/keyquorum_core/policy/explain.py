"""Explains a decision: which conditions of which policies were met, and the values that they compared.

Cedar only reports which policies matched. This module asks Cedar about each condition separately, as a policy of its
own for the same request. So the explanation is always consistent with Cedar. This takes milliseconds, so it is only
used for refusals and for people.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

import cedarpy
from cedarpy import pst

from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.policy.advice import GENERAL, next_step
from keyquorum_core.policy.engine import CedarDecision, ask
from keyquorum_core.policy.facts import MISSING, DecidingRole, Path, PolicyRequest
from keyquorum_core.policy.policies import Policy, PolicySet
from keyquorum_core.policy.syntax import Condition, paths_of
from keyquorum_core.times import duration, moment

_ANY = pst.ScopeAny()
_SHOWN = 300


@dataclass(frozen=True, slots=True)
class ConditionFound:
    """One condition of a policy, and its result.

    ``holds`` is None if the condition could not be evaluated, for example because it needs an earlier condition to be
    true. ``values`` has the name and value of each place that the condition reads.
    """

    text: str
    holds: bool | None
    values: tuple[tuple[str, str], ...]

    def as_dict(self) -> dict[str, object]:
        return {"condition": self.text, "holds": self.holds, "values": dict(self.values)}


@dataclass(frozen=True, slots=True)
class PolicyFound:
    """A policy that applies to the kind of request, and the results of its conditions. It matched if all are true."""

    policy: Policy
    conditions: tuple[ConditionFound, ...]

    @property
    def matched(self) -> bool:
        return all(condition.holds for condition in self.conditions)

    @property
    def unmet(self) -> tuple[int, ...]:
        """The positions of the conditions that are not true."""
        return tuple(i for i, condition in enumerate(self.conditions) if not condition.holds)

    def as_dict(self) -> dict[str, object]:
        return {
            "policy": self.policy.id,
            "effect": self.policy.effect,
            "file": self.policy.file,
            "matched": self.matched,
            "conditions": [condition.as_dict() for condition in self.conditions],
        }


@dataclass(frozen=True, slots=True)
class Explanation:
    """A decision with all policies that apply to the kind of request.

    Forbids come first. Within each group, the policies with the fewest unmet conditions come first.
    """

    permitted: bool
    policies: tuple[PolicyFound, ...]
    failed: tuple[str, ...]

    def matched(self, effect: str) -> tuple[PolicyFound, ...]:
        return tuple(each for each in self.policies if each.matched and each.policy.effect == effect)

    @property
    def nearest_permit(self) -> PolicyFound | None:
        """The ``permit`` with the fewest unmet conditions."""
        return next((each for each in self.policies if each.policy.effect == "permit"), None)

    def as_dict(self) -> dict[str, object]:
        return {
            "outcome": "permit" if self.permitted else "deny",
            "policies": [each.as_dict() for each in self.policies],
            "failed": list(self.failed),
        }


def explain(policies: PolicySet, request: PolicyRequest) -> Explanation:
    """Evaluate every condition of every policy that applies to this kind of request."""
    concerned = [each for each in policies.policies if each.concerns(request.action, request.principal.type)]
    trees: dict[str, pst.Template] = {}
    for i, policy in enumerate(concerned):
        for j, condition in enumerate(policy.conditions):
            name = f"{i}.{j}"
            trees[name] = pst.Template(
                name, "permit", _ANY, _ANY, _ANY, (condition.clause(),), pst.FrozenMap[str, str]()
            )
        trees[f"{i}"] = pst.Template(
            f"{i}",
            "permit",
            _ANY,
            _ANY,
            _ANY,
            tuple(each.clause() for each in policy.conditions),
            pst.FrozenMap[str, str](),
        )
    handle = cedarpy.PolicySet.from_pst(pst.PolicySet(pst.FrozenMap(), pst.FrozenMap(trees), ()))
    _, held, broken = ask(handle, request, None)
    found = []
    for i, policy in enumerate(concerned):
        outcomes = tuple(
            _condition(each, request, None if f"{i}.{j}" in broken else f"{i}.{j}" in held)
            for j, each in enumerate(policy.conditions)
        )
        found.append(PolicyFound(policy, outcomes))
    failed = tuple(policy.id for i, policy in enumerate(concerned) if f"{i}" in broken)
    forbidden = any(each.matched and each.policy.effect == "forbid" for each in found)
    permitted = any(each.matched and each.policy.effect == "permit" for each in found)
    found.sort(key=lambda each: (each.policy.effect != "forbid", len(each.unmet), each.policy.id))
    return Explanation(permitted and not forbidden and not failed, tuple(found), failed)


def _condition(condition: Condition, request: PolicyRequest, holds: bool | None) -> ConditionFound:
    places = sorted(set(paths_of(condition.expr)))
    return ConditionFound(str(condition), holds, tuple((_name(path), spell(request.value(path))) for path in places))


def _name(path: Path) -> str:
    if path[1:2] == ("#uid",):
        return path[0]
    if path[1:2] == ("#tags",):
        return f"{path[0]} tag {path[2]}" if len(path) == 3 else f"{path[0]} tags"
    return ".".join(path)


def spell(value: object) -> str:
    """Write a value on one line, for people."""
    if value is MISSING:
        return "nothing"
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, tuple | list):
        return "[" + ", ".join(map(str, value)) + "]"
    return str(value)


def refusal(role: DecidingRole, policies: PolicySet, request: PolicyRequest, decision: CedarDecision) -> RefusedError:
    """The error (``POLICY``) for a denied request. It names the policy, the condition and the actual values."""
    found = explain(policies, request)
    message, field, expected, actual = why_denied(str(role), found, request, decision.failed)
    forbids = [each.policy.id for each in found.matched("forbid")]
    return RefusedError(
        Reason.POLICY,
        message,
        expected=_with_dates(expected)[:_SHOWN],
        actual=_with_dates(actual)[:_SHOWN],
        next_step=GENERAL if decision.failed else next_step(policies, request, forbids),
        details={
            "field": field,
            "policies": ", ".join(decision.policies)[:_SHOWN] or "none: denied by default",
            "policy_sha256": decision.bundle_digest,
            "policy_version": str(decision.bundle_version),
            "decision_sha256": decision.digest.hex(),
        },
    )


def _with_dates(text: str) -> str:
    """Makes the times in a condition, or in its values, readable: dates for ``context.now``, and durations."""
    if "context.now" in text:
        text = re.sub(r"(?<![\w.])[0-9]{10}(?![\w.])", lambda found: moment(int(found[0])), text)
    return re.sub(r"_seconds [<>=!]+ ([0-9]{1,19})\b", _with_duration, text)


def _with_duration(found: re.Match[str]) -> str:
    words = duration(int(found[1]))
    return found[0] if words.removesuffix(" s") == found[1] else f"{found[0]} ({words})"


def why_denied(
    role: str, found: Explanation, request: PolicyRequest, failed: tuple[str, ...]
) -> tuple[str, str, str, str]:
    """Returns message, field, expected and actual."""
    if failed:
        return (
            f"a policy of {role} could not be evaluated, so the request is denied",
            "",
            "policies that can be evaluated",
            ", ".join(failed),
        )
    forbids = found.matched("forbid")
    if forbids:
        first = forbids[0]
        position = _telling(first.policy)
        if position is None:
            return f"{role} forbids it by policy {first.policy.id}", "", "another request", request.action
        condition, told = first.policy.conditions[position], first.conditions[position]
        wanted = told.text.removeprefix("!(").removesuffix(")") if condition.negated else f"not {told.text}"
        return f"{role} forbids it by policy {first.policy.id}", _field(told), wanted, _actual(told)
    nearest = found.nearest_permit
    if nearest is None:
        return (
            f"no policy of {role} permits the action {request.action}",
            "action",
            f"a policy that permits {request.action} to {request.principal.type}",
            "none",
        )
    told = nearest.conditions[nearest.unmet[0]]
    return (
        f"no policy of {role} permits it; the closest one is {nearest.policy.id}",
        _field(told),
        told.text,
        _actual(told),
    )


def _telling(policy: Policy) -> int | None:
    """The position of the condition that best explains a ``forbid`` that matched.

    This is its first ``unless``, or its last condition if there is none.
    """
    negated = [i for i, each in enumerate(policy.conditions) if each.negated]
    if negated:
        return negated[0]
    return len(policy.conditions) - 1 if policy.conditions else None


def _field(condition: ConditionFound) -> str:
    return condition.values[0][0] if condition.values else ""


def _actual(condition: ConditionFound) -> str:
    return ", ".join(f"{name} = {value}" for name, value in condition.values)
