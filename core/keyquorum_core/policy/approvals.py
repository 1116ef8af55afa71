"""Gives policies the approvals of the people whom they name (docs/spec/approval.md)."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from dataclasses import replace
from typing import Final, TypeAlias

from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.policy.engine import PolicyEngine
from keyquorum_core.policy.explain import explain
from keyquorum_core.policy.facts import ApprovalFacts, PolicyRequest
from keyquorum_core.policy.policies import Policy

FindApprovals: TypeAlias = Callable[[Collection[str]], tuple[frozenset[str], Iterable[ApprovalFacts]]]
"""Gets the people whom the policies name. Returns those who are not the asker under another name, and their approvals,
in one group for each reason."""
_PLACE: Final = ("context", "approvals")


def with_approvals(request: PolicyRequest, approvals: ApprovalFacts) -> PolicyRequest:
    return replace(request, context={**request.context, "approvals": approvals.attrs()})


def lacking(role: str, engine: PolicyEngine, request: PolicyRequest, people: Collection[str]) -> RefusedError | None:
    """The error (``APPROVAL``) for a denied request that only lacks approvals. ``people`` could give them.

    None if the policies deny the request for another cause, too: no one should be asked in vain."""
    found = explain(engine.policies, request)
    forbids = [each.policy for each in found.matched("forbid")]
    if found.failed or not all(map(_reads_approvals, forbids)):
        return None
    permits = [each for each in found.policies if each.policy.effect == "permit"]
    near = [each.policy for each in permits if all(_reads_approvals(each.policy, i) for i in each.unmet)]
    if not near:
        return None
    given, names = request.value((*_PLACE, "by")), sorted(people)
    where = f"--key {request.resource.attrs['key']} --classification {request.resource.attrs['classification']}"
    return RefusedError(
        Reason.APPROVAL,
        f"{role} needs approvals, by policy {(forbids or near)[0].id}",
        expected=_enough(engine, request, names),
        actual=f"approvals of {', '.join(given) if isinstance(given, tuple) and given else 'no one'}",
        next_step="Set KEYQUORUM_REASON and repeat the command: it then asks, and waits. Or ask for a period: "
        f"`keyquorum approval ask {where} --to {','.join(names) or 'NAME'} --expires 1h --reason TEXT`.",
        details={"approvers": ",".join(names)},
    )


def _reads_approvals(policy: Policy, condition: int | None = None) -> bool:
    paths = policy.paths if condition is None else policy.paths_at(condition)
    return any(path[:2] == _PLACE for path in paths)


def _enough(engine: PolicyEngine, request: PolicyRequest, names: list[str]) -> str:
    words = f"approvals by people among {', '.join(names) or 'no one but the asker'}"
    for count in range(1, len(names)):
        if engine.decide(with_approvals(request, ApprovalFacts(tuple(names[:count]), "any"))).permitted:
            return f"{words}; for example {' and '.join(names[:count])}"
    return words
