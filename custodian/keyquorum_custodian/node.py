"""Builds a complete custodian from its folder, without a network. The server and the tests use it.

Opening the folder checks that the files on disk fit together, and raises an error if they do not:

- the keystore belongs to this custodian
- its identity, HPKE key, witness key and TLS certificate are the ones in the roster
- the roster is in date and not older than the last one this custodian used
- every seed of every epoch in use is the one that the epoch's certificate commits to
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

__all__ = ["Node", "assemble", "load_roster", "open_node"]

"""The kinds of signed operator documents that this custodian uses to check evidence."""
_SOON = 14 * 86400


@dataclass(slots=True)
class Node:
    """A custodian ready to serve. ``releases`` and ``refusals`` count since ``started_at`` (unix seconds)."""

    config: CustodianConfig
    keystore: Keystore
    roster: Roster
    roster_digest: str
    bulletins: Bulletins
    ledger_documents: LedgerDocuments
    collateral: KeptCollateral
    policy: CustodianPolicy
    windows: Windows
    epochs: Epochs
    older_epochs: OlderEpochs
    witness: Witness
    reader: Reader
    changes: Changes
    rosters: Rosters
    decisions: Decisions | None
    quarantine: Quarantine
    leases: Leases
    withdrawn: Withdrawn
    gate: Gate
    owners: Owners
    awaited_owners: AwaitedOwners
    added_owners: AddedOwners
    control: Control
    waiting: WaitingPeriods
    data_notices: DataNotices
    ceremonies: Ceremonies
    consents: OpenConsents
    restore_state: RestoreState
    restoration: Restoration
    operator_recovery: OperatorRecovery
    canary: Canary
    certificates: Certificates
    identity: Identity
    recipient: RecipientKey = field(repr=False)
    tls_identity: TlsFiles
    clock: Callable[[], float]
    started_at: int
    releases: int = 0
    refusals: int = 0
    _offer: bytes = b""

    @property
    def offer(self) -> bytes:
        """The card with a new TLS certificate for the next roster. Empty if the present certificate does not end soon.
        Also empty while all keys are being replaced, because their files have then replaced those of the offer."""
        return self._offer if self._offer and prepared(self.config, self.keystore) is None else b""

    def prepare_offer(self) -> None:
        """Make the :attr:`offer` when it is due. Raises ``STORAGE``."""
        if not self._offer and prepared(self.config, self.keystore) is None:
            entry = self.roster.custodian(self.config.id)
            self._offer = make_offer(self.config, entry, self.keystore.identity(), int(self.clock()))

    @property
    def trusts_development(self) -> bool:
        """Whether the accepted reference values name a development root, even if they have expired."""
        accepted = self.bulletins.accepted(REFERENCE_VALUES)
        return accepted is not None and accepted.value.trusts_development

    def warnings(self) -> list[str]:
        """Conditions that the operator should correct, one sentence or more for each."""
        out = []
        if self.trusts_development:
            out.append(
                "DEVELOPMENT HARDWARE IS TRUSTED: the reference values name a development root, so this custodian"
                " can accept evidence that software made. Never do this in production."
            )
        if (reference := self.bulletins.accepted(REFERENCE_VALUES)) is not None:
            out += reference.value.warnings()
            out += [
                f"the grace period of {what} ends on {moment(until)}; workers that still need it then get no keys"
                for what, until in reference.value.grace_periods
                if 0 <= until - self.clock() < _SOON
            ]
        if self.restore_state.restored:
            out.append(
                "RESTORED FROM A BACKUP: this custodian releases and cosigns nothing until you approve the restore and"
                " the other custodians testify; see docs/guides/custodian/restore.md."
                f" Now: {self.restoration.waits_for}"
            )
        if self.restore_state.unheard:
            out.append(
                f"RETURNED WITHOUT THE TESTIMONY OF {', '.join(self.restore_state.unheard)}: this custodian does not"
                " know yet what only they can report. It asks them as soon as they are back."
            )
        out += self.operator_recovery.warnings()
        out += [
            f"{key_id} epoch {epoch} is WITHHELD: it was destroyed after the backup, according to {', '.join(names)}"
            for (key_id, epoch), names in sorted(self.restore_state.withheld.items())
            if (row := self.keystore.epoch(key_id, epoch)) is not None and row.state != DESTROYED
        ]
        out += backup_warnings(self.keystore, self.epochs.canaries())
        if self.keystore.token_seeds is not None:
            out += self.keystore.token_seeds.warnings()
        out += leftover_warnings(self.keystore)
        out += [
            f"LEDGER ALARM {alarm.number}: proof of a {alarm.kind}. This custodian releases nothing until an operator"
            " clears the alarm; see `keyquorum-custodian ledger alarms`."
            for alarm in self.witness.open_alarms
        ]
        now, half = int(self.clock()), self.config.max_decision_age // 2
        if self.witness.log and now - self.witness.decided_at > half and self.changes.needed_roster() is None:
            late = sorted(name for name, until in self.witness.vouched_until.items() if now - until > half)
            late = late or (self.witness.vouchers.behind() if self.witness.vouchers else [])
            since = f"for {duration(now - self.witness.decided_at)}" if self.witness.decided_at else "so far"
            out.append(
                f"{since} too few custodians or witnesses have vouched for this view of"
                f" the ledger. Missing: {', '.join(late)}. After {duration(self.config.max_decision_age)} releases stop"
            )
        out += self.ledger_warnings() + self.policy.warnings()
        if self.quarantine.in_force:
            out.append(
                f"{self.quarantine.in_force} QUARANTINED: workers whose later attestation failed; see"
                " `keyquorum-custodian quarantine list`."
            )
        self.owners.all()
        out += [f"owner file {name} is skipped: {problem}" for name, problem in sorted(self.owners.broken.items())]
        out += self.awaited_owners.warnings() + self.added_owners.look()
        if (renewal := prepared(self.config, self.keystore)) is not None:
            fingerprint = renewal.card.custodian.identity.fingerprint
            out.append(
                "NEW KEYS ARE READY: this custodian uses them as soon as the roster names them;"
                f" fingerprint {fingerprint}"
            )
        if self.roster.log_key is None:
            out.append("the roster names no ledger, so this custodian releases nothing")
        if (problem := self.keystore.problem) is not None:
            out.append(f"KEYS CANNOT BE RELEASED: {problem}")
        out += tls_warnings(self.config, self.roster, self.tls_identity, now)
        out += [
            f"no {kind.name} accepted yet, so no worker gets a share; see docs/guides/custodian/acceptance.md"
            for kind in BULLETIN_KINDS
            if not self.bulletins.digest(kind.name)
        ]
        out += self.collateral.signer_warnings(self.changes)
        if clock_problem := self.policy.clock_problem():  # by the saved time, valid documents look expired
            return [clock_problem, *out, *self.ledger_documents.warnings()]
        return out + self.bulletins.warnings() + self.ledger_documents.warnings() + self.collateral.warnings()

    @property
    def current_until(self) -> int:
        """Releases stop after this moment, unless the decision time advances."""
        return self.witness.decided_at + self.config.max_decision_age

    def ledger_warnings(self) -> list[str]:
        """Warnings about waiting changes, erasures, rosters, new ledgers and an older disk. Operators see them."""
        found = self.waiting.warnings() + self.consents.warnings() + self.witness.warnings()
        found += self.restoration.warnings()
        found += self.reader.rivals.warnings() or self.rosters.warnings(self.current_until)
        return found + (self.decisions.warnings() if self.decisions else [])

    def close(self) -> None:
        """Wipe the seeds in memory and close the keystore."""
        self.epochs.wipe()
        self.keystore.close()


def open_node(
    directory: Path,
    secret: Secret,
    *,
    clock: Callable[[], float] = time.time,
    keystore: type[Keystore] = Keystore,
) -> Node:
    """Open a custodian's folder. ``secret`` opens its keystore. Raises the error of the check that failed, after
    closing the keystore."""
    config = load_config(directory)
    return assemble(config, keystore.open(config.keystore, secret, module=config.pkcs11_module), clock)


def assemble(config: CustodianConfig, store: Keystore, clock: Callable[[], float]) -> Node:
    """Build the custodian from its open keystore. Raises the errors of :func:`open_node`, after closing the
    keystore."""
    try:
        return _assemble(config, store, clock)
    except BaseException:
        store.close()
        raise


def load_roster(config: CustodianConfig, now: int) -> tuple[Roster, bytes]:
    """The roster on disk and its envelope, after checking its date and the signatures of the pinned operators."""
    operators = load_operators(config.path(config.operators))
    envelope = read_bytes(config.path(config.roster), "the roster", 16 << 20)
    return open_roster(envelope, operators.identities, operators.threshold, now, cluster=config.cluster), envelope


def _assemble(config: CustodianConfig, store: Keystore, clock: Callable[[], float]) -> Node:
    now = int(clock())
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
    digest = roster.digest
    _accept_roster(config, roster, envelope, store)
    store.keep_roster_envelope(envelope)
    if prefix and roster.cluster_id:
        keep_handover(store, roster, store.identity(), identity, now)
    take_over(config, store, entry)
    seat = Seat("custodian", config.id, config.jurisdiction)
    steady = KeptTime(clock, store)
    bulletins = _open_bulletins(config, roster, store, seat, steady)
    policy = CustodianPolicy(seat, QuorumFacts.of(roster.quorum_of()), bulletins, steady)
    certificates, restore_state = Certificates(store), RestoreState(store)
    epochs = open_epochs(store, config.id, certificates, restore_state.withheld, now)
    windows = Windows(config.cluster, config.id, identity, clock)
    witness = Witness(
        roster.log_trust(),
        cosigner,
        LedgerStore(store),
        clock,
        max_age=config.max_cosignature_age,
        max_decision_age=config.max_decision_age,
        by_ledger=bool(roster.cluster_id),
        on_alarm=_say,
        may_cosign=restore_state.require_proved,
    )
    reader = Reader(store, witness, roster.cluster_id, clock)
    reader.changes.installed = roster
    approvals, decisions = Approvals(store, (), clock), None
    new_log = NewLog(store, reader.changes, approvals, clock)
    if roster.cluster_id and witness.vouchers is not None:
        reader.transitions = decisions = Decisions(
            config.id,
            roster,
            keystore=store,
            changes=reader.changes,
            vouchers=witness.vouchers,
            new_log=new_log,
            restore_state=restore_state,
            approvals=approvals,
            clock=clock,
        )
        reader.changes.offers.append(Confirmations(roster, reader.changes, identity, clock).offers)
    signers = Signers.of(roster, config.bulletin_threshold)
    collateral = KeptCollateral(config.collateral, signers, bulletins, clock)
    appraisals = Appraisals(bulletins, config.id, windows, store, Tpms(store), config.attestation_services, collateral)
    quarantine = Quarantine(store, _say_quarantined)
    leases = Leases(store, appraisals, quarantine)
    older_list = OlderList(
        reader.changes, bulletins, store, restore_state, served_before=served_before(store, roster, config.id)
    )
    withdrawn = Withdrawn(bulletins, leases, store, older_list.require_known)
    canary = Canary()
    requests = RequestIdentities(config.directory)
    not_removed = partial(require_not_removed, bulletins, reader.changes, requests)
    owners = Owners(config.path(config.owners), partial(require_member, bulletins), not_removed)
    awaited_owners = AwaitedOwners(bulletins, owners, JoiningStore(config.directory))
    reader.changes.held_back.append(awaited_owners.held_back)
    control = Control(owners, reader.changes)
    latest_date = partial(_latest_date, store, clock)
    added_owners = AddedOwners(config, owners, control, reader.changes, latest_date)
    added_owners.look()
    gate = Gate(
        config.id,
        roster_expires_at=roster.expires_at,
        owners=owners,
        delegates=Delegates(config.id, reader.changes, control, bulletins, cache(store.recipient)),
        control=control,
        name_keys=NameKeys(owners, control, reader.changes, requests, added_owners),
        epochs=epochs,
        canary=canary,
        leases=leases,
        withdrawn=withdrawn,
        roster_digest=digest,
        appraisals=appraisals,
        windows=windows,
        policy=policy,
        quota=Quota(config.releases_per_owner_per_hour, store.releases_since(now - 3600)),
        witness=witness,
        reader=reader,
        job_starts=JobStarts(store, epochs, witness, reader.changes),
        keystore=store,
        restore_state=restore_state,
        clock=clock,
    )
    waiting = WaitingPeriods(store, reader, steady, config.waiting_period, gate.require_roster)
    no_listed_third = partial(require_no_listed_third, bulletins, reader.changes, owners, requests)
    _vouch_for_transfers(waiting, control, withdrawn, roster, reader.changes, bulletins, no_listed_third)
    waiting.words[Notice.KIND] = release_in_words
    reader.changes.offers.append(
        lambda: gate.revoked_grants.offers(reader.changes, config.id, identity, int(clock()), older_list.covered)
    )
    older_epochs = OlderEpochs(store, epochs, reader.changes)
    reader.changes.offers.append(lambda: older_epochs.offers(config.id, identity, clock))
    ceremony_seat = CeremonySeat(
        config.id,
        identity,
        roster,
        digest,
        roster.quorum_of(),
        store,
        epochs,
        certificates,
        clock,
        canary,
        restore_state,
        reader.changes,
        reader.require_current,
        gate.require_roster,
        gate.require_policy,
    )
    ceremonies = Ceremonies(ceremony_seat, policy, config.auto_approve)
    listed = (
        Owners(config.path(config.owners), partial(require_listed, bulletins), not_removed)
        if roster.cluster_id
        else owners
    )
    of_signers = Control(listed, reader.changes)
    notices = DataNotices(
        store,
        of_signers,
        withdrawn,
        members=TeamMembers(reader.changes, listed, of_signers, requests, withdrawn.require_signer),
        cluster=config.cluster,
        ledger_decides=bool(roster.cluster_id),
        me=config.id,
        identity=identity,
        clock=clock,
    )
    waiting.signer[Notice.KIND] = notices.known_signer
    following = Following(ceremony_seat, notices.keep_entered, reader.trusts_log)
    reader.changes.listeners.append(following)
    consents = OpenConsents(ceremony_seat)
    reader.changes.offers.append(consents.offers)
    ceremonies.resume()
    restoration = Restoration(
        config.id,
        identity,
        roster,
        keystore=store,
        restore_state=restore_state,
        approvals=ceremonies.approvals,
        bulletins=bulletins,
        kinds=tuple(kind.name for kind in (*BULLETIN_KINDS, REVOCATIONS)),
        own_kinds=POLICY_KINDS if config.policy_signers != config.operators else (),
        epochs=epochs,
        witness=witness,
        changes=reader.changes,
        clock=clock,
    )
    return Node(
        config=config,
        keystore=store,
        roster=roster,
        roster_digest=digest,
        bulletins=bulletins,
        ledger_documents=LedgerDocuments(config, reader.changes, bulletins, POLICY_KINDS),
        policy=policy,
        collateral=collateral,
        windows=windows,
        epochs=epochs,
        older_epochs=older_epochs,
        witness=witness,
        reader=reader,
        changes=reader.changes,
        rosters=Rosters(config, roster, store, reader.changes, approvals, clock),
        decisions=decisions,
        quarantine=quarantine,
        leases=leases,
        withdrawn=withdrawn,
        gate=gate,
        owners=owners,
        awaited_owners=awaited_owners,
        added_owners=added_owners,
        control=control,
        waiting=waiting,
        data_notices=notices,
        ceremonies=ceremonies,
        consents=consents,
        restore_state=restore_state,
        restoration=restoration,
        operator_recovery=OperatorRecovery(store, steady, reader.require_current),
        canary=canary,
        certificates=certificates,
        identity=identity,
        recipient=recipient,
        tls_identity=tls_identity,
        clock=clock,
        started_at=now,
    )


def _latest_date(store: Keystore, clock: Callable[[], float]) -> int:
    # The coordinator could date a plan ahead, and finish its ceremony only at the other custodians.
    now = int(clock())
    return max([now, *(CeremonyPlan.parse(row.plan).created_at for row in store.ceremonies(since=now - PLAN_SKEW))])


def _vouch_for_transfers(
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


def _say(alarm: Alarm) -> None:
    logger().error("LEDGER ALARM: releases stop", alarm=alarm.number, kind=alarm.kind)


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


def _say_quarantined(entry: QuarantineEntry) -> None:
    logger().error(
        "WORKER QUARANTINED: this custodian gives it no shares until an operator lifts the quarantine",
        entry=entry.number,
        subjects=list(entry.subjects),
        reason=entry.reason,
        why=entry.message,
        job=entry.job_id,
        evidence=entry.evidence_sha256,
    )


def _open_bulletins(config: CustodianConfig, roster: Roster, store: Keystore, seat: Seat, time: KeptTime) -> Bulletins:
    """The signed documents that this custodian accepts.

    Bulletins and revocations need as many operators' signatures as the roster asks for, or ``bulletin_threshold`` if
    that is more. This custodian's policies and lists need the signatures of its ``policy_signers``.
    """
    signers = load_operators(config.path(config.policy_signers), "the file of policy signers")
    operators = roster.operator_identities()
    threshold = max(roster.operator_threshold, config.bulletin_threshold)

    def in_ledger(kind: str) -> str:
        if roster.log_key is None:
            return ""
        newest = Changes(store, log_name(roster.log_key), roster.cluster_id).newest(Topic(kind))
        return "" if newest is None else newest.digest

    return Bulletins(
        config.path(config.bulletins),
        (*BULLETIN_KINDS, REVOCATIONS, ADMITTED, ISSUERS, *policy_kinds(seat)),
        cluster=config.cluster,
        cluster_id=roster.cluster_id,
        in_ledger=in_ledger,
        operators=operators,
        threshold=threshold,
        keystore=store,
        clock=time.now,
        own_signers=dict.fromkeys(POLICY_KINDS, signers),
    )
