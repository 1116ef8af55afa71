"""Refuses a roster that could commit nothing, because it needs new custodians that the coordinator cannot reach."""

from __future__ import annotations

from collections.abc import Callable, Collection

from keyquorum_core.commit_quorums import is_commit_quorum
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.operators.roster import Roster
from keyquorum_core.operators.roster_entries import RosterCustodian


def require_reached(
    before: Roster, after: Roster, serving: Collection[str], obstacle: Callable[[RosterCustodian], str]
) -> None:
    """Raises ``NO_QUORUM`` unless ``after`` works with the custodians that stay and the newcomers that are reached.

    ``serving`` are the custodians that serve now. ``obstacle`` says why a newcomer is not reached, or is empty. That
    is unverified, which loses nothing: the coordinator can always withhold a custodian's answers."""
    present = {custodian.id: custodian for custodian in before.custodians}
    newcomers = [new for new in after.custodians if _is_untried(new, present.get(new.id), serving)]
    counted = {custodian.id for custodian in after.custodians} - {custodian.id for custodian in newcomers}
    unreached = []
    for newcomer in newcomers:
        if _works_with(after, counted):
            return
        if why := obstacle(newcomer):
            unreached.append(f"{newcomer.id} {newcomer.place} ({why})")
        else:
            counted.add(newcomer.id)
    if unreached and not _works_with(after, counted):
        raise RefusedError(
            Reason.NO_QUORUM,
            "nothing was signed, because the new rule needs custodians that the coordinator has not reached:"
            f" {'; '.join(unreached)}",
            next_step="Their admins leave `keyquorum-custodian join` running, and check the address and the firewall."
            " Then apply the file again.",
        )


def _is_untried(new: RosterCustodian, old: RosterCustodian | None, serving: Collection[str]) -> bool:
    """A replacement cannot make things worse if its predecessor is lost, or if it gets an address that works."""
    return old is None or (not new.has_keys_of(old) and old.id in serving and new.address != old.address)


def _works_with(roster: Roster, custodians: Collection[str]) -> bool:
    quorum = roster.quorum_of()
    return quorum.is_qualified(custodians) and (bool(roster.independent) or is_commit_quorum(quorum, custodians))
