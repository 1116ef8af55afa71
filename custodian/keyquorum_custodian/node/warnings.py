"""What a custodian's status tells its admin to correct."""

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

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from keyquorum_custodian.node.parts import Node

__all__ = ["warnings_of"]

_SOON = 14 * 86400


def warnings_of(node: Node) -> list[str]:
    out = _of_reference_values(node) + _of_restore(node) + _of_keystore(node) + _of_witness(node)
    out += node.ledger_warnings() + node.policy.warnings()
    if node.quarantine.in_force:
        out.append(
            f"{node.quarantine.in_force} QUARANTINED: workers whose later attestation failed; see"
            " `keyquorum-custodian quarantine list`."
        )
    node.owners.all()
    out += [f"owner file {name} is skipped: {problem}" for name, problem in sorted(node.owners.broken.items())]
    out += node.awaited_owners.warnings() + node.added_owners.look()
    if (renewal := prepared(node.config, node.keystore)) is not None:
        fingerprint = renewal.card.custodian.identity.fingerprint
        out.append(
            "NEW KEYS ARE READY: this custodian uses them as soon as the roster names them;"
            f" fingerprint {fingerprint}"
        )
    if node.roster.log_key is None:
        out.append("the roster names no ledger, so this custodian releases nothing")
    if (problem := node.keystore.problem) is not None:
        out.append(f"KEYS CANNOT BE RELEASED: {problem}")
    out += tls_warnings(node.config, node.roster, node.tls_identity, int(node.clock()))
    out += [
        f"no {kind.name} accepted yet, so no worker gets a share; see docs/guides/custodian/acceptance.md"
        for kind in BULLETIN_KINDS
        if not node.bulletins.digest(kind.name)
    ]
    out += node.collateral.signer_warnings(node.changes)
    if clock_problem := node.policy.clock_problem():  # by the saved time, valid documents look expired
        return [clock_problem, *out, *node.ledger_documents.warnings()]
    return out + node.bulletins.warnings() + node.ledger_documents.warnings() + node.collateral.warnings()


def _of_reference_values(node: Node) -> list[str]:
    out: list[str] = []
    if node.trusts_development:
        out.append(
            "DEVELOPMENT HARDWARE IS TRUSTED: the reference values name a development root, so this custodian"
            " can accept evidence that software made. Never do this in production."
        )
    if (reference := node.bulletins.accepted(REFERENCE_VALUES)) is not None:
        out += reference.value.warnings()
        out += [
            f"the grace period of {what} ends on {moment(until)}; workers that still need it then get no keys"
            for what, until in reference.value.grace_periods
            if 0 <= until - node.clock() < _SOON
        ]
    return out


def _of_restore(node: Node) -> list[str]:
    out: list[str] = []
    if node.restore_state.restored:
        out.append(
            "RESTORED FROM A BACKUP: this custodian releases and cosigns nothing until you approve the restore and"
            " the other custodians testify; see docs/guides/custodian/restore.md."
            f" Now: {node.restoration.waits_for}"
        )
    if node.restore_state.unheard:
        out.append(
            f"RETURNED WITHOUT THE TESTIMONY OF {', '.join(node.restore_state.unheard)}: this custodian does not"
            " know yet what only they can report. It asks them as soon as they are back."
        )
    out += node.operator_recovery.warnings()
    out += [
        f"{key_id} epoch {epoch} is WITHHELD: it was destroyed after the backup, according to {', '.join(names)}"
        for (key_id, epoch), names in sorted(node.restore_state.withheld.items())
        if (row := node.keystore.epoch(key_id, epoch)) is not None and row.state != DESTROYED
    ]
    return out


def _of_keystore(node: Node) -> list[str]:
    out: list[str] = []
    out += backup_warnings(node.keystore, node.epochs.canaries())
    if node.keystore.token_seeds is not None:
        out += node.keystore.token_seeds.warnings()
    out += leftover_warnings(node.keystore)
    return out


def _of_witness(node: Node) -> list[str]:
    out: list[str] = []
    out += [
        f"LEDGER ALARM {alarm.number}: proof of a {alarm.kind}. This custodian releases nothing until an operator"
        " clears the alarm; see `keyquorum-custodian ledger alarms`."
        for alarm in node.witness.open_alarms
    ]
    now, half = int(node.clock()), node.config.max_decision_age // 2
    if node.witness.log and now - node.witness.decided_at > half and node.changes.needed_roster() is None:
        late = sorted(name for name, until in node.witness.vouched_until.items() if now - until > half)
        late = late or (node.witness.vouchers.behind() if node.witness.vouchers else [])
        since = f"for {duration(now - node.witness.decided_at)}" if node.witness.decided_at else "so far"
        out.append(
            f"{since} too few custodians or witnesses have vouched for this view of"
            f" the ledger. Missing: {', '.join(late)}. After {duration(node.config.max_decision_age)} releases stop"
        )
    return out


