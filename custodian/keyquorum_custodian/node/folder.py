"""Checks that the files in a custodian's folder fit together.

Invariants:

- The keystore belongs to this custodian.
- Its identity, HPKE key, witness key and TLS certificate are the ones in the roster.
- The roster is in date. It is the last one that this custodian has used, or a successor of it.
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

from keyquorum_core.ledger.cosignatures import Cosigner

__all__ = ["Checked", "check_folder", "load_roster"]


@dataclass(frozen=True, slots=True)
class Checked:
    """The roster in use, and this custodian's keys in it."""

    roster: Roster
    identity: Identity
    recipient: RecipientKey = field(repr=False)
    cosigner: Cosigner = field(repr=False)
    tls_identity: TlsFiles


def load_roster(config: CustodianConfig, now: int) -> tuple[Roster, bytes]:
    """The roster on disk and its envelope, after checking its date and the signatures of the pinned operators."""
    operators = load_operators(config.path(config.operators))
    envelope = read_bytes(config.path(config.roster), "the roster", 16 << 20)
    return open_roster(envelope, operators.identities, operators.threshold, now, cluster=config.cluster), envelope


def check_folder(config: CustodianConfig, store: Keystore, now: int) -> Checked:
    """Also stores the roster as the one in use, and switches to renewed keys that it names."""
    roster, envelope = load_roster(config, now)
    config.require_operators(roster)
    entry = roster.custodian(config.id)
    prefix = prefix_for(config, store, entry)
    identity, recipient = store.identity(prefix), store.recipient(prefix)
    cosigner = store.cosigner(witness_name(config.cluster, config.id), prefix)
    tls_identity = load_tls(config, entry.tls_certificate)
    for what, expected, actual in (
        ("id of the keystore", config.id, store.custodian_id),
        ("jurisdiction", entry.jurisdiction, config.jurisdiction),
        ("identity", entry.identity.fingerprint, identity.public.fingerprint),
        ("HPKE key", entry.hpke.hex()[-32:], recipient.public.hex()[-32:]),
        ("witness key", entry.witness_key.encode()[:80], cosigner.witness_key.encode()[:80]),
    ):
        if expected != actual:
            raise RefusedError(
                Reason.ROSTER,
                f"the {what} on disk is not the one in the roster",
                expected=expected,
                actual=actual,
                next_step="Enrol this custodian with its own card, or start it in the folder that was enrolled.",
            )
    tls_identity.current()  # raises unless the roster names the certificate
    _accept_roster(config, roster, envelope, store)
    store.keep_roster_envelope(envelope)
    if prefix and roster.cluster_id:
        keep_handover(store, roster, store.identity(), identity, now)
    take_over(config, store, entry)
    return Checked(roster, identity, recipient, cosigner, tls_identity)


def _accept_roster(config: CustodianConfig, roster: Roster, envelope: bytes, store: Keystore) -> None:
    """Store this roster as the one in use, if it is the last one that this custodian used or a successor of it.

    The versions in between, if there are any, are read from the ``rosters`` folder. Raises :class:`RefusedError`
    (``ROSTER``, ``SIGNATURE…``), ``NOT_FOUND`` or ``STORAGE``.
    """
    newest = store.newest_roster()
    if newest is None:  # for the first roster, the pinned operators' signatures are enough
        store.keep_roster(roster.digest, roster.version, roster.payload())
        return
    version, digest, payload = newest
    if roster.version < version or (roster.version == version and roster.digest != digest):
        raise RefusedError(
            Reason.ROSTER,
            "the roster on disk is older than the last one this custodian used, or contradicts it",
            expected=f"version {version} ({digest}) or newer",
            actual=f"version {roster.version} ({roster.digest})",
        )
    current = Roster.parse(payload)
    while current.version < roster.version:
        number = current.version + 1
        path = config.path(config.rosters) / f"{number}.json"
        parts = [envelope] if number == roster.version else []
        if not parts or path.exists():  # it has signatures that roster.json lacks: those of operators who left
            parts.append(read_bytes(path, f"version {number} of the roster", 16 << 20))
        current = open_successor(merge(parts, "roster", max_bytes=2 * MAX_ROSTER), current)
        require_no_decided_rival(store, current)
        store.keep_roster(current.digest, current.version, current.payload())


