"""Finds the custodians whose present keys this custodian's admin may never have approved.

Invariant: the admin must approve the first time that seeds of a key go to a custodian's new keys, whatever the kind of
the ceremony.
"""

from __future__ import annotations

from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.ceremony.plan import CeremonyPlan
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_custodian.decide.ceremonies.context import CeremonyFacts


async def is_for_newcomer(facts: CeremonyFacts, plan: CeremonyPlan) -> bool:
    """Return whether a repair is the first time that this custodian gives seeds to keys that joined in a rotation."""
    if plan.kind is not CeremonyKind.REPAIR or plan.target == facts.me:
        return False
    return await _is_new(facts, plan.target, plan.key_id, plan.epoch, if_unknown=False)


async def newcomers(facts: CeremonyFacts, plan: CeremonyPlan, *, of_all_keys: bool = False) -> list[str]:
    """Return the holders of a renewed key whose keys this custodian's admin may never have approved.

    With ``of_all_keys``, also those that are new to any other key that this custodian holds.
    """
    if plan.kind is not CeremonyKind.GENERATE or plan.is_first:
        return []
    # One approval covers all keys. The coordinator could ask first about one that shows no newcomer, such as a canary.
    other_epochs = [held for held in facts.epochs.all() if held.retired_at is None] if of_all_keys else []
    epochs = {held.key_id: held.epoch for held in other_epochs} | {plan.key_id: plan.epoch}
    new_holders = []
    for name in plan.quorum.ids:
        for key_id, epoch in epochs.items():
            if await _is_new(facts, name, key_id, epoch, if_unknown=True):
                new_holders.append(name)
                break
    return new_holders


async def _is_new(facts: CeremonyFacts, name: str, key_id: str, epoch: int, *, if_unknown: bool) -> bool:
    """Return whether ``name`` has changed its keys since the key's last *generate*, and has received no seeds from this
    custodian since.
    """
    rosters = _rosters_with_keys_of(facts, name)
    for gift in facts.keystore.gifts_of(key_id):
        earlier_plan = CeremonyPlan.parse(gift.plan)
        if earlier_plan.target == name and earlier_plan.roster_digest in rosters:
            return False
    row = facts.keystore.epoch_before(key_id, epoch + 1)
    while row is not None:
        certified_plan = (await facts.work(peek_certificate, row.certificate)).plan
        if certified_plan.roster_digest not in rosters:
            return True
        # Admins approve the holders of a renewed key. A canary protects nothing.
        if certified_plan.kind is CeremonyKind.GENERATE or certified_plan.policy.canary:
            return False
        # No roster before the first one can have other keys, so the earlier epochs need not be read.
        if facts.certificates.roster(certified_plan.roster_digest).version == 1:
            return False
        row = facts.keystore.epoch_before(key_id, row.epoch)
    return if_unknown


def _rosters_with_keys_of(facts: CeremonyFacts, name: str) -> set[str]:
    """Return the digests of the latest unbroken series of rosters that contain the present keys of ``name``."""
    digests: set[str] = set()
    present = facts.roster.custodian(name)
    digest = facts.roster_digest
    while facts.keystore.roster_payload(digest) is not None:
        roster = facts.certificates.roster(digest)
        # Operators could bring back keys that were replaced after a theft.
        if not any(custodian.id == name and present.has_keys_of(custodian) for custodian in roster.custodians):
            break
        digests.add(digest)
        digest = roster.previous
    return digests
