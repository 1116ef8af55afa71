"""Connects the parts of a custodian. The ledger calls its listeners in the order in which they are added here."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path

from keyquorum_core.ceremony.plan import CeremonyPlan
from keyquorum_core.ceremony.states import PLAN_SKEW
from keyquorum_core.changes import transfers
from keyquorum_core.changes.owners import Notice
from keyquorum_core.changes.topics import Topic
from keyquorum_core.collateral.bundle import Signers
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.joining.documents import ADMITTED
from keyquorum_core.ledger.log_keys import log_name
from keyquorum_core.operators.roster import Roster
from keyquorum_core.policy.facts import QuorumFacts, Seat
from keyquorum_core.revocations import REVOCATIONS
from keyquorum_core.workloads import ISSUERS
from keyquorum_custodian.backup.rejoin import Restoration
from keyquorum_custodian.canary import Canary
from keyquorum_custodian.ceremonies.consents import OpenConsents
from keyquorum_custodian.ceremonies.following import Following
from keyquorum_custodian.ceremonies.steps import Ceremonies
from keyquorum_custodian.config import CustodianConfig, load_config
from keyquorum_custodian.decide.owners.control import Control
from keyquorum_custodian.decide.owners.members import require_listed, require_member, require_not_removed
from keyquorum_custodian.decide.owners.team_members import TeamMembers
from keyquorum_custodian.decide.owners.vouching import Vouching
from keyquorum_custodian.decide.release.checks import Checks
from keyquorum_custodian.decide.release.data_sets import DataSets
from keyquorum_custodian.decide.release.delegates import Delegates
from keyquorum_custodian.decide.release.own import Own
from keyquorum_custodian.decide.release.policy import policy_kinds
from keyquorum_custodian.decide.release.quota import Quota
from keyquorum_custodian.decide.release.rights import Rights
from keyquorum_custodian.decide.views import Sources, View
from keyquorum_custodian.keys.certificates import Certificates
from keyquorum_custodian.keys.data_epochs import DataEpochs
from keyquorum_custodian.keys.epochs import open_epochs
from keyquorum_custodian.keystore.restore_state import RestoreState
from keyquorum_custodian.keystore.sealing.schemes import Secret
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.ledger.changes import Changes
from keyquorum_custodian.ledger.store import Alarm, LedgerStore
from keyquorum_custodian.ledger.waiting import WaitingPeriods
from keyquorum_custodian.ledger.witness import Witness
from keyquorum_custodian.legacy.old_epochs import OlderEpochs
from keyquorum_custodian.legacy.older_list import OlderList
from keyquorum_custodian.legacy.protocol import protocol_of
from keyquorum_custodian.legacy.revoked_grants import RevokedGrants
from keyquorum_custodian.legacy.upgrade import served_before
from keyquorum_custodian.node.folder import check_folder
from keyquorum_custodian.node.parts import Node
from keyquorum_custodian.release.appraisals import Appraisals
from keyquorum_custodian.release.gate import Gate
from keyquorum_custodian.release.job_starts import JobStarts
from keyquorum_custodian.release.leases import Leases
from keyquorum_custodian.release.policy import POLICY_KINDS, CustodianPolicy, KeptTime
from keyquorum_custodian.release.quarantine import Quarantine, QuarantineEntry
from keyquorum_custodian.release.revocations import Withdrawn
from keyquorum_custodian.release.tpm_counters import Tpms
from keyquorum_custodian.release.windows import Windows
from keyquorum_custodian.transitions.confirmations import Confirmations
from keyquorum_custodian.transitions.continuation import NewLog
from keyquorum_custodian.transitions.decisions import Decisions
from keyquorum_custodian.transitions.rosters import Rosters
from keyquorum_custodian.trust.added_owners import AddedOwners
from keyquorum_custodian.trust.approvals import Approvals
from keyquorum_custodian.trust.awaited_owners import AwaitedOwners
from keyquorum_custodian.trust.bulletins import BULLETIN_KINDS, Bulletins
from keyquorum_custodian.trust.collateral import KeptCollateral
from keyquorum_custodian.trust.data_notices import needing, release_in_words
from keyquorum_custodian.trust.holders import RequestIdentities
from keyquorum_custodian.trust.ledger_documents import LedgerDocuments
from keyquorum_custodian.trust.operator_recovery import OperatorRecovery
from keyquorum_custodian.trust.owners import Owners, load_operators
from keyquorum_runtime.joining.memory import JoiningStore
from keyquorum_runtime.system.logs import logger

__all__ = ["assemble", "open_node"]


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
        return _Assembly(config, store, clock).node()
    except BaseException:
        store.close()
        raise


class _Assembly:
    """Each step uses only the parts of the steps before it."""

    def __init__(self, config: CustodianConfig, store: Keystore, clock: Callable[[], float]) -> None:
        self.config = config
        self.store = store
        self.clock = clock
        self.now = int(clock())
        self.own = check_folder(config, store, self.now)
        self.roster = self.own.roster
        self.protocol = protocol_of(self.roster)
        self._open_documents()
        self._open_keys()
        self._open_ledger()
        self._open_views()
        self._open_workers()
        self._open_owners()
        self._open_gate()
        self._open_waiting_periods()
        self._open_legacy()
        self._open_ceremonies()
        self._open_notices()

    def _open_documents(self) -> None:
        config = self.config
        self.policy_seat = Seat("custodian", config.id, config.jurisdiction)
        self.steady = KeptTime(self.clock, self.store)
        self.bulletins = _open_bulletins(config, self.roster, self.store, self.policy_seat, self.steady)

    def _open_keys(self) -> None:
        self.certificates = Certificates(self.store)
        self.restore_state = RestoreState(self.store)
        self.epochs = open_epochs(self.store, self.config.id, self.certificates, self.restore_state.withheld, self.now)
        self.windows = Windows(self.config.cluster, self.config.id, self.own.identity, self.clock)
        self.canary = Canary()

    def _open_ledger(self) -> None:
        roster = self.roster
        self.witness = Witness(
            roster.log_trust(),
            self.own.cosigner,
            LedgerStore(self.store),
            self.clock,
            max_age=self.config.max_cosignature_age,
            max_decision_age=self.config.max_decision_age,
            by_ledger=self.protocol.by_ledger,
            on_alarm=_say,
            may_cosign=self.restore_state.require_proved,
        )
        self.reader = self.protocol.reader(self.store, self.witness, roster.cluster_id, self.clock)
        self.changes = self.reader.changes
        self.changes.installed = roster
        self.approvals = Approvals(self.store, (), self.clock)
        self.decisions: Decisions | None = None
        new_log = NewLog(self.store, self.changes, self.approvals, self.clock)
        if self.protocol.by_ledger and self.witness.vouchers is not None:
            self.reader.transitions = self.decisions = Decisions(
                self.config.id,
                roster,
                keystore=self.store,
                changes=self.changes,
                vouchers=self.witness.vouchers,
                new_log=new_log,
                restore_state=self.restore_state,
                approvals=self.approvals,
                clock=self.clock,
            )
            self.changes.offers.append(Confirmations(roster, self.changes, self.own.identity, self.clock).offers)

    def _open_views(self) -> None:
        self.sources = Sources(self.changes, self.bulletins, self.roster)
        quorum = QuorumFacts.of(self.roster.quorum_of())
        self.policy = CustodianPolicy(self.policy_seat, quorum, self.sources, self.bulletins, self.steady)

    def _open_workers(self) -> None:
        config = self.config
        store = self.store
        signers = Signers.of(self.roster, config.bulletin_threshold)
        self.collateral = KeptCollateral(config.collateral, signers, self.bulletins, self.clock)
        self.appraisals = Appraisals(
            self.sources,
            config.id,
            self.windows,
            store,
            Tpms(store),
            config.attestation_services,
            self.collateral,
            partial(self.bulletins.digest, "policy"),
        )
        self.quarantine = Quarantine(store, _say_quarantined)
        self.leases = Leases(store, self.appraisals, self.quarantine)
        has_served = served_before(store, self.roster, config.id)
        self.older_list = OlderList(self.changes, self.bulletins, store, self.restore_state, served_before=has_served)
        self.withdrawn = Withdrawn(self.sources, self.bulletins, self.leases, store, self.older_list.require_known)

    def _open_owners(self) -> None:
        self.requests = RequestIdentities(self.config.directory)
        self.owners = self._owners(require_member)
        self.awaited_owners = AwaitedOwners(self.bulletins, self.owners, JoiningStore(self.config.directory))
        self.changes.held_back.append(self.awaited_owners.held_back)
        self.control = Control(self.owners, self.sources)
        latest_date = partial(_latest_date, self.store, self.clock)
        self.added_owners = AddedOwners(self.config, self.owners, self.control, self.changes, latest_date)
        self.added_owners.look()

    def _owners(self, require: Callable[[View, str, str], None]) -> Owners:
        views = partial(self.sources.views, ADMITTED)

        def listed(name: str, request: str) -> None:
            views().require(lambda view: require(view, name, request))

        def not_removed(name: str, identity: PublicIdentity) -> None:
            views().require(lambda view: require_not_removed(view, name, identity, self.requests))

        return Owners(self.config.path(self.config.owners), listed, not_removed)

    def _open_gate(self) -> None:
        me = self.config.id
        store = self.store
        own = Own(
            id=me,
            epochs=self.epochs,
            restored=self.restore_state,
            witness=self.witness,
            withdrawn=self.withdrawn,
            requests=self.requests,
            added=self.added_owners,
            quota=Quota(self.config.releases_per_owner_per_hour, store.releases_since(self.now - 3600)),
            has_answered=store.has_release,
        )
        self.revoked_grants = RevokedGrants(store, self.control, int(self.clock()))
        rights = Rights(self.control, self.revoked_grants)
        data_epochs = DataEpochs(me, self.epochs, self.restore_state, self.changes, self.sources)
        checks = Checks(
            own=own,
            control=self.control,
            delegates=Delegates(me, self.control, cache(store.recipient)),
            starts=JobStarts(store, self.epochs, self.witness, self.changes),
            leases=self.leases,
            policy=self.policy,
            rights=rights,
            data_sets=DataSets(self.control, data_epochs, rights),
            runs=self.reader.runs,
            drill=self.canary.at_gate,
        )
        self.gate = Gate(
            checks,
            data_epochs=data_epochs,
            canary=self.canary,
            leases=self.leases,
            windows=self.windows,
            witness=self.witness,
            reader=self.reader,
            keystore=store,
            clock=self.clock,
        )

    def _open_waiting_periods(self) -> None:
        self.waiting = waiting = WaitingPeriods(
            self.store, self.reader, self.steady, self.config.waiting_period, self.gate.require_roster
        )
        self.vouching = Vouching(self.control, self.requests, self.withdrawn.current)
        waiting.to_begin[transfers.KIND] = self.vouching.check_begin
        waiting.to_continue[transfers.KIND] = self.vouching.check_continue
        waiting.to_end[transfers.KIND] = self.vouching.check_end
        waiting.words[transfers.KIND] = self.vouching.words
        waiting.words[Notice.KIND] = release_in_words

    def _open_legacy(self) -> None:
        me = self.config.id
        identity = self.own.identity
        grants = self.revoked_grants
        self.older_epochs = OlderEpochs(self.store, self.epochs, self.changes)
        self.changes.offers += [
            lambda: grants.offers(self.changes, me, identity, int(self.clock()), self.older_list.covered),
            lambda: self.older_epochs.offers(me, identity, self.clock),
        ]

    def _open_ceremonies(self) -> None:
        self.seat = self.protocol.seat(
            me=self.config.id,
            identity=self.own.identity,
            roster=self.roster,
            roster_digest=self.roster.digest,
            quorum=self.roster.quorum_of(),
            sources=self.sources,
            changes=self.changes,
            keystore=self.store,
            epochs=self.epochs,
            certificates=self.certificates,
            clock=self.clock,
            canary=self.canary,
            restore_state=self.restore_state,
            needing=partial(needing, self.store),
            require_current=self.reader.require_current,
            require_roster=self.gate.require_roster,
            require_policy=self.gate.checks.require_policy,
        )
        self.ceremonies = Ceremonies(self.seat, self.policy, self.config.auto_approve)
        self.consents = OpenConsents(self.seat)
        self.changes.offers.append(self.consents.offers)

    def _open_notices(self) -> None:
        listed = self._owners(require_listed) if self.protocol.by_ledger else self.owners
        of_signers = Control(listed, self.sources)
        self.notices = self.protocol.notices(
            self.store,
            of_signers,
            self.withdrawn,
            members=TeamMembers(of_signers, self.requests, self.withdrawn.require_signer),
            cluster=self.config.cluster,
            me=self.config.id,
            identity=self.own.identity,
            clock=self.clock,
        )
        self.waiting.signer[Notice.KIND] = self.notices.known_signer
        self.changes.listeners.append(Following(self.seat, self.notices.keep_entered, self.reader.trusts_log))

    def _restoration(self) -> Restoration:
        return Restoration(
            self.config.id,
            self.own.identity,
            self.roster,
            keystore=self.store,
            restore_state=self.restore_state,
            approvals=self.ceremonies.approvals,
            bulletins=self.bulletins,
            kinds=tuple(kind.name for kind in (*BULLETIN_KINDS, REVOCATIONS)),
            own_kinds=POLICY_KINDS if self.config.policy_signers != self.config.operators else (),
            epochs=self.epochs,
            witness=self.witness,
            changes=self.changes,
            clock=self.clock,
        )

    def node(self) -> Node:
        """Also finishes the erasures that a crash has interrupted, and applies the ledger's documents."""
        self.ceremonies.resume()
        return Node(
            config=self.config,
            keystore=self.store,
            roster=self.roster,
            roster_digest=self.roster.digest,
            restoration=self._restoration(),
            ledger_documents=LedgerDocuments(self.config, self.changes, self.bulletins, POLICY_KINDS),
            rosters=Rosters(self.config, self.roster, self.store, self.changes, self.approvals, self.clock),
            operator_recovery=OperatorRecovery(self.store, self.steady, self.reader.require_current),
            data_notices=self.notices,
            identity=self.own.identity,
            recipient=self.own.recipient,
            tls_identity=self.own.tls_identity,
            started_at=self.now,
            bulletins=self.bulletins,
            policy=self.policy,
            collateral=self.collateral,
            windows=self.windows,
            epochs=self.epochs,
            older_epochs=self.older_epochs,
            witness=self.witness,
            reader=self.reader,
            changes=self.changes,
            decisions=self.decisions,
            quarantine=self.quarantine,
            leases=self.leases,
            withdrawn=self.withdrawn,
            gate=self.gate,
            sources=self.sources,
            appraisals=self.appraisals,
            revoked_grants=self.revoked_grants,
            vouching=self.vouching,
            owners=self.owners,
            awaited_owners=self.awaited_owners,
            added_owners=self.added_owners,
            control=self.control,
            waiting=self.waiting,
            ceremonies=self.ceremonies,
            consents=self.consents,
            restore_state=self.restore_state,
            canary=self.canary,
            certificates=self.certificates,
            clock=self.clock,
        )


def _latest_date(store: Keystore, clock: Callable[[], float]) -> int:
    # The coordinator could date a plan ahead, and finish its ceremony only at the other custodians.
    now = int(clock())
    return max([now, *(CeremonyPlan.parse(row.plan).created_at for row in store.ceremonies(since=now - PLAN_SKEW))])


def _say(alarm: Alarm) -> None:
    logger().error("LEDGER ALARM: releases stop", alarm=alarm.number, kind=alarm.kind)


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
