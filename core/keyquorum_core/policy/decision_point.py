"""Makes the decisions of one role, with its policies and the lists that these read.

The role is the coordinator or a custodian. Both use this code with their own documents. The role itself receives and
stores these documents. It refuses every request if it has no policies, if its policies or a required list are not
valid at this time, or if its clock was set back.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Final, Protocol

from keyquorum_core.errors import Reason, RefusedError, StateError
from keyquorum_core.policy.approvals import FindApprovals, lacking, with_approvals
from keyquorum_core.policy.engine import CedarDecision, PolicyEngine
from keyquorum_core.policy.explain import refusal
from keyquorum_core.policy.facts import (
    EVERY_CLASSIFICATION,
    DecidingRole,
    Entity,
    JobFacts,
    PolicyRequest,
    QuorumFacts,
    WorkerFacts,
    cluster_entity,
    custodian_entity,
    key_entity,
)
from keyquorum_core.policy.lists import LIST_KINDS, ControlledList
from keyquorum_core.policy.requests import Situation
from keyquorum_core.times import moment

CLOCK_TOLERANCE: Final = 120
"""How many seconds a clock may step back, for example when it is corrected. The time then stops until it catches up."""


class PolicyDocuments(Protocol):
    """The source of a role's documents.

    Its methods return None if there never was such a document. They raise :class:`RefusedError` (``EXPIRED`` or
    ``NOT_YET_VALID``) if it is not valid at this time.
    """

    def engine(self) -> PolicyEngine | None:
        """The policies of the role."""

    def list_named(self, name: str) -> ControlledList | None:
        """A controlled list: ``export`` or ``sanctions``."""


@dataclass(slots=True)
class SteadyTime:
    """A clock that never goes back. ``clock`` returns Unix seconds, and ``highest`` is the latest time so far."""

    clock: Callable[[], float]
    highest: int = 0

    def now(self) -> int:
        """The time in Unix seconds. It is never earlier than the result of an earlier call."""
        self.highest = max(self.highest, int(self.clock()))
        return self.highest

    def check(self) -> int:
        """The time, like :meth:`now`.

        Raises :class:`StateError` (``STATE``) if the clock is more than :data:`CLOCK_TOLERANCE` seconds behind the
        latest time. Expired documents could otherwise become valid again.
        """
        shown = int(self.clock())
        if shown < self.highest - CLOCK_TOLERANCE:
            raise StateError(
                Reason.STATE,
                "the clock was set back, so expired documents could become valid again",
                expected=f"at least {moment(self.highest - CLOCK_TOLERANCE)}",
                actual=moment(shown),
                next_step="The custodian's admin corrects the clock. If it was ahead before, the admin stops the"
                " custodian, and runs: keyquorum-custodian forget-time --dir DIR",
            )
        return self.now()


class PolicyDecisionPoint:
    """Decides the requests to one role. Only one thread may use it.

    ``how_to_install`` tells an operator how to install a policy. It is shown if there is none.
    """

    def __init__(
        self,
        role: DecidingRole,
        quorum: QuorumFacts,
        documents: PolicyDocuments,
        time: SteadyTime,
        *,
        how_to_install: str,
    ) -> None:
        self.role = role
        self._quorum = quorum
        self._documents = documents
        self._time = time
        self._how_to_install = how_to_install
        self._situation = Situation(role, quorum, 0)
        self._last_ceremony: tuple[object, CedarDecision] | None = None

    def check_submission(self, job: JobFacts) -> CedarDecision:
        """Decide whether this job may be submitted. Raises the errors of :meth:`decide`, like all ``check_…``
        methods."""
        self._require_file_names(job)
        return self.decide(lambda situation: situation.submit(job))

    def check_release(
        self, job: JobFacts, worker: WorkerFacts | None, *, logged: bool, approvals: FindApprovals | None = None
    ) -> CedarDecision:
        """Decide whether the job's key may be released to this worker, or to its owner if ``worker`` is None.

        ``logged`` is true if the ledger shows this release. Without ``approvals``, no one has approved it.
        """
        self._require_file_names(job)
        for destination in job.egress:
            self.decide(partial(Situation.egress, job=job, destination=destination))
        return self.decide(lambda situation: situation.release(job, worker, logged=logged), approvals)

    def _require_file_names(self, job: JobFacts) -> None:
        # A private manifest could hide a file that the policy forbids.
        if job.private and {job.classification, EVERY_CLASSIFICATION} & self.in_force()[0].reads_file_names:
            raise RefusedError(
                Reason.POLICY,
                f"the policy of {self.role} reads the names of the job's files, but its manifest is private",
                next_step="If others may read the command, the variables and these names, set `private = false`.",
                details={"field": "resource.unprepared"},
            )

    def check_ceremony(
        self,
        action: str,
        key_id: str,
        epoch: int,
        age_seconds: int,
        operators: Iterable[str],
        *,
        scheduled: bool = False,
    ) -> CedarDecision:
        """Decide whether this custodian may take part in rotating or destroying this epoch of a key.

        ``action`` is ``rotate`` or ``destroy``. ``operators`` have signed the plan, or the key's own certified policy
        has ``scheduled`` it.
        """
        names = tuple(operators)
        # Each step of a ceremony asks again. The same policies, lists, second and question give the same decision.
        asked = self.in_force(), action, key_id, epoch, age_seconds, names, scheduled
        if self._last_ceremony is None or self._last_ceremony[0] != asked:
            who = custodian_entity(self.role.id, self.role.jurisdiction)
            key = key_entity(key_id, epoch, age_seconds)
            decision = self.decide(lambda situation: situation.ceremony(action, who, key, names, scheduled=scheduled))
            self._last_ceremony = asked, decision
        return self._last_ceremony[1]

    def check_enrolment(self, enrolled: Entity, cluster: str, operators: Iterable[str]) -> CedarDecision:
        """Decide whether a custodian (:func:`custodian_entity`) may be enrolled. ``operators`` have approved it."""
        names = tuple(operators)
        return self.decide(lambda situation: situation.enrol(enrolled, cluster_entity(cluster), names))

    def decide(
        self, ask: Callable[[Situation], PolicyRequest], approvals: FindApprovals | None = None
    ) -> CedarDecision:
        """Decide the request that ``ask`` builds. Returns only if the request is permitted.

        Raises :class:`RefusedError` with one of these reasons:

        - ``POLICY``: the request is denied, or a policy or list is missing. For a denied request, the error names the
          policy, the condition and the values. Its ``details`` identify the bundle (``policy_sha256``,
          ``policy_version``) and the decision (``decision_sha256``).
        - ``APPROVAL``: the request only lacks approvals. ``details["approvers"]`` names who could give them.
        - ``EXPIRED`` or ``NOT_YET_VALID``: the policies or a list are not valid at this time

        Raises :class:`StateError` if the clock was set back.
        """
        engine, situation = self.in_force()
        request = ask(situation)
        people = engine.approvers(request)
        # The one who asks could be among the approvers, and approve its own request.
        people -= {request.resource.attrs.get("owner"), request.resource.attrs.get("delegate")}  # check
        people, found = approvals(people) if approvals and people else (people, ())
        groups = sorted(found, key=lambda each: len(each.by))
        tried = [with_approvals(request, each) for each in groups] or [request]
        for request in tried:
            decision = engine.decide(request)
            if decision.permitted:
                return decision
        wanted = lacking(str(self.role), engine, request, people) if engine.approvers(request) else None
        raise wanted or refusal(self.role, engine.policies, request, decision)

    def in_force(self) -> tuple[PolicyEngine, Situation]:
        """The policies and circumstances of a decision now. Raises as :meth:`decide` if there can be no decision."""
        now = self._time.check()
        engine = self._documents.engine()
        if engine is None:
            raise RefusedError(
                Reason.POLICY,
                f"{self.role} has no policy, so it permits nothing",
                expected="a signed policy bundle",
                actual="none",
                next_step=self._how_to_install,
            )
        lists = self._lists(engine)
        # The requests of one second share their situation, and so their contexts.
        if (now, lists) != (self._situation.now, self._situation.lists):
            self._situation = Situation(self.role, self._quorum, now, lists)
        return engine, self._situation

    def _lists(self, engine: PolicyEngine) -> Mapping[str, ControlledList]:
        """The lists that the policies read. Raises :class:`RefusedError` if one is missing or not valid."""
        out = {}
        for name in engine.lists:
            found = self._documents.list_named(name)
            if found is None:
                raise RefusedError(
                    Reason.POLICY,
                    f"the policy of {self.role} needs the {name} list, but there is none",
                    expected=f"a signed {LIST_KINDS[name]}",
                    actual="none",
                    next_step="Ask the policy's signers to sign one, and install it.",
                    details={"field": f"context.{name}"},
                )
            out[name] = found
        return out
