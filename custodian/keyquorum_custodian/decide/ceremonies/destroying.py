"""Decides whether this custodian consents to an epoch's erasure.

Invariants:

- No seed is erased without the consent of all custodians.
- A key's own policy can order an erasure only if it has a retention time, a committed epoch has replaced the epoch,
  and no owner's data notice depends on it. The retention time must have passed since the replacement, and since the
  last deregistration. Every other erasure needs an order from the operators.
"""

from __future__ import annotations

from functools import partial

from keyquorum_core.ceremony.plan import CeremonyPlan, OrderedBy, check_order, check_plan
from keyquorum_core.changes.epochs import Erasure, epoch_topic
from keyquorum_core.errors import Reason, RefusedError, StateError, UnavailableError
from keyquorum_core.migration.signed_notices import lost_keepers
from keyquorum_core.operators.roster import Roster
from keyquorum_custodian.decide.ceremonies.context import CeremonyFacts
from keyquorum_custodian.decide.records import DESTROYED, EpochRow


def check_destroying(facts: CeremonyFacts, plan: CeremonyPlan) -> None:
    """Check a new plan. Raises ``CEREMONY``, or ``STATE`` if it is too early to destroy the epoch, or if owners
    depend on it and no operator ordered this."""
    check_plan(plan, cluster=facts.roster.cluster, roster_digest=facts.roster_digest, quorum=plan.quorum)
    row = facts.keystore.epoch(plan.key_id, plan.epoch)
    if row is None:
        _require_past(facts, plan)
        _check_unneeded(facts, plan)
        # Each honest holder checks for lost registrations, and an erasure needs its consent too.
        return  # this custodian has nothing to erase
    certificate = facts.certificates.open_now(row.certificate)
    # Operators could be shown one epoch, while another one is erased.
    if certificate.digest != plan.certificate or certificate.plan.quorum != plan.quorum:
        raise RefusedError(
            Reason.CEREMONY,
            "the ceremony plan names another certificate of this epoch",
            expected=certificate.digest,
            actual=plan.certificate,
        )
    if row.state != DESTROYED:
        certified_plan = certificate.plan
        check_retention = partial(
            check_order, plan, certified_plan, facts.now(), activated_at=certified_plan.created_at
        )
        check_retention(retired_at=_retired_at(facts, row))
        # The plan's author could show a real key as a canary to those who sign and approve it.
        if (plan.policy, plan.suite) != (certified_plan.policy, certified_plan.suite):
            raise RefusedError(Reason.CEREMONY, "the ceremony plan names another policy or suite than the epoch has")
        if not certified_plan.policy.canary:
            _check_unneeded(facts, plan)
            # Owners need the whole retention time to replace the copies of what they have just moved.
            check_retention(retired_at=facts.keystore.vacated_at(plan.key_id, plan.epoch))
            _require_notices_remain(facts, plan, certified_plan)


def _require_notices_remain(facts: CeremonyFacts, plan: CeremonyPlan, certified: CeremonyPlan) -> None:
    def earlier(digest: str) -> Roster | None:
        payload = facts.keystore.roster_payload(digest)
        return None if payload is None else Roster.parse(payload)

    departed = lost_keepers(facts.roster, certified.roster_digest, earlier)
    # One of the departed custodians could be the only honest custodian that has confirmed a registration.
    if departed and plan.ordered_by is OrderedBy.POLICY:
        raise StateError(
            Reason.STATE,
            f"registrations under key {plan.key_id} epoch {plan.epoch} from before the upgrade may be lost",
            expected="the same custodians as then, or an operator's order",
            actual=f"left, or with new keys: {', '.join(departed)}",
            next_step="Ask the owners to rewrap their files. Then operators run `keyquorum key destroy`.",
        )


def _require_past(facts: CeremonyFacts, plan: CeremonyPlan) -> None:
    """If this custodian lacks the epoch, a plan that no operator has signed needs a later epoch of the key."""
    if plan.ordered_by is not OrderedBy.POLICY:
        return
    newest_held = facts.keystore.newest_epoch(plan.key_id)
    newest = max(0 if newest_held is None else newest_held.epoch, facts.last_committed(plan.key_id))
    # The coordinator could collect all consents for an epoch before it is made, and erase it while it is active.
    if newest <= plan.epoch:
        raise StateError(
            Reason.STATE,
            f"this custodian knows no epoch of key {plan.key_id} after epoch {plan.epoch}",
            next_step="Repair the key at this custodian, or let the operators order the erasure.",
        )


def _retired_at(facts: CeremonyFacts, row: EpochRow) -> int | None:
    """Return when the epoch's retention period began, or None if no committed epoch has replaced it."""
    if row.retired_at is None:
        return None
    followed_at = facts.keystore.followed_at(row.key_id, row.epoch)
    # A pending certificate retires the epoch, but owners cannot rewrap their data before the next one is active.
    if followed_at is not None:
        return max(row.retired_at, followed_at)
    # A malicious custodian could claim in a recovery statement that an active epoch was retired long ago, and so have
    # it erased.
    if facts.restore_state.mark is not None:
        return None
    # A certificate in a fork must not cause the erasure of the only epoch that can serve.
    return row.retired_at if facts.is_replaced(row) else None


def _check_unneeded(facts: CeremonyFacts, plan: CeremonyPlan) -> None:
    if plan.ordered_by is not OrderedBy.POLICY:
        return
    newest = facts.sources.views().newest.entry(epoch_topic(plan.key_id, plan.epoch))
    # The consent names this notice as the last one, so this custodian must have stored it.
    if newest is not None and newest.index >= facts.sources.log.keys_followed:
        raise UnavailableError(Reason.LEDGER_UNWITNESSED, "a data notice about this epoch is not committed yet")
    # A coordinator alone could destroy an epoch that owners need for their data.
    if owners := facts.needing(plan.key_id, plan.epoch, facts.now()):
        raise StateError(
            Reason.STATE,
            f"owners still depend on key {plan.key_id} epoch {plan.epoch}, so its policy alone can't destroy it",
            expected="no registered files, or an operator's order",
            actual="; ".join(map(str, owners))[:400],
            next_step="Ask the owners to rewrap their files. If the epoch must go anyway, operators order it with"
            " `keyquorum key destroy`.",
        )


def was_stopped(facts: CeremonyFacts, erasure: Erasure) -> bool:
    """Return whether a notice in a lost log has come after the consents, and owners depend on the epoch."""
    if erasure.ordered_by is not OrderedBy.POLICY or not facts.sources.views().lost(erasure.topic):
        return False
    return bool(facts.needing(erasure.key_id, erasure.epoch, facts.now()))
