"""Finds out whether policies deny a job on every worker, before there is one (docs/spec/policy.md).

This only saves an owner from waiting. It never permits anything: the gate decides each release.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.policy.advice import CLASSIFICATION, next_step
from keyquorum_core.policy.explain import Explanation, PolicyFound, explain, why_denied
from keyquorum_core.policy.facts import DataFacts, JobFacts, Path, Request, WorkerFacts
from keyquorum_core.policy.lists import LIST_KINDS
from keyquorum_core.policy.policies import PolicySet
from keyquorum_core.policy.requests import Situation
from keyquorum_core.policy.syntax import paths_of

__all__ = ["require_possible"]

_ANY_WORKER = WorkerFacts("", "", "", ())


def require_possible(policies: PolicySet, situation: Situation, job: JobFacts, data: Sequence[DataFacts]) -> None:
    """Raises :class:`RefusedError` (``POLICY``) if no worker could ever get the job's key and these data sets.

    It asks the questions of the gate. A condition on the worker, the time or approvals counts in the job's favour.
    """
    requests = [situation.open(each, job, _ANY_WORKER) for each in data]
    for asked in (job, *(each.applied_to(job) for each in data)):
        requests += [situation.egress(asked, destination) for destination in asked.egress]
        requests.append(situation.release(asked, _ANY_WORKER, logged=True))
    for request in requests:
        classification = request.value(CLASSIFICATION)
        own = [p for p in policies.policies if classification in p.equalities.get(CLASSIFICATION, {classification})]
        found = [_at_best(each, request) for each in explain(PolicySet(tuple(own)), request).policies]
        best = Explanation(False, tuple(found), ())
        forbids = [each.policy.id for each in best.matched("forbid")]
        if best.matched("permit") and not forbids:
            continue
        message, field, expected, actual = why_denied(str(situation.seat), best, request, ())
        raise RefusedError(
            Reason.POLICY,
            message,
            expected=expected[:300],
            actual=actual[:300],
            next_step=next_step(policies, request, forbids),
            details={"field": field},
        )


def _at_best(found: PolicyFound, request: Request) -> PolicyFound:
    """The policy's results if every unknown condition helps: it holds in a permit, and fails in a forbid."""
    conditions = []
    for condition, result in zip(found.policy.conditions, found.conditions, strict=True):
        unknown = result.holds is None or any(_is_unknown(path, request) for path in paths_of(condition.expr))
        conditions.append(replace(result, holds=found.policy.effect == "permit") if unknown else result)
    return replace(found, conditions=tuple(conditions))


def _is_unknown(path: Path, request: Request) -> bool:
    if path[0] == "principal":
        return request.principal.type == "Worker"
    if path[0] != "context":
        return False
    if len(path) == 1 or path[1] in ("now", "approvals"):
        return True
    # Whether a list names the worker's region or provider.
    return path[1] in LIST_KINDS and path[2:] not in (("owner",), ("regions",), ("version",))
