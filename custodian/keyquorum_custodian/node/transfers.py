"""When this custodian counts a transfer's waiting period, and vouches for its end (docs/spec/transfer.md).

Invariant: it vouches only for a transfer whose names it knows, whose heir has accepted, and whose signers are neither
revoked nor removed. The ledger alone knows no owners.
"""

from __future__ import annotations

from collections.abc import Callable

from keyquorum_core.changes import transfers
from keyquorum_core.changes.transfers import Transfer
from keyquorum_core.joining.documents import ADMITTED
from keyquorum_core.operators.bulletin import Bulletin
from keyquorum_core.operators.roster import Roster
from keyquorum_custodian.ledger.changes import Changes
from keyquorum_custodian.ledger.waiting import WaitingPeriods
from keyquorum_custodian.release.revocations import Withdrawn
from keyquorum_custodian.trust.bulletins import Bulletins
from keyquorum_custodian.trust.control import Control

__all__ = ["vouch_for_transfers"]


def vouch_for_transfers(
    waiting: WaitingPeriods,
    control: Control,
    withdrawn: Withdrawn,
    roster: Roster,
    changes: Changes,
    bulletins: Bulletins,
    no_listed_third: Callable[[Transfer], None],
) -> None:
    def verified(change: Bulletin) -> Transfer:
        found = Transfer.read(change)
        # The coordinator could let the list of members expire, so that every name looks free.
        bulletins.find(ADMITTED)
        if found.by_operators:
            # The coordinator could keep the roster that replaces stolen operators' keys out of the ledger.
            # Or it could enter that roster, and collect the words of the custodians that have not installed it.
            for each in (roster, *changes.later_rosters()):
                transfers.open_transfer(changes.content(change.digest), each)
        return found

    def require_credible(change: Bulletin) -> None:
        control.require_credible(found := verified(change))
        no_listed_third(found)

    def require_same_holder(change: Bulletin) -> None:
        # The heir could wait until the name's next owner has left, and get that owner's keys.
        control.require_no_third(found := Transfer.read(change))
        if found.heir != found.owner:  # otherwise the heir's own request is listed before its keys come
            no_listed_third(found)

    def require_standing(change: Bulletin) -> None:
        found, revocations = verified(change), withdrawn.current()
        # The coordinator could keep a revocation out of the ledger. This custodian's admin can install it by hand.
        revocations.require_standing("owner", found.heir_fingerprint)
        if not found.by_operators:
            revocations.require_standing("owner", found.identity.fingerprint)
        # The name can have got an owner since the count began.
        control.require_no_third(found)
        # Each content enters only once, so this custodian's word must not come too early and be void.
        control.require_accepted(change)

    def words(change: Bulletin) -> str:
        return Transfer.read(change).words() + ("" if control.is_accepted(change) else ", not accepted by the heir yet")

    waiting.to_begin[transfers.KIND] = require_credible
    waiting.to_continue[transfers.KIND] = require_same_holder
    waiting.to_end[transfers.KIND] = require_standing
    waiting.words[transfers.KIND] = words
