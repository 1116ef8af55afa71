"""The cluster's status at one moment: what custodians report about themselves, key epochs, ceremonies and the ledger.

It is for people and monitoring only, since the coordinator is not trusted. Clients verify the certificates that the
digests name, and calculate for themselves how many custodians each key can lose.
"""

from __future__ import annotations

import asyncio
import operator
import secrets
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache, partial

from sqlalchemy import select
from sqlalchemy.orm import Session

from keyquorum_coordinator import __version__
from keyquorum_coordinator.admin.ceremonies.manager import CeremonyManager, KeyEpoch
from keyquorum_coordinator.admin.keys.quorums import CertifiedEpochs
from keyquorum_coordinator.admin.status.dry_runs import DryRunClient
from keyquorum_coordinator.api.certificate_watch import CertificateWatch
from keyquorum_coordinator.api.messages import ceremony_message, health_messages
from keyquorum_coordinator.background import SharedComputation
from keyquorum_coordinator.backup.create import last_backup
from keyquorum_coordinator.custodians.fanout import Fanout
from keyquorum_coordinator.jobs.policy import CoordinatorPolicy
from keyquorum_coordinator.ledger.sequencer import Sequencer
from keyquorum_coordinator.ledger.witnessing.independent_witnesses import IndependentWitnesses
from keyquorum_coordinator.sharing.delegation_expiries import DelegationExpiries
from keyquorum_coordinator.storage.database import Database, QuarantineRow
from keyquorum_coordinator.storage.rosters import older_rosters, stored_previous_rules
from keyquorum_core.changes.agreement import LedgerStatements
from keyquorum_core.changes.real_epochs import UnverifiedEpoch
from keyquorum_core.changes.statement import Question
from keyquorum_core.operators.previous_rules import PreviousRule
from keyquorum_core.operators.roster import Roster, peek_roster
from keyquorum_core.quorum import Quorum
from keyquorum_core.survival import survival
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_protos.v1 import custodian_pb2, drills_pb2
from keyquorum_runtime.readiness.calendar import (
    CalendarEntry,
    joined,
    messages,
    of_epochs,
    of_expiry,
    of_pending,
    of_roster,
)
from keyquorum_runtime.readiness.crashes import CrashReport, coordinator_crash_findings, custodian_crash_findings
from keyquorum_runtime.readiness.findings import Finding, admission_findings, commit_findings
from keyquorum_runtime.readiness.serving import backup_lacks, in_words, is_in_backup, why_not_serving
from keyquorum_runtime.readiness.storage import StorageFaults
from keyquorum_runtime.readiness.verdicts import (
    CustodianVerdict,
    DryRuns,
    Prospect,
    ReadinessContext,
    ServedEpoch,
    epochs_to_confirm,
    own_expiries,
)
from keyquorum_runtime.system.loops import CrashMonitor

_MAX_DESCRIPTION = 512 << 10  # bytes of a custodian's description; it is passed on to clients with limits of their own
_MAX_LISTS = 40 << 20  # bytes of the lists of keys of all custodians together
_LEDGER_SECONDS = 2.0

DrillKinds = Callable[[], Awaitable[Iterable[drills_pb2.DrillKind]]]


@dataclass(frozen=True, slots=True)
class _Keys:
    """The part of the status that grows with the number of epochs. It is made again only after a change."""

    digest: str
    stored: Sequence[KeyEpoch]
    listed: Mapping[str, custodian_pb2.DescribeResponse]
    epochs: pb.ClusterStatusResponse
    unheard: list[str]
    """Custodians whose description is too old: it doesn't mention an epoch that they should hold."""


@dataclass(frozen=True, slots=True)
class ClusterOutlook:
    """``findings`` has the causes that no prospect shows in full."""

    prospects: tuple[Prospect, ...]
    calendar: list[CalendarEntry]
    findings: tuple[Finding, ...]


def _quarantined(session: Session) -> list[str]:
    held = select(QuarantineRow.worker).where(QuarantineRow.lifted_at.is_(None))
    return list(session.scalars(held.distinct().order_by(QuarantineRow.worker).limit(100)))


