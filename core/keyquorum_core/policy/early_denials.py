"""Finds out whether policies deny a job on every worker, before there is one (docs/spec/policy.md).

This only saves an owner from waiting, and informs a status. It never permits anything: the gate decides each release.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

from keyquorum_core.cache import Cache
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.policy.advice import CLASSIFICATION, next_step
from keyquorum_core.policy.equivalent_requests import Readings
from keyquorum_core.policy.explain import Explanation, PolicyFound, explain, why_denied
from keyquorum_core.policy.facts import DataFacts, JobFacts, Path, PolicyRequest, WorkerFacts
from keyquorum_core.policy.lists import LIST_KINDS
from keyquorum_core.policy.policies import PolicySet
from keyquorum_core.policy.requests import Situation
from keyquorum_core.policy.syntax import paths_of

_ANY_WORKER: Final = WorkerFacts("", "", "", ())
_KEPT: Final = 4096
_NOW: Final = ("context", "now")
OF_THE_DATA: Final = frozenset(
    {"classification", "export_control", "prepared", "unprepared", "pipelines", "columns", "epsilon_micro"}
)
"""The attributes of a job that its data set decides (:meth:`DataFacts.applied_to`)."""


@dataclass(frozen=True, slots=True)
class KnownFacts:
    """The facts of a request that are known in advance. A condition on any other counts in the job's favour.

    ``job`` and ``worker`` have names of attributes. None stands for all of a job's.
    """

    job: frozenset[str] | None = None
    worker: frozenset[str] = frozenset()
    time: bool = False

    def has(self, path: Path, request: PolicyRequest) -> bool:
        """Whether the request's value at ``path`` is the one that the gate will see."""
        place, name = path[0], "".join(path[1:2])
        if place == "principal":
            return name in self.worker if request.principal.type == "Worker" else self._of_job("owner")
        if place == "resource":
            return request.resource.type != "Job" or self._of_job(name)
        if place != "context":
            return True
        if name in LIST_KINDS:
            return self._is_listed("".join(path[2:3]))
        if name in ("job_owner", "job_purposes"):
            return self._of_job(name.removeprefix("job_"))
        return self.time if name == "now" else name not in ("", "approvals")

    def _of_job(self, name: str) -> bool:
        return self.job is None or name in self.job

    def _is_listed(self, member: str) -> bool:
        """Whether it is known if a list names the owner, the job's regions, or the worker's region or provider."""
        if member == "version":
            return True
        named = self._of_job(member) if member in ("owner", "regions") else member in self.worker
        return named and self._of_job("export_control")


_THE_JOB: Final = KnownFacts()


class Foresight:
    """Asks one set of policies, and keeps the answers for requests that they cannot distinguish.

    So ``expected`` and ``actual`` of an error may be those of an earlier, similar request. Use it from one thread only.
    """

    def __init__(self, policies: PolicySet) -> None:
        self._policies = policies
        self._readings = Readings(condition for policy in policies.policies for condition in policy.conditions)
        self._kept: Cache[tuple[object, ...], RefusedError | None] = Cache(_KEPT)
        self.reads_clock = _NOW in self._readings.paths
        self.changes_with_time = self.reads_clock or ("principal", "inspection_age_days") in self._readings.paths

    def require_for_worker(
        self, situation: Situation, job: JobFacts, data: Sequence[DataFacts], worker: WorkerFacts, known: KnownFacts
    ) -> None:
        """Raises :class:`RefusedError` (``POLICY``) if this worker could never get the job's key and its data sets."""
        for request in _requests(situation, job, data, worker):
            self.require(situation, request, known)

    def require(self, situation: Situation, request: PolicyRequest, known: KnownFacts) -> None:
        """Raises :class:`RefusedError` (``POLICY``) if the request is denied, whatever the unknown facts are."""
        key = known, self._readings.kind(request)
        if key not in self._kept:
            self._kept[key] = _refusal(self._policies, situation, request, known)
        if (refusal := self._kept.use(key)) is not None:
            raise refusal.with_traceback(None)


def require_possible(policies: PolicySet, situation: Situation, job: JobFacts, data: Sequence[DataFacts]) -> None:
    """Raises :class:`RefusedError` (``POLICY``) if no worker could ever get the job's key and these data sets.

    It asks the questions of the gate. A condition on the worker, the time or approvals counts in the job's favour.
    """
    for request in _requests(situation, job, data, _ANY_WORKER):
        if (refusal := _refusal(policies, situation, request, _THE_JOB)) is not None:
            raise refusal


def _requests(
    situation: Situation, job: JobFacts, data: Sequence[DataFacts], worker: WorkerFacts
) -> Iterator[PolicyRequest]:
    yield from (situation.open(each, job, worker) for each in data)
    for asked in (job, *(each.applied_to(job) for each in data)):
        yield from (situation.egress(asked, destination) for destination in asked.egress)
        yield situation.release(asked, worker, logged=True)


def _refusal(
    policies: PolicySet, situation: Situation, request: PolicyRequest, known: KnownFacts
) -> RefusedError | None:
    classification = request.value(CLASSIFICATION)
    own = [p for p in policies.policies if classification in p.equalities.get(CLASSIFICATION, {classification})]
    explained = explain(PolicySet(tuple(own)), request)
    best = Explanation(False, tuple(_at_best(p, lambda path: known.has(path, request)) for p in explained.policies), ())
    forbids = [each.policy.id for each in best.matched("forbid")]
    if best.matched("permit") and not forbids:
        return None
    message, field, expected, actual = why_denied(str(situation.role), best, request, ())
    return RefusedError(
        Reason.POLICY,
        message,
        expected=expected[:300],
        actual=actual[:300],
        next_step=next_step(policies, request, forbids),
        details={"field": field},
    )


def _at_best(found: PolicyFound, is_known: Callable[[Path], bool]) -> PolicyFound:
    """The policy's results if every unknown condition helps: it holds in a permit, and fails in a forbid."""
    conditions = []
    for condition, result in zip(found.policy.conditions, found.conditions, strict=True):
        unknown = result.holds is None or not all(map(is_known, paths_of(condition.expr)))
        conditions.append(replace(result, holds=found.policy.effect == "permit") if unknown else result)
    return replace(found, conditions=tuple(conditions))
