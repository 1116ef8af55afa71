"""Describes what a ceremony would change at this custodian, for the operator who approves it."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from keyquorum_core.ceremony.plan import CeremonyPlan
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.operators.roster_entries import RosterCustodian
from keyquorum_core.times import duration, moment
from keyquorum_custodian.backup.records import still_contained
from keyquorum_custodian.ceremonies.context import CeremonyContext
from keyquorum_custodian.decide.ceremonies.approval import follows_roster
from keyquorum_custodian.decide.records import ApprovalRow
from keyquorum_custodian.decide.replacements import gets_seeds, renewals_for, renews_keys
from keyquorum_custodian.trust.data_notices import dependents

_MAX_OWNERS = 10_000


def asked_by(signers: tuple[str, ...]) -> str:
    """Who ordered the ceremony, in words."""
    return f"operators {', '.join(signers)}" if signers else "the key's own policy"


def as_of_now(context: CeremonyContext, request: ApprovalRow) -> ApprovalRow:
    """The request, with what an erasure would destroy now. Other requests stay as they are."""
    row = context.keystore.ceremony(request.request_id)
    if row is None or row.kind is not CeremonyKind.DESTROY:
        return request
    plan = CeremonyPlan.parse(row.plan)
    if (plan.digest, plan.roster_digest) != (request.subject, context.roster_digest):
        return request
    # The coordinator could ask first, and only then enter an owner's notice.
    lines = difference(context, plan)
    try:
        context.require_current(context.now())
    except KeyquorumError:
        lines.append("! this custodian is behind the ledger, so it can lack registrations")
    return replace(request, difference=tuple(lines))


def difference(context: CeremonyContext, plan: CeremonyPlan, newcomers: Collection[str] = ()) -> list[str]:
    """The changes, one per line: ``-`` marks what is there now, ``+`` what would replace it, ``!`` a warning."""
    key = f"key {plan.key_id}"
    lines = [f"{plan.kind}: {key} epoch {plan.epoch}, ordered {moment(plan.created_at)}"]
    lines.append(f"roster: version {context.roster.version}, {plan.roster_digest}")
    if plan.kind is CeremonyKind.DESTROY:
        return lines + _destroyed(context, plan)
    if plan.kind is CeremonyKind.REPLACE:
        return lines + _replaced(context, plan)
    if plan.target in newcomers:
        lines.append(f"+ {_who(context.roster.custodian(plan.target))}")
        return [*lines, "! it has new keys, and gets seeds of this key from your custodian for the first time"]
    if plan.kind is CeremonyKind.REPAIR:
        return [*lines, f"custodian {plan.target} gets its seeds of this epoch back from the other custodians"]
    # The coordinator could leave this custodian out of a rotation, so that the return to a weaker policy is not shown.
    followed = context.predecessor(plan)
    if followed is None:
        if not plan.is_first:
            lines.append("! this custodian does not know the epoch before: compare with `keyquorum key show`")
        what = "a new key" if plan.is_first else "a new epoch"
        lines += [f"+ {key}: {what}, {plan.quorum.words()}", f"+ policy: {_policy(plan)}"]
        return lines if plan.is_first else [*lines, *(f"+ {_who(each)}" for each in context.roster.custodians)]
    before = followed.plan
    held = context.keystore.epoch(plan.key_id, before.epoch)
    lines.append(f"- {key} epoch {before.epoch}: {'not held here,' if held is None else held.state} becomes retired")
    lines.append(f"+ {key} epoch {plan.epoch}: active, used by new jobs")
    for what, old, new in (
        ("quorum", before.quorum.words(), plan.quorum.words()),
        ("committee", _committee(before), _committee(plan)),
        ("suite", before.suite, plan.suite),
        ("policy", _policy(before), _policy(plan)),
    ):
        if old != new:
            lines += [f"- {what}: {old}", f"+ {what}: {new}"]
    lines += _new_holders(context, plan, before, newcomers)
    return [*lines, renews_keys(context.roster)] if follows_roster(context, plan) else lines


def _new_holders(
    context: CeremonyContext, plan: CeremonyPlan, before: CeremonyPlan, newcomers: Collection[str]
) -> list[str]:
    """The fingerprints that the admin must compare: all of them, if this custodian lacks the earlier roster."""
    is_known = context.keystore.roster_payload(before.roster_digest) is not None
    earlier = context.certificates.roster(before.roster_digest).custodians if is_known else ()
    held = {(each.id, each.identity) for each in earlier if each.id in before.quorum.ids}
    present = (each for each in context.roster.custodians if each.id in plan.quorum.ids)
    # A rotation can have certified new keys without any admin.
    return [f"+ {_who(each)}" for each in present if each.id in newcomers or (each.id, each.identity) not in held]


def _destroyed(context: CeremonyContext, plan: CeremonyPlan) -> list[str]:
    row = context.keystore.epoch(plan.key_id, plan.epoch)
    count = len(plan.quorum.indices_of(context.me)) if row is not None and context.me in plan.quorum.ids else 0
    state = row.state if row is not None else "not held here"
    # The coordinator could invent so many owners that the admin's command cannot read this request.
    owners = sorted(dependents(context.keystore, plan.key_id, plan.epoch), key=lambda each: not each.is_known)
    shown = [*owners[:_MAX_OWNERS], f"{len(owners) - _MAX_OWNERS} more owners"] if owners[_MAX_OWNERS:] else owners
    return [
        f"- key {plan.key_id} epoch {plan.epoch}: {state}, certificate {plan.certificate}",
        f"- {count} seeds at this custodian, and all seeds of the epoch at every other custodian",
        "! data encrypted under this epoch can never be decrypted again",
        *(f"! still registered: {each}" for each in shown),
        *(f"! {line}" for line in still_contained(context.keystore, plan.key_id, plan.epoch)),
    ]


def _replaced(context: CeremonyContext, plan: CeremonyPlan) -> list[str]:
    row = context.keystore.epoch(plan.key_id, plan.epoch)
    lines = []
    if row is not None:
        then = context.certificates.certified(context.certificates.open_now(row.certificate), plan.target)
        lines = [f"- {_who(then)}"] if then is not None else []
    lines.append(f"+ {_who(context.roster.custodian(plan.target))}")
    lines += [gets_seeds(context.roster, plan.target), "! this one approval covers all keys and epochs"]
    return lines if plan.quorum == context.quorum else lines + renewals_for(context.roster)


def _who(custodian: RosterCustodian) -> str:
    return (
        f"custodian {custodian.id} ({custodian.jurisdiction}) {custodian.place},"
        f" fingerprint {custodian.identity.fingerprint}"
    )


def _committee(plan: CeremonyPlan) -> str:
    return ", ".join(f"{each.id} ({each.jurisdiction})" for each in plan.quorum.committee)


def _policy(plan: CeremonyPlan) -> str:
    return ", ".join(_setting(name, getattr(plan.policy, name)) for name in sorted(plan.policy.as_dict()))


def _setting(name: str, value: int | None) -> str:
    if value is None:
        return f"{name.removesuffix('_seconds')} forever"
    if value and name.endswith("_seconds"):
        return f"{name.removesuffix('_seconds')} {duration(value)}"
    return f"{name} {str(value).lower()}"
