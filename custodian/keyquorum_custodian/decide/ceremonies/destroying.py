"""Whether this custodian consents to an epoch's erasure.

Invariants:

- No seed is erased without the consent of all custodians.
- A key's own policy can order it only for an epoch that a decided one has replaced, after its retention time, and
  while no owner's notice keeps it. Only operators can order more.
"""

from __future__ import annotations

from keyquorum_core.ceremony.plan import CeremonyPlan, OrderedBy, check_order, check_plan
from keyquorum_core.changes.epochs import Erasure, epoch_topic
from keyquorum_core.errors import Reason, RefusedError, StateError, UnavailableError
from keyquorum_core.legacy.signed_notices import lost_keepers
from keyquorum_core.operators.roster import Roster
from keyquorum_custodian.decide.ceremonies.context import CeremonyFacts
from keyquorum_custodian.decide.records import DESTROYED, EpochRow


def check_destroying(seat: CeremonyFacts, plan: CeremonyPlan) -> None:
    """Check a new plan. Raises ``CEREMONY``, or ``STATE`` if it is too early to destroy the epoch, or if owners
    depend on it and no operator ordered this."""
    check_plan(plan, cluster=seat.roster.cluster, roster_digest=seat.roster_digest, quorum=plan.quorum)
    row = seat.keystore.epoch(plan.key_id, plan.epoch)
    if row is None:
        _require_past(seat, plan)
        _check_unneeded(seat, plan)
        # Each honest holder checks for lost registrations, and an erasure needs its consent too.
        return  # this custodian has nothing to erase
    certificate = seat.certificates.open_now(row.certificate)
    # Operators could be shown one epoch, while another one is erased.
    if certificate.digest != plan.certificate or certificate.plan.quorum != plan.quorum:
        raise RefusedError(
            Reason.CEREMONY,
            "the ceremony plan names another certificate of this epoch",
            expected=certificate.digest,
            actual=plan.certificate,
        )
    if row.state != DESTROYED:
        before = certificate.plan
        check_order(plan, before, seat.now(), activated_at=before.created_at, retired_at=_retired_at(seat, row))
        # Its author could show a real key as a canary to those who sign and approve it.
        if (plan.policy, plan.suite) != (before.policy, before.suite):
            raise RefusedError(Reason.CEREMONY, "the ceremony plan names another policy or suite than the epoch has")
        if not before.policy.canary:
            _check_unneeded(seat, plan)
            _require_notices_remain(seat, plan, before)


def _require_notices_remain(seat: CeremonyFacts, plan: CeremonyPlan, certified: CeremonyPlan) -> None:
    def earlier(digest: str) -> Roster | None:
        payload = seat.keystore.roster_payload(digest)
        return None if payload is None else Roster.parse(payload)

    gone = lost_keepers(seat.roster, certified.roster_digest, earlier)
    # One of them could be the only honest custodian that has confirmed a registration.
    if gone and plan.ordered_by is OrderedBy.POLICY:
        raise StateError(
            Reason.STATE,
            f"registrations under key {plan.key_id} epoch {plan.epoch} from before the upgrade may be lost",
            expected="the same custodians as then, or an operator's order",
            actual=f"left, or with new keys: {', '.join(gone)}",
            next_step="Ask the owners to rewrap their files. Then operators run `keyquorum key destroy`.",
        )


def _require_past(seat: CeremonyFacts, plan: CeremonyPlan) -> None:
    """For an epoch that this custodian lacks, a plan without signatures needs a later epoch of the key."""
    if plan.ordered_by is not OrderedBy.POLICY:
        return
    own = seat.keystore.newest_epoch(plan.key_id)
    newest = max(0 if own is None else own.epoch, seat.last_committed(plan.key_id))
    # The coordinator could collect all consents for an epoch before it is made, and erase it while it is active.
    if newest <= plan.epoch:
        raise StateError(
            Reason.STATE,
            f"this custodian knows no epoch of key {plan.key_id} after epoch {plan.epoch}",
            next_step="Repair the key at this custodian, or let the operators order the erasure.",
        )


def _retired_at(seat: CeremonyFacts, row: EpochRow) -> int | None:
    """When the epoch's retention began. None if no decided epoch has taken its place."""
    if row.retired_at is None:
        return None
    followed_at = seat.keystore.followed_at(row.key_id, row.epoch)
    # An undecided certificate retires the epoch, but owners cannot rewrap their data before the next one is active.
    if followed_at is not None:
        return max(row.retired_at, followed_at)
    # A liar could testify that an active epoch was retired long ago, and so have it erased.
    if seat.restore_state.mark is not None:
        return None
    # A certificate in a fork must not cause the erasure of the only epoch that can serve.
    return row.retired_at if seat.is_replaced(row) else None


def _check_unneeded(seat: CeremonyFacts, plan: CeremonyPlan) -> None:
    if plan.ordered_by is not OrderedBy.POLICY:
        return
    newest = seat.sources.views().newest.entry(epoch_topic(plan.key_id, plan.epoch))
    # The consent names this notice as the last one, so this custodian must have stored it.
    if newest is not None and newest.index >= seat.sources.log.keys_followed:
        raise UnavailableError(Reason.LEDGER_UNWITNESSED, "a data notice about this epoch is not committed yet")
    # A coordinator alone could destroy an epoch that owners need for their data.
    if owners := seat.needing(plan.key_id, plan.epoch, seat.now()):
        raise StateError(
            Reason.STATE,
            f"owners still depend on key {plan.key_id} epoch {plan.epoch}, so its policy alone can't destroy it",
            expected="no registered files, or an operator's order",
            actual="; ".join(map(str, owners))[:400],
            next_step="Ask the owners to rewrap their files. If the epoch must go anyway, operators order it with"
            " `keyquorum key destroy`.",
        )


def was_stopped(seat: CeremonyFacts, erasure: Erasure) -> bool:
    """Whether a notice in a lost log has come after the consents, and owners depend on the epoch."""
    if erasure.ordered_by is not OrderedBy.POLICY or not seat.sources.views().lost(erasure.topic):
        return False
    return bool(seat.needing(erasure.key_id, erasure.epoch, seat.now()))
