"""Checks a plan for a new epoch: its number, the epoch that it follows, and the operators who signed it.

Invariants:

- A custodian signs at most one certificate for each epoch number of a key.
- A new epoch follows the highest epoch in any view. Only a threshold of operators can order another predecessor.
- A single operator can order an epoch only if it is proven to be no weaker than its predecessor.
"""

from __future__ import annotations

from collections.abc import Sequence

from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.ceremony.make import EpochCertificate
from keyquorum_core.ceremony.plan import (
    MAX_SCHEDULED_GAP,
    MAX_SKIPPED,
    CeremonyPlan,
    OrderedBy,
    check_order,
    check_plan,
)
from keyquorum_core.ceremony.single_operator_changes import needs_threshold
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.changes.epochs import key_topic
from keyquorum_core.changes.state import InForce
from keyquorum_core.changes.statement import MAX_ATTACHED
from keyquorum_core.crypto.hpke import check_suite
from keyquorum_core.crypto.suite_choice import require_not_withdrawn
from keyquorum_core.encoding.names import MAX_EPOCHS
from keyquorum_core.errors import Reason, RefusedError, StateError, UnavailableError
from keyquorum_core.migration.epoch_lists import old_key
from keyquorum_custodian.decide.ceremonies.context import CeremonyFacts
from keyquorum_custodian.decide.records import ACTIVE, EpochRow

_LISTED_BYTES = 200  # an upper bound for one epoch in a signed list


async def check_making(facts: CeremonyFacts, plan: CeremonyPlan, signers: Sequence[str]) -> None:
    """Check a plan that the operators ``signers`` ordered. Raises ``CEREMONY``, ``UNSUPPORTED``, ``EXISTS``,
    ``KEY_STATE``, ``STATE``, ``CANARY``, ``QUOTA``, ``QUORUM_RULE`` or ``SIGNATURE_MISSING``."""
    check_plan(plan, cluster=facts.roster.cluster, roster_digest=facts.roster_digest, quorum=facts.quorum)
    # An operator's earlier client could order such a key.
    if plan.is_first:
        require_not_withdrawn(plan.suite)
    try:
        check_suite(plan.suite)
    except (RefusedError, UnavailableError) as error:
        raise UnavailableError(
            Reason.UNSUPPORTED,
            f"this custodian does not support the key's encryption suite: {error.message}",
            expected="a suite that this custodian supports",
            actual=plan.suite,
            next_step=error.next_step or "Choose another suite.",
        ) from None
    newest = facts.keystore.newest_epoch(plan.key_id)
    _check_number(facts, plan, newest)
    in_ledger = _last_entered(facts, plan.key_id)
    predecessor = None if newest is None else await facts.certificate_of(newest)
    if in_ledger is not None and (predecessor is None or predecessor.digest != in_ledger.digest):
        predecessor = await facts.read(peek_certificate, in_ledger.content)
    # The coordinator could withhold a key's first certificate, until one operator has got a weaker successor signed.
    if predecessor is None and plan.kind is CeremonyKind.GENERATE:
        predecessor = facts.predecessor(plan)
    if predecessor is not None:
        _check_follows(facts, plan, predecessor, newest, signers)
    elif plan.kind is CeremonyKind.ROTATE:
        raise stale(facts, plan)
    elif plan.is_first or len(signers) < facts.roster.operator_threshold:
        _check_skipped(facts, plan, signers)
    _check_room(facts, plan, signers)


def _last_entered(facts: CeremonyFacts, key_id: str) -> InForce | None:
    """Return the key's highest certificate in any view.

    A plan that followed a lower one could restore its weaker policy.
    """
    topic = key_topic(key_id)
    entries = facts.sources.views().each(lambda view: view.entry(topic))
    return max(entries, key=lambda entry: topic.read(entry).last)


