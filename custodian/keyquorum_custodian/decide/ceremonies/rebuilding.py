"""Decides whether this custodian gives its seeds of an epoch to another custodian, or receives them.

Invariants:

- Seeds go only to a holder under the epoch's own quorum rule, with the keys that the roster names.
- A *repair* is for the keys that the epoch was certified with. New keys need a *replace*, and a committed roster.
- No epoch comes back after its erasure. A custodian accepts an epoch only if it is committed, or if it predates the
  ledger's certificates and a quorum or the operators vouch for it.
"""

from __future__ import annotations

from collections.abc import Collection

from keyquorum_core.ceremony.make import EpochCertificate, refused
from keyquorum_core.ceremony.plan import CeremonyPlan, check_plan
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.errors import Reason, RefusedError, StateError
from keyquorum_custodian.decide.ceremonies.context import CeremonyFacts
from keyquorum_custodian.decide.records import ACTIVE, DESTROYED, CeremonyRecordRow, EpochRow, cannot_give


async def check_rebuilding(facts: CeremonyFacts, plan: CeremonyPlan, envelope: bytes) -> None:
    """Check a new plan. ``envelope`` is the epoch certificate that the plan names.

    Raises ``CEREMONY``, ``KEY_STATE``, ``EXISTS``, ``UNSUPPORTED``, ``ROSTER``, ``SIGNATURE…``.
    """
    certificate = await facts.certificates.open(envelope, facts.work)
    check_plan(plan, cluster=facts.roster.cluster, roster_digest=facts.roster_digest, quorum=certificate.plan.quorum)
    # A coordinator could send another certificate than the one that the plan was ordered for.
    _require_in_plan("certificate", expected=plan.certificate, actual=certificate.digest)
    # A plan could name a harmless key or epoch, together with the certificate of another one.
    _require_in_plan("key", expected=plan.key_id, actual=certificate.plan.key_id)
    _require_in_plan("epoch", expected=plan.epoch, actual=certificate.plan.epoch)
    # A plan could have the seeds sent under weaker encryption than the epoch promises.
    _require_in_plan("suite", expected=plan.suite, actual=certificate.plan.suite)
    # The plan's author could show a real key as a canary to those who sign and approve it.
    _require_in_plan("policy", expected=plan.policy, actual=certificate.plan.policy)
    row = facts.keystore.epoch(plan.key_id, plan.epoch)
    facts.require_not_erased(plan.key_id, plan.epoch)
    # A quorum of an earlier roster could invent an epoch.
    if not _is_older_than_ledger(facts, certificate):
        facts.require_committed(certificate)
    if plan.target == facts.me:
        await _check_lacks(facts, plan, row, certificate)
    else:
        await _check_holds(facts, plan, row, certificate)


def _is_older_than_ledger(facts: CeremonyFacts, certificate: EpochCertificate) -> bool:
    """Return whether the epoch can be from the time before the ledger recorded certificates."""
    plan = certificate.plan
    if facts.certificates.roster(plan.roster_digest).cluster_id:
        return False
    first = facts.span(plan.key_id).first
    return not first or plan.epoch < first


def require_vouched(
    facts: CeremonyFacts, row: CeremonyRecordRow, certificate: EpochCertificate, previous_owners: Collection[str]
) -> None:
    """Check that an epoch that is not in the ledger is authentic. An honest custodian gives only what it holds."""
    if not _is_older_than_ledger(facts, certificate) or certificate.plan.roster_digest == facts.roster_digest:
        return
    is_quorum = facts.quorum.is_qualified(set(previous_owners) & set(facts.quorum.ids))
    # If this custodian has missed a roster, replaced keys and corrupt custodians can be a quorum.
    if is_quorum and facts.is_imported(certificate):
        return
    if len(row.signers) >= facts.roster.operator_threshold:
        return
    needed = "a committed import with this epoch" if is_quorum else f"gifts of {facts.quorum.words()}"
    raise RefusedError(
        Reason.CEREMONY,
        f"epoch {row.epoch} of key {row.key_id} is from an earlier roster, and too few custodians vouch for it",
        expected=f"{needed}, or an order of the operators' threshold",
        actual=f"gifts of {', '.join(sorted(previous_owners)) or 'nobody'}",
        next_step=f"If the epoch is real, operators order: keyquorum key repair {row.key_id} --epoch {row.epoch}"
        f" --custodian {facts.me}",
    )


