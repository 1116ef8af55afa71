"""Decides which ceremonies need the approval of this custodian's admin, and whether they have it.

Invariants:

- An approval names the plan's digest, and covers no other plan. A decision is final.
- A plan needs no approval only if the admin has made its category automatic, or has approved its target's keys before,
  or the renewal of all keys for this roster.
"""

from __future__ import annotations

from typing import Final, Protocol

from keyquorum_core.ceremony.plan import CeremonyPlan, OrderedBy
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.errors import Reason, RefusedError, StateError
from keyquorum_custodian.decide.ceremonies.context import CeremonyFacts
from keyquorum_custodian.decide.ceremonies.newcomers import is_for_newcomer
from keyquorum_custodian.decide.records import ApprovalRow
from keyquorum_custodian.decide.replacements import gets_seeds, renews_keys

APPROVED: Final = "approved"
REJECTED: Final = "rejected"


def category(plan: CeremonyPlan) -> str:
    """Return the category of a ceremony plan for the admin's approval.

    - ``generate``: the first epoch of a key
    - ``renew``: a later epoch that is generated independently, for example for another committee or quorum rule
    - ``rotate``, ``repair``: the routine ceremonies
    - ``retire``: destroys a retired epoch because the key's policy orders it
    - ``destroy``: any other destruction
    - ``replace``: another custodian takes the place of one in the committee
    """
    if plan.kind is CeremonyKind.GENERATE and not plan.is_first:
        return "renew"
    if plan.kind is CeremonyKind.DESTROY and plan.ordered_by is OrderedBy.POLICY:
        return "retire"
    return str(plan.kind)


class Admin(Protocol):
    def automatic(self, kind: str) -> bool: ...
    def has_approved(self, line: str) -> bool: ...


def follows_roster(facts: CeremonyFacts, plan: CeremonyPlan) -> bool:
    """Return whether a checked plan renews a key for the roster's committee and rule, and changes nothing else."""
    predecessor = facts.predecessor(plan) if category(plan) == "renew" else None
    if predecessor is None:
        return False
    # Operators could use the approval of a new committee for a weaker policy, or for any number of later renewals.
    return predecessor.plan.quorum != plan.quorum and (predecessor.plan.policy, predecessor.plan.suite) == (
        plan.policy,
        plan.suite,
    )


async def needed_approval(facts: CeremonyFacts, admin: Admin, plan: CeremonyPlan, *, is_pending: bool) -> str:
    """Return the category in which the admin must approve the plan, or an empty string if it needs no approval.

    ``is_pending`` is true before the step *propose*.
    """
    # A rotation needs no admin, and a replacement can be absent from it or copy the others' commitments.
    is_first_handover = is_pending and await is_for_newcomer(facts, plan)
    kind = str(CeremonyKind.REPLACE) if is_first_handover else category(plan)
    if admin.automatic(kind):
        return ""
    request = facts.keystore.approval(plan.ceremony_id)
    if request is not None and request.decision:
        return kind
    if kind != CeremonyKind.REPLACE:
        return "" if follows_roster(facts, plan) and admin.has_approved(renews_keys(facts.roster)) else kind
    # A restored custodian gets here only after the approval of its restore, which says that it gets its seeds.
    is_restored_target = plan.target == facts.me and facts.restore_state.mark is not None
    return "" if is_restored_target or admin.has_approved(gets_seeds(facts.roster, plan.target)) else kind


def require_approved(row: ApprovalRow | None, request_id: str, subject: str) -> None:
    """Raises ``APPROVAL``: :class:`StateError` until the admin decides, and :class:`RefusedError` after a rejection."""
    if row is not None and row.subject != subject:
        raise RefusedError(
            Reason.APPROVAL, "the operator was asked about something else", expected=row.subject, actual=subject
        )
    if row is not None and row.decision == APPROVED:
        return
    if row is not None and row.decision == REJECTED:
        raise RefusedError(
            Reason.APPROVAL,
            "this custodian's admin rejected the request",
            expected=APPROVED,
            actual=REJECTED,
            details={"request": request_id},
        )
    raise StateError(
        Reason.APPROVAL,
        "the request waits for this custodian's admin to approve it",
        expected=APPROVED,
        actual="pending",
        next_step=f"This custodian's admin must run: keyquorum-custodian approve {request_id}",
        details={"request": request_id},
    )
