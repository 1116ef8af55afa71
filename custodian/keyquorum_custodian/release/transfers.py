"""When this custodian counts a transfer's waiting period, and vouches for its end (docs/spec/transfer.md).

Invariant: it vouches only for a transfer whose names it knows, whose heir has accepted, and whose signers are neither
revoked nor removed. The ledger alone knows no owners.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cache, partial
from pathlib import Path

from keyquorum_core.attestation.reference import REFERENCE_VALUES
from keyquorum_core.ceremony.plan import CeremonyPlan
from keyquorum_core.ceremony.states import PLAN_SKEW
from keyquorum_core.changes import transfers
from keyquorum_core.changes.owners import Notice
from keyquorum_core.changes.topics import Topic
from keyquorum_core.changes.transfers import Transfer
from keyquorum_core.collateral.bundle import Signers
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity, merge
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.joining.documents import ADMITTED
from keyquorum_core.ledger.log_keys import log_name
from keyquorum_core.ledger.witness_keys import witness_name
from keyquorum_core.operators.bulletin import Bulletin
from keyquorum_core.operators.roster import MAX_ROSTER, Roster, open_roster
from keyquorum_core.operators.succession import open_successor
from keyquorum_core.policy.facts import QuorumFacts, Seat
from keyquorum_core.revocations import REVOCATIONS
from keyquorum_core.workloads import ISSUERS
from keyquorum_custodian.backup.records import backup_warnings
from keyquorum_custodian.backup.rejoin import Restoration
from keyquorum_custodian.canary import Canary
from keyquorum_custodian.ceremonies.consents import OpenConsents
from keyquorum_custodian.ceremonies.context import CeremonySeat
from keyquorum_custodian.ceremonies.following import Following
from keyquorum_custodian.ceremonies.steps import Ceremonies
from keyquorum_custodian.config import CustodianConfig, load_config
from keyquorum_custodian.keys.certificates import Certificates
from keyquorum_custodian.keys.epochs import Epochs, open_epochs
from keyquorum_custodian.keystore.records import DESTROYED
from keyquorum_custodian.keystore.restore_state import RestoreState
from keyquorum_custodian.keystore.sealing.schemes import Secret
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.keystore.token_cleanup import leftover_warnings
from keyquorum_custodian.ledger.changes import Changes
from keyquorum_custodian.ledger.reader import Reader
from keyquorum_custodian.ledger.rivals import require_no_decided_rival
from keyquorum_custodian.ledger.store import Alarm, LedgerStore
from keyquorum_custodian.ledger.waiting import WaitingPeriods
from keyquorum_custodian.ledger.witness import Witness
from keyquorum_custodian.legacy.old_epochs import OlderEpochs
from keyquorum_custodian.legacy.older_list import OlderList
from keyquorum_custodian.legacy.upgrade import served_before
from keyquorum_custodian.release.appraisals import Appraisals
from keyquorum_custodian.release.delegates import Delegates
from keyquorum_custodian.release.gate import Gate
from keyquorum_custodian.release.job_starts import JobStarts
from keyquorum_custodian.release.leases import Leases
from keyquorum_custodian.release.policy import POLICY_KINDS, CustodianPolicy, KeptTime, policy_kinds
from keyquorum_custodian.release.quarantine import Quarantine, QuarantineEntry
from keyquorum_custodian.release.quota import Quota
from keyquorum_custodian.release.revocations import Withdrawn
from keyquorum_custodian.release.tpm_counters import Tpms
from keyquorum_custodian.release.windows import Windows
from keyquorum_custodian.renewal import prefix_for, prepared, take_over
from keyquorum_custodian.tls_files import load_tls, make_offer, tls_warnings
from keyquorum_custodian.transitions.confirmations import Confirmations
from keyquorum_custodian.transitions.continuation import NewLog
from keyquorum_custodian.transitions.decisions import Decisions
from keyquorum_custodian.transitions.rosters import Rosters, keep_handover
from keyquorum_custodian.trust.added_owners import AddedOwners
from keyquorum_custodian.trust.approvals import Approvals
from keyquorum_custodian.trust.awaited_owners import AwaitedOwners
from keyquorum_custodian.trust.bulletins import BULLETIN_KINDS, Bulletins
from keyquorum_custodian.trust.collateral import KeptCollateral
from keyquorum_custodian.trust.control import Control
from keyquorum_custodian.trust.data_notices import DataNotices, release_in_words
from keyquorum_custodian.trust.holders import RequestIdentities
from keyquorum_custodian.trust.ledger_documents import LedgerDocuments
from keyquorum_custodian.trust.members import (
    require_listed,
    require_member,
    require_no_listed_third,
    require_not_removed,
)
from keyquorum_custodian.trust.name_keys import NameKeys
from keyquorum_custodian.trust.operator_recovery import OperatorRecovery
from keyquorum_custodian.trust.owners import Owners, load_operators
from keyquorum_custodian.trust.team_members import TeamMembers
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.joining.memory import JoiningStore
from keyquorum_runtime.system.logs import logger
from keyquorum_runtime.timestamps import duration, moment
from keyquorum_runtime.tls.tls_files import TlsFiles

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