def _check_room(facts: CeremonyFacts, plan: CeremonyPlan, signers: Sequence[str]) -> None:
    if len(signers) >= facts.roster.operator_threshold:
        return
    tenths = 5 if plan.policy.canary else 9
    # The lists of all custodians must fit into one answer, or `key list` fails.
    listable = MAX_ATTACHED // _LISTED_BYTES // len(facts.quorum.ids) * tenths // 10
    if (held := facts.epochs.count()) >= listable:
        raise RefusedError(
            Reason.QUOTA,
            "this custodian holds so many epochs that only the operators' threshold can order this one",
            expected=f"fewer than {listable} epochs that are not destroyed",
            actual=held,
            next_step="Destroy epochs that nothing needs.",
        )
    epoch_limit = MAX_EPOCHS * tenths // 10
    # A drill can make this custodian lose an epoch, and a repair can bring it back later.
    count = max(facts.keystore.epoch_count(), facts.sources.log.certificate_count())
    # The coordinator could withhold one certificate of each key, and leave this custodian out of some of them.
    count += 2 * facts.keystore.unfinished_keys()
    # The coordinator may rotate a canary at will, and one operator any key. No backup could then hold all epochs.
    if count >= epoch_limit:
        raise RefusedError(
            Reason.QUOTA,
            "this custodian has so many epochs that only the operators' threshold can order this one",
            expected=f"fewer than {epoch_limit} epochs, destroyed ones included",
            actual=count,
            next_step=f"Have more operators sign the plan. A backup holds at most {MAX_EPOCHS} epochs.",
        )


def _check_number(facts: CeremonyFacts, plan: CeremonyPlan, newest: EpochRow | None) -> None:
    """Raise ``EXISTS`` if another ceremony is using this epoch number, or if this custodian signed a certificate for
    this or a later number."""
    store = facts.keystore
    signed = store.signed_epoch(plan.key_id)
    # One operator could replace a key by a new one with a weaker policy.
    if plan.is_first and newest is not None:
        raise StateError(
            Reason.EXISTS,
            f"key {plan.key_id} already exists",
            expected="a new key id",
            actual=f"{plan.key_id} with epoch {newest.epoch}",
        )
    # Two certificates for one number would give owners and workers different keys.
    if plan.epoch <= signed:
        raise StateError(
            Reason.EXISTS,
            f"epoch number {plan.epoch} of key {plan.key_id} is already used: this custodian signed a certificate for"
            " it or for a later one",
            expected=f"epoch {signed + 1} or later",
            actual=plan.epoch,
            next_step="Order the ceremony again with the next epoch number.",
            details={"next_epoch": str(signed + 1)},
        )
    rival = store.live_ceremony(plan.key_id, plan.epoch)
    # A coordinator could run two ceremonies for one number side by side.
    if rival is not None and rival.ceremony_id != plan.ceremony_id:
        raise StateError(
            Reason.EXISTS,
            f"another ceremony for key {rival.key_id} epoch {rival.epoch} is {rival.state}",
            expected="no other ceremony for this epoch",
            actual=rival.ceremony_id,
            next_step=f"Wait for its end, or run `keyquorum key cancel {rival.ceremony_id}`.",
        )


