"""The checks before every step of a ceremony, and the permit for that step.

Invariants:

- A plan is checked again before each step, and after each wait inside a step. So a ceremony cannot continue after a
  cancellation, a new roster or a stricter policy.
- A step that hands over seeds, or retires an epoch, needs a ledger that a commit quorum has cosigned recently.
- The operators' signatures replace neither this custodian's own policy nor its admin's approval.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from keyquorum_core.ceremony.plan import CeremonyPlan, OrderedBy, check_date
from keyquorum_core.ceremony.states import MAKING, PLAN_SKEW, REBUILDING, CeremonyKind
from keyquorum_core.changes.cancellations import require_not_cancelled
from keyquorum_core.errors import Reason, RefusedError, UnavailableError
from keyquorum_core.times import between, moment
from keyquorum_custodian.decide.ceremonies.context import CeremonyFacts
from keyquorum_custodian.decide.ceremonies.destroying import check_destroying
from keyquorum_custodian.decide.ceremonies.making import check_making
from keyquorum_custodian.decide.ceremonies.policy import OwnPolicy
from keyquorum_custodian.decide.ceremonies.rebuilding import check_rebuilding
from keyquorum_custodian.decide.permits import StepPermit


async def check_plan_now(
    facts: CeremonyFacts,
    policy: OwnPolicy,
    plan: CeremonyPlan,
    signers: Sequence[str],
    certificate: bytes,
    *,
    known: bool,
) -> None:
    """Check a plan against the present state.

    ``certificate`` is the certificate that a repair names. ``known`` says whether this custodian has accepted the plan
    before.
    """
    check_standing(facts, plan, known=known)
    if plan.kind in MAKING:
        await check_making(facts, plan, signers)
    elif plan.kind in REBUILDING:
        await check_rebuilding(facts, plan, certificate)
    else:
        check_destroying(facts, plan)
    # This can accept a new log, and with it more views. Steps that need a current ledger raise its error later.
    with suppress(RefusedError):
        # Redundant: only its effect is needed here. Its refusal is suppressed, and `permit_step` repeats it.
        facts.require_current(facts.now())
    # The coordinator could let the first checks pass on old views, and bring them up to date while this waits.
    check_standing(facts, plan, known=known)
    policy.check(plan, signers)


def check_standing(facts: CeremonyFacts, plan: CeremonyPlan, *, known: bool) -> None:
    """Check that the roster is still valid, that the plan has not expired, and that no view contains its
    cancellation."""
    facts.require_newest_roster()
    # The coordinator could withhold the next roster, and have seeds given to the stolen keys that it replaces.
    facts.require_roster()
    now = facts.now()
    check_date(plan, now)
    # The date comes from the coordinator alone, and the age of the epoch is counted from it.
    if plan.ordered_by is OrderedBy.POLICY and not known and plan.created_at < now - PLAN_SKEW:
        raise RefusedError(
            Reason.STALE,
            "a plan that the key's policy orders must be recent",
            expected=f"a time {between(now - PLAN_SKEW, now + PLAN_SKEW)}",
            actual=moment(plan.created_at),
        )
    # The coordinator could confirm an operator's cancellation, and go on.
    for ending in facts.endings(plan.ceremony_id):
        require_not_cancelled(ending)


def permit_step(facts: CeremonyFacts, plan: CeremonyPlan) -> StepPermit:
    """Run the last check, which must follow :func:`check_plan_now` and the admin's approval, and issue the permit.

    Raises :class:`UnavailableError`, so that a coordinator tries again, or rotates without this custodian.
    """
    log = facts.sources.log
    is_rotation = plan.kind in MAKING and not plan.is_first
    # Until this custodian has accepted a successor ledger, it lacks the restrictions that the old log had.
    in_new_log = not log.committed_size and len(log.logs()) > 1
    # A false log could name a later epoch, so that a repair retires the real ones permanently.
    is_early_repair = plan.kind in REBUILDING and plan.target == facts.me and not log.committed_size
    is_gift = plan.kind in REBUILDING and plan.target != facts.me
    if is_rotation or is_early_repair or is_gift or (plan.kind is CeremonyKind.DESTROY and in_new_log):
        try:
            # The coordinator could hide a stricter policy. Unlike an erasure, a certificate does not name it.
            facts.require_current(facts.now())
        except RefusedError as error:
            raise UnavailableError(
                error.reason, error.message, expected=error.expected, actual=error.actual, next_step=error.next_step
            ) from error
    return StepPermit(plan)
