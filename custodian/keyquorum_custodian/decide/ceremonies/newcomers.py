"""Finds the custodians whose present keys this custodian's admin may never have approved.

Invariant: the first seeds of a key that go to new keys need the admin's approval, whatever the ceremony is called.
"""

from __future__ import annotations

from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.ceremony.plan import CeremonyPlan
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_custodian.decide.ceremonies.context import CeremonyFacts


async def is_for_newcomer(seat: CeremonyFacts, plan: CeremonyPlan) -> bool:
    """Whether a repair is this custodian's first gift to keys that have joined the key in a rotation."""
    if plan.kind is not CeremonyKind.REPAIR or plan.target == seat.me:
        return False
    return await _is_new(seat, plan.target, plan.key_id, plan.epoch, if_unknown=False)


async def newcomers(seat: CeremonyFacts, plan: CeremonyPlan, *, of_all_keys: bool = False) -> list[str]:
    """The holders of a renewed key whose keys this custodian's admin may never have approved. With ``of_all_keys``,
    also those that are new to any other key that this custodian holds."""
    if plan.kind is not CeremonyKind.GENERATE or plan.is_first:
        return []
    # One approval covers all keys. The coordinator could ask first about one that shows no newcomer, such as a canary.
    others = [held for held in seat.epochs.all() if held.retired_at is None] if of_all_keys else []
    epochs = {held.key_id: held.epoch for held in others} | {plan.key_id: plan.epoch}
    new = []
    for name in plan.quorum.ids:
        for key_id, epoch in epochs.items():
            if await _is_new(seat, name, key_id, epoch, if_unknown=True):
                new.append(name)
                break
    return new


async def _is_new(seat: CeremonyFacts, name: str, key_id: str, epoch: int, *, if_unknown: bool) -> bool:
    """Whether ``name`` has changed its keys since the key's last *generate*, and has had no gift since."""
    rosters = _rosters_with_keys_of(seat, name)
    for gift in seat.keystore.gifts_of(key_id):
        earlier = CeremonyPlan.parse(gift.plan)
        if earlier.target == name and earlier.roster_digest in rosters:
            return False
    row = seat.keystore.epoch_before(key_id, epoch + 1)
    while row is not None:
        made = (await seat.work(peek_certificate, row.certificate)).plan
        if made.roster_digest not in rosters:
            return True
        # Admins approve the holders of a renewed key. A canary protects nothing.
        if made.kind is CeremonyKind.GENERATE or made.policy.canary:
            return False
        # No roster before the first one can have other keys, so the earlier epochs need not be read.
        if seat.certificates.roster(made.roster_digest).version == 1:
            return False
        row = seat.keystore.epoch_before(key_id, row.epoch)
    return if_unknown


def _rosters_with_keys_of(seat: CeremonyFacts, name: str) -> set[str]:
    """The digests of the last rosters that all have the present keys of this custodian."""
    found: set[str] = set()
    now = seat.roster.custodian(name)
    digest = seat.roster_digest
    while seat.keystore.roster_payload(digest) is not None:
        roster = seat.certificates.roster(digest)
        # Operators could bring back keys that were replaced after a theft.
        if not any(each.id == name and now.has_keys_of(each) for each in roster.custodians):
            break
        found.add(digest)
        digest = roster.previous
    return found