def _with_cluster_id(roster: Roster, session: Session) -> set[str]:
    """The digests of the rosters under which an epoch's certificate must enter the ledger."""
    chain = [roster, *map(peek_roster, older_rosters(session, roster))]
    return {each.digest for each in chain if each.cluster_id}


class StatusReporter:
    """Builds the answer to `keyquorum status`.

    ``independent`` has the witnesses that are in the roster but are not custodians. ``drills`` returns the kinds of
    drills and when each last passed. ``clock`` returns unix seconds."""

    def __init__(
        self,
        fanout: Fanout,
        ceremonies: CeremonyManager,
        certified: CertifiedEpochs,
        sequencer: Sequencer,
        roster_envelope: bytes,
        *,
        storage_faults: Callable[[], Awaitable[StorageFaults]],
        crashes: CrashMonitor,
        database: Database,
        policy: CoordinatorPolicy,
        certificates: CertificateWatch,
        teams: DelegationExpiries,
        independent: IndependentWitnesses | None = None,
        drills: DrillKinds | None = None,
        unconfirmed_jobs: Callable[[], Awaitable[int]] | None = None,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self._database = database
        self._policy = policy
        self._certificates = certificates
        self.teams = teams
        self._fanout = fanout
        self._ceremonies = ceremonies
        self._certified = certified
        self._sequencer = sequencer
        self._roster_envelope = roster_envelope
        self._independent = independent
        self._drills = drills
        self._unconfirmed_jobs = unconfirmed_jobs
        self._clock = clock
        self._status = SharedComputation(self._compute)
        self._storage_faults = storage_faults
        self._crashes = crashes
        self._keys: _Keys | None = None

    async def status(self, known: str = "") -> pb.ClusterStatusResponse:
        """The status, without the epochs if ``known`` is their digest. Callers that wait at the same time share the
        work. Raises :class:`UnavailableError` when the database can't be reached."""
        short, keys = await self._status.get()
        if known == keys.digest:
            return short
        answer = pb.ClusterStatusResponse()
        for part in (short, keys.epochs):
            answer.MergeFrom(part)
        for each in answer.custodians:
            listed = keys.listed[each.health.custodian]
            if each.HasField("described") and listed.ByteSize() <= _MAX_LISTS // len(keys.listed):
                each.described.MergeFrom(listed)
        return answer

    async def _compute(self) -> tuple[pb.ClusterStatusResponse, _Keys]:
        faults = await self._storage_faults()
        keys = await self._present_keys()
        refusal, refusals, ends = await self._database.call(self._policy.outlook)
        short = pb.ClusterStatusResponse(
            refuses_jobs=refusal,
            refuses_classifications=refusals,
            ends=messages(ends),
            quarantined=await self._database.read(_quarantined),
            roster=self._roster_envelope,
            version=__version__,
            now=int(self._clock()),
            custodians=self._custodians(),
            keys_digest=keys.digest,
            backup_at=await self._database.read(last_backup),
            storage_problems=faults.problems,
            store_unreadable=faults.is_store_unreadable,
            unusable_data=faults.unusable_data,
            unfinished_data=sorted(faults.unfinished_data),
            crashing_tasks=self._crashes.crashing(),
            ceremonies=[ceremony_message(each) for each in await self._ceremonies.records(running=True)],
            ledger=self._ledger(),
            drills=await self._drills() if self._drills is not None else (),
            unconfirmed_jobs=await self._unconfirmed_jobs() if self._unconfirmed_jobs is not None else 0,
        )
        return short, keys

    def of_certificates(self) -> list[CalendarEntry]:
        """The ends of the certificates that are not in the roster. Some name callers."""
        return [of_expiry(each) for each in self._certificates.own]

    async def wait_for_ledger(self) -> None:
        """Wait a moment, as a release does, if the ledger takes no entries. It takes none just after a start."""
        with suppress(TimeoutError):
            async with asyncio.timeout(_LEDGER_SECONDS):
                await self._sequencer.writable()

    def absent(self) -> dict[str, str]:
        """Why each custodian that does not serve does not."""
        now = int(self._clock())
        reasons = {status.health.custodian: why_not_serving(status, now) for status in self._custodians()}
        return {name: in_words(why) for name, why in reasons.items() if why}

    def crash_findings(self) -> list[Finding]:
        """The background tasks that keep crashing, here and at the custodians."""
        absent = self.absent()
        serving = {
            name: CrashReport.read(link.described.crashing_tasks)
            for name, link in self._fanout.links.items()
            if name not in absent and link.described is not None
        }
        return [
            *coordinator_crash_findings(CrashReport.read(self._crashes.crashing())),
            *custodian_crash_findings(serving, self._fanout.quorum),
        ]

    async def outlook(self, asker: DryRunClient, faults: StorageFaults) -> ClusterOutlook:
        """What an operator's status would show."""
        links, roster = self._fanout.links, self._fanout.roster
        refusal, refusals, own = await self._database.call(self._policy.outlook)
        epochs, dates = {}, []
        entered: dict[UnverifiedEpoch, int] = {}
        ledger_rosters = await self._database.read(partial(_with_cluster_id, roster))
        for each in (await self._present_keys()).stored:
            where = each.key_id, each.epoch
            if each.state != "destroyed" and (certified := await self._certified.of(*where)) is not None:
                lacking = {name: "it lacks the epoch" for name, link in links.items() if where not in link.keys}
                epochs[where] = ServedEpoch(certified.quorum, lacking, each.state == "active", certified.policy.canary)
                dates.append((*where, certified.policy, certified.created_at, each.retired_at))
                if certified.roster_digest in ledger_rosters and not certified.policy.canary:
                    entered[UnverifiedEpoch(*where, certified.digest)] = certified.created_at
        described = {name: link.described.ends[:256] for name, link in links.items() if link.described is not None}
        reported = joined({name: map(CalendarEntry.read, ends) for name, ends in described.items()})
        calendar = [*of_roster(roster), *self.of_certificates(), *own, *reported, *of_epochs(dates)]
        calendar += await self.teams.ends()
        witnesses = [each.name for each in self._ledger().witnesses if each.cosigned_at and not each.problem]
        verdict = CustodianVerdict.of_coordinator(refusal, own)
        previous = await self._previous_rules()
        given = ReadinessContext(epochs, self.absent(), witnesses, verdict, refusals, faults, previous)
        judged = await self._judged(asker, given, entered, calendar)
        return replace(judged, findings=(*admission_findings(refusal), *judged.findings))

    async def _previous_rules(self) -> dict[Quorum, PreviousRule]:
        return await self._database.read(partial(stored_previous_rules, self._fanout.roster, int(self._clock())))

    async def awaiting_renewal(self) -> dict[str, int]:
        """The keys that take new work under a previous rule, each with the unix time at which that stops."""
        previous, keys = await self._previous_rules(), dict[str, int]()
        for epoch in (await self._present_keys()).stored if previous else ():
            certified = await self._certified.of(epoch.key_id, epoch.epoch) if epoch.state == "active" else None
            if certified is not None and certified.quorum in previous and not certified.policy.canary:
                keys[epoch.key_id] = previous[certified.quorum].until
        return keys

    async def _judged(
        self,
        asker: DryRunClient,
        given: ReadinessContext,
        entered: Mapping[UnverifiedEpoch, int],
        calendar: list[CalendarEntry],
    ) -> ClusterOutlook:
        """The custodians' verdicts as prospects, and the calendar with their ends. ``entered`` has the creation time of
        each epoch whose certificate must be committed."""
        roster = self._fanout.roster
        asked = epochs_to_confirm((created_at, epoch.digest) for epoch, created_at in entered.items())
        question = Question(secrets.token_hex(16), changes=asked, outlook=True)
        answer = await asker.ask(question, None)

        def combine() -> ClusterOutlook:
            statements = LedgerStatements(roster, question, dict(answer.statements), dict(answer.problems))
            outlooks = DryRuns(roster, statements, dict(answer.contents), answer.subjects)
            epochs, quorum = dict(given.epochs), self._fanout.quorum
            for epoch in entered if quorum.is_qualified(statements.current) else ():
                if epoch.digest in asked and not epoch.is_committed(statements.current, quorum):
                    epochs[epoch.key_id, epoch.epoch] = replace(epochs[epoch.key_id, epoch.epoch], committed=False)
            found = outlooks.prospects(replace(given, epochs=epochs))
            ends = [*calendar, *own_expiries(found), *of_pending(outlooks.pending_expiries(given.witnesses))]
            return ClusterOutlook(found, ends, tuple(commit_findings(epochs, given.absent)))

        return await asyncio.to_thread(combine)

    async def survivable(self) -> dict[str, int]:
        """For each key id: how many more custodians, in any combination, the newest epoch can lose and still have a
        quorum. -1: it has no quorum now."""
        out: dict[str, int] = {}
        keys, survives = await self._present_keys(), cache(survival)
        absent = self.absent()
        links = [link for link in self._fanout.links.values() if link.id not in absent]
        for epoch in keys.stored:
            certified = await self._certified.of(epoch.key_id, epoch.epoch) if epoch.state == "active" else None
            if certified is not None:
                serving = tuple(link.id for link in links if (epoch.key_id, epoch.epoch) in link.keys)
                out.setdefault(epoch.key_id, survives(certified.quorum, serving).losses)
        return out

    async def epochs_without_backup(self) -> int:
        """How many epochs in use are not in the newest backups of a quorum. Canaries need no backup."""
        described = {name: link.described for name, link in self._fanout.links.items() if link.described is not None}
        lacking = {name: backup_lacks(description.backup) for name, description in described.items()}
        count = 0
        for epoch in (await self._present_keys()).stored:
            where = epoch.key_id, epoch.epoch
            certified = await self._certified.of(*where) if epoch.state != "destroyed" else None
            if certified is not None and not certified.policy.canary:
                holders = [name for name in described if where in self._fanout.links[name].keys]
                saved = [name for name in holders if is_in_backup(lacking[name], *where)]
                count += not certified.quorum.is_qualified(name for name in saved if name in certified.quorum.ids)
        return count

    async def _present_keys(self) -> _Keys:
        stored = await self._ceremonies.keys()
        unheard = (await self._keys_of(stored)).unheard
        await self._fanout.probe_some([name for name in unheard if self._fanout.links[name].connected])
        return await self._keys_of(stored)

    async def _keys_of(self, stored: Sequence[KeyEpoch]) -> _Keys:
        last, listed = self._keys, {name: link.listed for name, link in self._fanout.links.items()}
        if last is not None and last.stored is stored and all(map(operator.is_, last.listed.values(), listed.values())):
            return last
        live = [each for each in stored if each.state != "destroyed"]
        unheard = [
            name
            for name, link in self._fanout.links.items()
            if any((each.key_id, each.epoch) not in link.keys and name not in each.stale for each in live)
        ]
        epochs = pb.ClusterStatusResponse(epochs=[await self._epoch_message(each) for each in live])
        self._keys = _Keys(secrets.token_hex(16), stored, listed, epochs, unheard)
        return self._keys

    def _custodians(self) -> list[pb.CustodianStatus]:
        out = []
        for health in health_messages(self._fanout):
            message = pb.CustodianStatus(health=health)
            link = self._fanout.links[health.custodian]
            if link.described is not None:
                message.described_at = int(link.described_at)
                if link.described.ByteSize() <= _MAX_DESCRIPTION:
                    message.described.CopyFrom(link.described)
                    message.described.ClearField("busy_owners")  # owners must not learn about each other
            out.append(message)
        return out

    async def _epoch_message(self, epoch: KeyEpoch) -> pb.EpochStatus:
        digest = epoch.certificate_sha256
        if not digest:
            certified = await self._certified.of(epoch.key_id, epoch.epoch)
            digest = certified.digest if certified is not None else ""
        return pb.EpochStatus(
            key_id=epoch.key_id,
            epoch=epoch.epoch,
            state=epoch.state,
            certificate_digest=digest,
            retired_at=epoch.retired_at,
            stale=epoch.stale,
        )

    def _ledger(self) -> pb.LedgerStatus:
        latest, witnessed = self._sequencer.latest, self._sequencer.witnessed
        message = pb.LedgerStatus(size=latest.checkpoint.size, signed_at=latest.signed_at)
        if witnessed is not None:
            message.witnessed_size = witnessed.checkpoint.size
        if self._independent is not None:
            message.witnesses.extend(
                pb.WitnessStatus(name=name, cosigned_at=state.cosigned_at, problem=state.problem[:512])
                for name, state in self._independent.states.items()
            )
        return message
