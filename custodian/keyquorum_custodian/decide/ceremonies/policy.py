"""Asks this custodian's own Cedar policies about ceremonies.

Invariant: it takes no part in a ceremony that they deny, even if operators signed and approved it.

The policies decide about these actions:

- ``rotate``, on the epoch before, for every new epoch after a key's first one
- ``destroy``, for every destruction, except that of a canary's retired epoch by its own schedule
- ``enrol``, for each custodian that would hold the key and did not before: as a replacement, or in a new committee

They are not asked about a key's first epoch or about a repair: neither ends an epoch nor gives a custodian new rights.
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

    def __init__(self, policy: Policies, seat: CeremonyFacts) -> None:
        self._policy = policy
        self._seat = seat

    def check(self, plan: CeremonyPlan, signers: Iterable[str]) -> None:
        """Raises the errors of :meth:`PolicyDecisionPoint.decide`: ``POLICY`` with the policy that denied, or because
        no policy permits the plan."""
        operators = tuple(signers)
        for each in self._newcomers(plan, self._before(plan) if plan.kind in MAKING else None):
            self._policy_in_force().check_enrolment(
                custodian_entity(each.id, each.jurisdiction), plan.cluster, operators
            )
        if plan.kind in MAKING and not plan.is_first:
            ended = self._seat.predecessor(plan)
            self._check_end("rotate", plan, plan.epoch - 1 if ended is None else ended.plan.epoch, ended, operators)
        elif plan.kind is CeremonyKind.DESTROY:
            certified = self._certificate(self._seat.keystore.epoch(plan.key_id, plan.epoch))
            # A canary protects nothing, and each drill retires epochs. Only the certificate says that a key is one.
            if plan.ordered_by is OrderedBy.POLICY and certified is not None and certified.plan.policy.canary:
                return
            self._check_end("destroy", plan, plan.epoch, certified, operators)

    def _before(self, plan: CeremonyPlan) -> EpochCertificate | None:
        """The newest earlier epoch whose holders this custodian knows."""
        seat = self._seat
        followed = seat.predecessor(plan)
        # The coordinator could leave a restored custodian without a key, so that its policies are not asked.
        if (
            followed
            and seat.me in followed.plan.quorum.ids
            and seat.keystore.roster_payload(followed.plan.roster_digest)
        ):
            return followed
        return self._certificate(seat.keystore.epoch_before(plan.key_id, plan.epoch))

    def _policy_in_force(self) -> Policies:
        # The coordinator could withhold the successor of a revoked policy that permits too much.
        self._seat.require_policy()
        return self._policy

    def _certificate(self, row: EpochRow | None) -> EpochCertificate | None:
        return None if row is None else self._seat.certificates.open_now(row.certificate)

    def _check_end(
        self,
        action: str,
        plan: CeremonyPlan,
        epoch: int,
        certified: EpochCertificate | None,
        operators: tuple[str, ...],
    ) -> None:
        seat = self._seat
        # Without its certificate, the age of an epoch is unknown. The policies see age 0.
        born = certified.plan.created_at if certified is not None else seat.now()
        dates = [born]
        # One operator can date a plan back, and the coordinator can bring an epoch late. So both ages count.
        latest = min(seat.keystore.activated_at(plan.key_id, epoch), born + PLAN_LIFETIME)
        if latest > born:
            dates.append(latest)
        for date in dates:
            self._policy_in_force().check_ceremony(
                action,
                plan.key_id,
                epoch,
                max(0, seat.now() - date),
                operators,
                scheduled=plan.ordered_by is OrderedBy.POLICY,
            )

    def _newcomers(self, plan: CeremonyPlan, before: EpochCertificate | None) -> list[RosterCustodian]:
        """The custodians that would hold the key and did not hold ``before``, the newest earlier epoch known here.

        A custodian with a new name, other keys or another jurisdiction counts as a new one. If this custodian knows no
        earlier epoch, the result is empty: it then has no seeds of the key to protect.
        """
        seat = self._seat
        if plan.kind is CeremonyKind.REPLACE:
            return [seat.roster.custodian(plan.target)]
        if before is None or before.plan.roster_digest == seat.roster_digest:
            return []
        joining = []
        for name in plan.quorum.ids:
            now, then = seat.roster.custodian(name), seat.certificates.certified(before, name)
            if then is None or not now.has_keys_of(then) or now.jurisdiction != then.jurisdiction:
                joining.append(now)
        return joining
