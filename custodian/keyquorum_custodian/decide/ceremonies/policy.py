"""Asks this custodian's own Cedar policies about ceremonies.

Invariant: the custodian takes no part in a ceremony that its policies deny, even if operators signed and approved it.

The policies decide about these actions:

- ``rotate``, on the preceding epoch, for every new epoch after a key's first one
- ``destroy``, for every destruction, except that of a canary's retired epoch by its own schedule
- ``enrol``, for each custodian that would hold the key and did not before: as a replacement, or in a new committee

They are not asked about a key's first epoch or about a repair, because neither retires an epoch or gives a custodian
new rights.
"""

from __future__ import annotations

from collections.abc import Iterable

from keyquorum_core.ceremony.make import EpochCertificate
from keyquorum_core.ceremony.plan import CeremonyPlan, OrderedBy
from keyquorum_core.ceremony.states import MAKING, PLAN_LIFETIME, CeremonyKind
from keyquorum_core.operators.roster_entries import RosterCustodian
from keyquorum_core.policy.facts import custodian_entity
from keyquorum_custodian.decide.ceremonies.context import CeremonyFacts
from keyquorum_custodian.decide.records import EpochRow
from keyquorum_custodian.decide.release.policy import Policies


class OwnPolicy:
    """Checks plans against this custodian's policies, when a ceremony is proposed and again before each new step."""

    def __init__(self, policy: Policies, facts: CeremonyFacts) -> None:
        self._policy = policy
        self._facts = facts

    def check(self, plan: CeremonyPlan, signers: Iterable[str]) -> None:
        """Raises the errors of :meth:`PolicyDecisionPoint.decide`: ``POLICY`` with the policy that denied, or because
        no policy permits the plan."""
        operators = tuple(signers)
        for newcomer in self._newcomers(plan, self._before(plan) if plan.kind in MAKING else None):
            self._policy_in_force().check_enrolment(
                custodian_entity(newcomer.id, newcomer.jurisdiction), plan.cluster, operators
            )
        if plan.kind in MAKING and not plan.is_first:
            retired = self._facts.predecessor(plan)
            self._check_end(
                "rotate", plan, plan.epoch - 1 if retired is None else retired.plan.epoch, retired, operators
            )
        elif plan.kind is CeremonyKind.DESTROY:
            certified = self._certificate(self._facts.keystore.epoch(plan.key_id, plan.epoch))
            # A canary protects nothing, and each drill retires epochs. Only the certificate says that a key is one.
            if plan.ordered_by is OrderedBy.POLICY and certified is not None and certified.plan.policy.canary:
                return
            self._check_end("destroy", plan, plan.epoch, certified, operators)

    def _before(self, plan: CeremonyPlan) -> EpochCertificate | None:
        """Return the newest earlier epoch whose holders this custodian knows."""
        facts = self._facts
        followed = facts.predecessor(plan)
        # The coordinator could leave a restored custodian without a key, so that its policies are not asked.
        if (
            followed
            and facts.me in followed.plan.quorum.ids
            and facts.keystore.roster_payload(followed.plan.roster_digest)
        ):
            return followed
        return self._certificate(facts.keystore.epoch_before(plan.key_id, plan.epoch))

    def _policy_in_force(self) -> Policies:
        # The coordinator could withhold the successor of a revoked policy that permits too much.
        self._facts.require_policy()
        return self._policy

    def _certificate(self, row: EpochRow | None) -> EpochCertificate | None:
        return None if row is None else self._facts.certificates.open_now(row.certificate)

    def _check_end(
        self,
        action: str,
        plan: CeremonyPlan,
        epoch: int,
        certified: EpochCertificate | None,
        operators: tuple[str, ...],
    ) -> None:
        facts = self._facts
        # Without its certificate, the age of an epoch is unknown. The policies see age 0.
        created_at = certified.plan.created_at if certified is not None else facts.now()
        dates = [created_at]
        # One operator can date a plan back, and the coordinator can bring an epoch late. So both ages count.
        latest = min(facts.keystore.activated_at(plan.key_id, epoch), created_at + PLAN_LIFETIME)
        if latest > created_at:
            dates.append(latest)
        for date in dates:
            self._policy_in_force().check_ceremony(
                action,
                plan.key_id,
                epoch,
                max(0, facts.now() - date),
                operators,
                scheduled=plan.ordered_by is OrderedBy.POLICY,
            )

    def _newcomers(self, plan: CeremonyPlan, before: EpochCertificate | None) -> list[RosterCustodian]:
        """Return the custodians that would hold the key and did not hold ``before``, the newest earlier epoch known
        here.

        A custodian with a new name, other keys or another jurisdiction counts as a new one. If this custodian knows no
        earlier epoch, the result is empty: it then has no seeds of the key to protect.
        """
        facts = self._facts
        if plan.kind is CeremonyKind.REPLACE:
            return [facts.roster.custodian(plan.target)]
        if before is None or before.plan.roster_digest == facts.roster_digest:
            return []
        joining = []
        for name in plan.quorum.ids:
            present = facts.roster.custodian(name)
            certified = facts.certificates.certified(before, name)
            if (
                certified is None
                or not present.has_keys_of(certified)
                or present.jurisdiction != certified.jurisdiction
            ):
                joining.append(present)
        return joining