async def _check_lacks(
    facts: CeremonyFacts, plan: CeremonyPlan, row: EpochRow | None, certificate: EpochCertificate
) -> None:
    if row is None:
        return
    held = await facts.certificate_of(row)
    if row.state == DESTROYED:
        raise _destroyed(row)
    if held.digest != certificate.digest:
        raise refused(
            f"{facts.me} has another certificate for this epoch: the epoch was made twice",
            [facts.me],
            expected=held.digest,
            actual=certificate.digest,
        )
    raise StateError(
        Reason.EXISTS,
        f"this custodian already holds epoch {plan.epoch} of key {plan.key_id}, so there is nothing to rebuild",
        expected="an epoch that this custodian does not have",
        actual=row.state,
    )


async def _check_holds(
    facts: CeremonyFacts, plan: CeremonyPlan, row: EpochRow | None, certificate: EpochCertificate
) -> None:
    if row is None:
        raise StateError(
            Reason.KEY_STATE,
            f"this custodian cannot help: it does not have epoch {plan.epoch} of key {plan.key_id} either",
            expected="an epoch that this custodian holds",
            actual="none",
            details={"stale": facts.me},
        )
    if row.state == DESTROYED:
        raise _destroyed(row)
    # A restored custodian could hand out seeds that the others have destroyed.
    facts.restore_state.require_served(row.key_id, row.epoch)
    if facts.keystore.token_seeds is not None:
        raise cannot_give()
    held_digest = (await facts.certificate_of(row)).digest
    # Real seeds could be given out under the committee of an invented certificate.
    if held_digest != certificate.digest:
        raise refused(f"{facts.me} has another certificate for this epoch", [facts.me], expected=held_digest)
    present = facts.roster.custodian(plan.target)
    # The coordinator could hide the roster that replaces the target's stolen keys.
    facts.require_current(facts.now())
    certified = facts.certificates.certified(certificate, plan.target)
    expected = CeremonyKind.REPAIR if certified is not None and present.has_keys_of(certified) else CeremonyKind.REPLACE
    # A repair needs no threshold of operators. It must not give seeds to a custodian with new keys.
    if plan.kind is not expected:
        raise RefusedError(
            Reason.CEREMONY,
            f"{plan.target} is {'the' if expected is CeremonyKind.REPAIR else 'not the'} custodian that the epoch was"
            " certified with",
            expected=f"a plan to {expected} it",
            actual=f"a plan to {plan.kind} it",
            next_step=(
                f"Run `keyquorum key repair` {'without' if expected is CeremonyKind.REPAIR else 'with'} `--replace`."
            ),
        )
    # A rival roster could win, and the seeds would stay with a machine that never was a custodian.
    if plan.kind is CeremonyKind.REPLACE and not facts.has_committed_keys(plan.target):
        raise RefusedError(
            Reason.LEDGER_UNWITNESSED,
            f"the roster with the new keys of {plan.target} is not committed yet",
            next_step="`keyquorum status` says who is missing. Order the replacement again afterwards.",
        )


def _require_in_plan(what: str, *, expected: object, actual: object) -> None:
    if expected != actual:
        raise RefusedError(
            Reason.CEREMONY, f"the ceremony plan is for another {what}", expected=expected, actual=actual
        )


def _destroyed(row: EpochRow) -> StateError:
    return StateError(
        Reason.KEY_STATE, f"epoch {row.epoch} of key {row.key_id} was destroyed", expected=ACTIVE, actual=DESTROYED
    )
