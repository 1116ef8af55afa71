"""Applies this custodian's own Cedar policies (docs/spec/policy.md). :class:`PolicyDecisionPoint` evaluates them.

Invariants:

- The policy of every view must permit an action, with the lists and the approvals of that view.
- Without a valid policy, or with a clock that was set back, nothing is permitted.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from keyquorum_core.attestation.appraisal import Appraisal
from keyquorum_core.cache import Cache
from keyquorum_core.operators.bulletin import BulletinKind
from keyquorum_core.policy.bundle import EXPORT, SANCTIONS, policy_kind
from keyquorum_core.policy.decision_point import PolicyDecisionPoint, SteadyTime
from keyquorum_core.policy.engine import CedarDecision, PolicyEngine
from keyquorum_core.policy.facts import (
    NEVER_INSPECTED,
    DataFacts,
    DecidingRole,
    Entity,
    JobFacts,
    QuorumFacts,
    WorkerFacts,
)
from keyquorum_core.policy.lists import ControlledList
from keyquorum_core.policy.requests import Situation
from keyquorum_core.revocations import Revocations
from keyquorum_custodian.decide.release.approvals import Approvers
from keyquorum_custodian.decide.views import Sources, View

_GPU: Final = "nvidia-gpu"
_LISTS: Final = {"export": EXPORT, "sanctions": SANCTIONS}
_CACHED_WORKERS: Final = 1024
_HOW_TO_INSTALL: Final = (
    "Sign policies with `keyquorum policy sign`. Then run `keyquorum-custodian install FILE --dir DIR`."
)


def policy_kinds(role: DecidingRole) -> tuple[BulletinKind[object], ...]:
    """Return the kinds of bulletin for this custodian's policies and lists."""
    return (policy_kind(role), EXPORT, SANCTIONS)


def worker_facts(appraisal: Appraisal, now: int = NEVER_INSPECTED) -> WorkerFacts:
    """Return the facts about a worker that policies can use, from its evidence and from the inventory.

    Without ``now`` (unix seconds), no inspection is recent.
    """
    inspection = appraisal.machine.inspection
    return WorkerFacts(
        hardware=",".join(sorted(map(str, appraisal.hardware))),
        region=appraisal.region,
        provider=appraisal.provider,
        evidence=appraisal.types,
        machine=appraisal.machine.name,
        model=appraisal.machine.model,
        products=tuple(item.product for item in appraisal.items if item.type != _GPU),
        gpu_models=tuple(chip for item in appraisal.items if item.type == _GPU for chip in item.product.split(", ")),
        tcb={f"{item.type}.{component}": level for item in appraisal.items for component, level in item.tcb.items()},
        development=appraisal.development,
        images=appraisal.images,
        processors=tuple(item.processor for item in appraisal.items if item.processor),
        inspected_by="" if inspection is None else inspection.by,
        inspection_age_days=NEVER_INSPECTED if inspection is None else inspection.age_days(now),
    )


class _InView:
    """The policy and the lists of one view, as a :class:`PolicyDecisionPoint` reads them."""

    view: View

    def __init__(self, role: DecidingRole) -> None:
        self._policy = policy_kind(role)

    def engine(self) -> PolicyEngine | None:
        document = self.view.document(self._policy)
        return None if document is None else document.value

    def list_named(self, name: str) -> ControlledList | None:
        document = self.view.document(_LISTS[name])
        return None if document is None else document.value


class Policies:
    """Evaluates the policy of every view, and returns the result of the accepted policy.

    The methods raise the errors of :meth:`PolicyDecisionPoint.decide`.
    """

    def __init__(self, role: DecidingRole, quorum: QuorumFacts, sources: Sources, time: SteadyTime) -> None:
        self.role = role
        self._sources = sources
        self._time = time
        self._kinds = policy_kinds(role)
        self._documents = _InView(role)
        self._decision_point = PolicyDecisionPoint(role, quorum, self._documents, time, how_to_install=_HOW_TO_INSTALL)
        self._workers: Cache[tuple[str, str, str, int], WorkerFacts] = Cache(_CACHED_WORKERS)

    def check_recipient(
        self, job: JobFacts, appraisal: Appraisal | None, approvers: Approvers, revocations: Revocations
    ) -> CedarDecision:
        """Checks that the policy permits this release. Without an appraisal, the recipient is the job's owner.

        The caller has already found the release in the ledger."""
        worker = None if appraisal is None else self._facts(appraisal)

        def check(view: View) -> CedarDecision:
            approvals = partial(approvers.among, view, job)
            decision = self._decision_point.check_release(job, worker, logged=True, approvals=approvals)
            # A coordinator could withhold the successor of a policy that permits too much.
            revocations.require_standing("policy", decision.bundle_digest)
            return decision

        return self._require(check)

    def check_data(
        self, data: DataFacts, job: JobFacts, appraisal: Appraisal, approvers: Approvers, revocations: Revocations
    ) -> None:
        """Check that this worker may decrypt a data set.

        All rules for jobs with the data's classification apply, too.
        """
        worker = self._facts(appraisal)
        self._require(lambda _: self._decision_point.decide(lambda situation: situation.open(data, job, worker)))
        # A job could call itself public, and so escape the rules for jobs with this classification.
        self.check_recipient(data.applied_to(job), appraisal, approvers, revocations)

    def check_ceremony(
        self, action: str, key_id: str, epoch: int, age: int, operators: Iterable[str], *, scheduled: bool = False
    ) -> CedarDecision:
        """See :meth:`PolicyDecisionPoint.check_ceremony`."""
        asked = action, key_id, epoch, age, tuple(operators)
        return self._require(lambda _: self._decision_point.check_ceremony(*asked, scheduled=scheduled))

    def check_enrolment(self, enrolled: Entity, cluster: str, operators: Iterable[str]) -> CedarDecision:
        """See :meth:`PolicyDecisionPoint.check_enrolment`."""
        names = tuple(operators)
        return self._require(lambda _: self._decision_point.check_enrolment(enrolled, cluster, names))

    def in_force(self) -> tuple[PolicyEngine, Situation]:
        """Return the accepted policy and its circumstances. Use it for advice only."""
        self._documents.view = self._sources.views(*self._kinds).newest
        return self._decision_point.in_force()

    def all_in_force(self) -> list[tuple[PolicyEngine, Situation]]:
        """Return the distinct policies and circumstances of all views, the accepted ones first."""
        policies: list[tuple[PolicyEngine, Situation]] = []
        self._require(lambda _: policies.append(self._decision_point.in_force()))
        return [policy for position, policy in enumerate(policies) if policy not in policies[:position]]

    def _require[T](self, check: Callable[[View], T]) -> T:
        def in_view(view: View) -> T:
            self._documents.view = view
            return check(view)

        return self._sources.views(*self._kinds).require(in_view)

    def _facts(self, appraisal: Appraisal) -> WorkerFacts:
        now = self._time.now()
        # The day is part of the key, because an inspection gets older while the evidence stays the same.
        key = (appraisal.evidence_sha256, appraisal.reference_digest, appraisal.inventory_digest, now // 86400)
        facts = self._workers.get(key)
        if facts is None:
            facts = self._workers[key] = worker_facts(appraisal, now)
        return facts
