"""Chooses, once at the start, between today's protocol and that of a cluster without a minimum cluster version.

Only a new roster can change the choice, and the custodian then starts again.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from keyquorum_core.crypto.signing import Identity
from keyquorum_core.operators.roster import Roster
from keyquorum_custodian.backup.rejoin import Restoration
from keyquorum_custodian.ceremonies.consents import OpenConsents
from keyquorum_custodian.ceremonies.context import CeremonyContext
from keyquorum_custodian.decide.owners.members import require_listed, require_member
from keyquorum_custodian.decide.release.slots import check_slots
from keyquorum_custodian.decide.views import View
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.ledger.reader import EntryReader
from keyquorum_custodian.ledger.vouchers import Vouchers
from keyquorum_custodian.legacy.ceremonies import OlderCeremonyContext, OlderConsents
from keyquorum_custodian.legacy.ledger import OlderLog, OlderReader, OlderVouchers
from keyquorum_custodian.legacy.notices import OlderNotices
from keyquorum_custodian.legacy.revoking import OlderRevoking, Revoking
from keyquorum_custodian.legacy.trust import OlderAddedOwners, OlderBulletins, OlderRestoration, refuse_slots
from keyquorum_custodian.transitions.commits import LedgerCommits
from keyquorum_custodian.transitions.rosters import keep_handover
from keyquorum_custodian.transitions.successor_ledger import SuccessorLedger
from keyquorum_custodian.trust.added_owners import AddedOwners
from keyquorum_custodian.trust.bulletins import Bulletins
from keyquorum_custodian.trust.data_notices import DataNotices


class CustodianProtocol(NamedTuple):
    """The parts that differ. The defaults are today's."""

    bulletins: type[Bulletins] = Bulletins
    vouchers: type[Vouchers] = Vouchers
    reader: type[EntryReader] = EntryReader
    new_log: type[SuccessorLedger] = SuccessorLedger
    decisions: type[LedgerCommits] | None = LedgerCommits
    added_owners: type[AddedOwners] = AddedOwners
    revoking: type[Revoking] = Revoking
    seat: type[CeremonyContext] = CeremonyContext
    consents: type[OpenConsents] = OpenConsents
    notices: type[DataNotices] = DataNotices
    restoration: type[Restoration] = Restoration
    check_slots: Callable[..., None] = check_slots
    require_notifier: Callable[[View, str, str], None] = require_listed
    """Which owners may give data notices."""
    keep_handover: Callable[[Keystore, Roster, Identity, Identity, int], None] = keep_handover


_OLDER: Final = CustodianProtocol(
    bulletins=OlderBulletins,
    vouchers=OlderVouchers,
    reader=OlderReader,
    new_log=OlderLog,
    decisions=None,
    added_owners=OlderAddedOwners,
    revoking=OlderRevoking,
    seat=OlderCeremonyContext,
    consents=OlderConsents,
    notices=OlderNotices,
    restoration=OlderRestoration,
    check_slots=refuse_slots,
    require_notifier=require_member,
    keep_handover=lambda *_: None,
)


def protocol_of(roster: Roster) -> CustodianProtocol:
    return CustodianProtocol() if roster.cluster_id else _OLDER