def _check_skipped(facts: CeremonyFacts, plan: CeremonyPlan, signers: Sequence[str]) -> None:
    newest_held = facts.keystore.newest_epoch(plan.key_id)
    # A new custodian knows the key's numbers only from the ledger.
    highest_known = max(0 if newest_held is None else newest_held.epoch, facts.newest_number(plan.key_id))
    # A restored custodian accepts gaps of half the limit. One operator must be able to skip the numbers that a
    # coordinator has used up.
    highest_allowed = highest_known + (MAX_SKIPPED // 2 if signers else MAX_SCHEDULED_GAP)
    # Each plan raises the limit that is checked below, even if it creates no epoch. A coordinator could send any number
    # of such plans.
    if plan.epoch > highest_allowed and len(signers) < facts.roster.operator_threshold:
        raise RefusedError(
            Reason.CEREMONY,
            "the ceremony plan skips too many epoch numbers, unless more operators sign it",
            expected=f"{highest_known + 1}…{highest_allowed}",
            actual=plan.epoch,
            next_step=f"Write the order with `keyquorum key rotate --epoch {plan.epoch} --out FILE`, for them to sign.",
        )
    seen = max(facts.keystore.seen_epoch(plan.key_id), highest_known)
    # One plan could use up all epoch numbers, so that the key can never be rotated again.
    if plan.epoch > seen + MAX_SKIPPED:
        raise RefusedError(
            Reason.CEREMONY,
            "the ceremony plan skips too many epoch numbers",
            expected=f"{seen + 1}…{seen + MAX_SKIPPED}",
            actual=plan.epoch,
            next_step="If another custodian needs this number, first send an order made with"
            f" `keyquorum key rotate --epoch {seen + MAX_SKIPPED} --out FILE`. It may fail. Then rotate again.",
        )


def _check_follows(
    facts: CeremonyFacts,
    plan: CeremonyPlan,
    predecessor: EpochCertificate,
    newest: EpochRow | None,
    signers: Sequence[str],
) -> None:
    """Check that the plan names ``before``, the key's newest epoch, and that the new epoch may follow it.

    ``newest`` is the newest epoch that this custodian has.
    """
    # A plan could follow an older epoch, and so return to that epoch's weaker policy.
    if predecessor.digest != plan.certificate and not _follows_the_ledger(facts, plan, predecessor, signers):
        held_digests = {held.certificate_digest for held in facts.epochs.of(plan.key_id)}
        if plan.certificate not in held_digests:
            raise stale(facts, plan)
        raise RefusedError(
            Reason.CEREMONY,
            f"the ceremony plan names an older epoch of key {plan.key_id} than the newest",
            expected=predecessor.digest,
            actual=plan.certificate,
        )
    if newest is None or plan.epoch != newest.epoch + 1:
        _check_skipped(facts, plan, signers)
    # The coordinator may use canary keys, and may order faults on them.
    if predecessor.plan.policy.canary != plan.policy.canary:
        raise RefusedError(
            Reason.CANARY,
            "a key cannot become a canary or stop being one after its first epoch",
            expected=f"canary {str(predecessor.plan.policy.canary).lower()}",
            actual=f"canary {str(plan.policy.canary).lower()}",
            next_step="Create another key.",
        )
    _check_signers(facts, plan, predecessor.plan, signers)
    if plan.kind is CeremonyKind.ROTATE:
        is_newest = newest is not None and newest.epoch == predecessor.plan.epoch
        held = newest if is_newest else facts.keystore.epoch(plan.key_id, predecessor.plan.epoch)
        if held is None:
            raise stale(facts, plan)
        _check_rotates(facts, plan, predecessor.plan, held)


def _follows_the_ledger(
    facts: CeremonyFacts, plan: CeremonyPlan, predecessor: EpochCertificate, signers: Sequence[str]
) -> bool:
    """Return whether the plan makes a fresh epoch after the only one that the ledger accepts, which is not
    ``before``."""
    if plan.kind is not CeremonyKind.GENERATE:
        return False
    # This custodian cannot see whether the plan weakens that epoch's policy.
    if len(signers) < facts.roster.operator_threshold:
        return False
    return _replaces_imported(facts, plan, predecessor) or _replaces_left_out(facts, plan)


def _replaces_left_out(facts: CeremonyFacts, plan: CeremonyPlan) -> bool:
    """Return whether the log lacks the key's highest certificate, and the plan follows the log's newest epoch.

    That certificate is rejected under the new roster, so the key could otherwise never have another epoch.
    """
    view = facts.sources.views().newest
    highest = _last_entered(facts, plan.key_id)
    if highest is None or view.log.index_of(highest.digest) is not None:
        return False
    if (in_log := view.entry(key_topic(plan.key_id))) is not None:
        return in_log.digest == plan.certificate
    return view.value(old_key(plan.key_id)).certificate == plan.certificate != ""


def _replaces_imported(facts: CeremonyFacts, plan: CeremonyPlan, predecessor: EpochCertificate) -> bool:
    """Return whether the plan follows the imported epoch, which this custodian lacks.

    A repair is impossible if that epoch is destroyed or lost.
    """
    topic = old_key(plan.key_id)
    views = facts.sources.views()
    # The ledger accepts only a successor of its own import. A malicious custodian's list in a lost fork must not forbid
    # that successor.
    imported = topic.read(views.newest.entry(topic) or next(iter(views.lost(topic)), None))
    return imported.certificate == plan.certificate != "" and predecessor.plan.epoch <= imported.epoch


def _check_signers(facts: CeremonyFacts, plan: CeremonyPlan, predecessor: CeremonyPlan, signers: Sequence[str]) -> None:
    """One operator can order an epoch, but a change that is not proven harmless needs the operators' threshold."""
    changed = needs_threshold(predecessor, plan) if plan.ordered_by is OrderedBy.OPERATORS else ()
    needed = facts.roster.operator_threshold
    # A thief of one operator's key could weaken the key.
    if changed and len(signers) < needed:
        raise RefusedError(
            Reason.SIGNATURE_MISSING,
            f"the plan may harm key {plan.key_id}, and too few operators signed it",
            expected=f"{needed} operators, or only changes that are proven harmless",
            actual=f"{len(signers)} operators; changed: {', '.join(changed)}",
            next_step="Have more operators sign the plan, or keep these members as they are.",
        )


def _check_rotates(facts: CeremonyFacts, plan: CeremonyPlan, predecessor: CeremonyPlan, newest: EpochRow) -> None:
    # A rotation needs the seeds of the epoch before it.
    if newest.state != ACTIVE:
        raise StateError(
            Reason.KEY_STATE,
            f"epoch {newest.epoch} of key {plan.key_id} cannot be rotated",
            expected=ACTIVE,
            actual=newest.state,
            next_step="Generate the next epoch independently of this one: keyquorum key rotate --fresh.",
        )
    token_seeds = facts.keystore.token_seeds
    if token_seeds is not None and not token_seeds.hashes:
        raise StateError(
            Reason.KEY_STATE,
            "this custodian cannot take part in a rotation: its hardware module cannot hash its keys",
            expected="a module whose C_DigestKey accepts seeds",
            actual="a module that refuses them",
            next_step=f"Rotate without {facts.me}. Then: keyquorum key repair {plan.key_id} --custodian {facts.me}",
            details={"stale": facts.me},
        )
    # Under another rule, the seeds have other holders.
    if predecessor.quorum != plan.quorum:
        raise RefusedError(
            Reason.QUORUM_RULE,
            "a rotation cannot change the committee or the quorum rule",
            expected=predecessor.quorum,
            actual=plan.quorum,
            next_step="Generate the key's next epoch for the new rule.",
        )
    check_order(plan, predecessor, facts.now(), activated_at=predecessor.created_at, retired_at=newest.retired_at)


def stale(facts: CeremonyFacts, plan: CeremonyPlan) -> StateError:
    """Return the error for a plan that names a newer epoch than this custodian has."""
    newest = facts.keystore.newest_epoch(plan.key_id)
    return StateError(
        Reason.KEY_STATE,
        f"this custodian is stale: it does not have the newest epoch of key {plan.key_id}",
        expected=f"the epoch with certificate {plan.certificate}",
        actual=f"epoch {newest.epoch}" if newest else "none",
        next_step=f"Repair it: keyquorum key repair {plan.key_id} --custodian {facts.me}",
        details={"stale": facts.me},
    )
