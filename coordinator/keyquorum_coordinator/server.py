"""``keyquorum-coordinator serve``: builds the coordinator from its parts and runs it.

All files are checked before the coordinator listens. Only one coordinator may use a folder at a time.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import json
import os
import signal
import time
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from pathlib import Path
from typing import IO

import grpc
import grpc.aio
from grpc_health.v1 import health, health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection

from keyquorum_coordinator import __version__, migrations
from keyquorum_coordinator.api.access import JobRequests
from keyquorum_coordinator.api.acting import Acting
from keyquorum_coordinator.api.agents import AGENT_ROLES, AgentsService
from keyquorum_coordinator.api.call_limits import CallLimits
from keyquorum_coordinator.api.certificate_watch import CertificateWatch
from keyquorum_coordinator.api.certificates import ROLES as CERTIFICATE_ROLES
from keyquorum_coordinator.api.certificates import Callers, CertificatesService
from keyquorum_coordinator.api.changes import CHANGE_ROLES, ChangesService
from keyquorum_coordinator.api.cluster_status import StatusReporter
from keyquorum_coordinator.api.collateral import CollateralService
from keyquorum_coordinator.api.data_notices import DataNoticesService
from keyquorum_coordinator.api.data_store import DataStoreService
from keyquorum_coordinator.api.delegates import Delegates, listen
from keyquorum_coordinator.api.outlook import OutlookAsker
from keyquorum_coordinator.api.reviews import REVIEW_ROLES, ReviewsService
from keyquorum_coordinator.api.sealing import SEALING_ROLES, SealingService
from keyquorum_coordinator.api.services import (
    READING,
    ROLES,
    ArtifactsService,
    ClusterService,
    JobsService,
    KeysService,
    RevocationsService,
    WorkersService,
)
from keyquorum_coordinator.api.tunnels import CARRY, TUNNEL_ROLES, TunnelsService
from keyquorum_coordinator.backup.folder import keep_copy
from keyquorum_coordinator.ceremonies.lost_epochs import LostEpochs
from keyquorum_coordinator.ceremonies.maintenance import Tending
from keyquorum_coordinator.ceremonies.manager import Ceremonies
from keyquorum_coordinator.config import CONFIG_NAME, CoordinatorConfig, Trust, load_config, load_trust
from keyquorum_coordinator.custodians.accepted import AcceptedCertificates
from keyquorum_coordinator.custodians.clock import QuorumClock
from keyquorum_coordinator.custodians.fanout import Fanout
from keyquorum_coordinator.data import kept_headers
from keyquorum_coordinator.drills import store as drill_store
from keyquorum_coordinator.drills.engine import Circumstances, Drills
from keyquorum_coordinator.drills.identity import load_drill_key
from keyquorum_coordinator.drills.schedule import Schedule
from keyquorum_coordinator.drills.service import ROLES as DRILL_ROLES
from keyquorum_coordinator.drills.service import DrillsService, kind_messages
from keyquorum_coordinator.jobs import ended
from keyquorum_coordinator.jobs.dispatching.quarantine import WorkerQuarantine
from keyquorum_coordinator.jobs.policy import CoordinatorPolicy
from keyquorum_coordinator.jobs.releasing.denials import Denials
from keyquorum_coordinator.jobs.releasing.releases import Releases
from keyquorum_coordinator.jobs.releasing.subjects import Subjects
from keyquorum_coordinator.jobs.retention import Retention
from keyquorum_coordinator.jobs.revocations import Withdrawals
from keyquorum_coordinator.jobs.stored.artifacts import ArtifactStore
from keyquorum_coordinator.jobs.stored.states import UNFINISHED
from keyquorum_coordinator.jobs.stored.storage_health import ARTIFACTS, DATABASE, StorageHealth
from keyquorum_coordinator.jobs.stored.store import JobStore
from keyquorum_coordinator.jobs.telemetry import TelemetryStore
from keyquorum_coordinator.keys.epochs import KnownEpochs
from keyquorum_coordinator.keys.quorums import CertifiedEpochs
from keyquorum_coordinator.keys.sealing_keys import SealingKeys
from keyquorum_coordinator.ledger.announcements import Announcements
from keyquorum_coordinator.ledger.authority import Authority
from keyquorum_coordinator.ledger.changes import Changes
from keyquorum_coordinator.ledger.contents import Contents
from keyquorum_coordinator.ledger.decided_rosters import DecidedRosters
from keyquorum_coordinator.ledger.folder import enter_folder
from keyquorum_coordinator.ledger.http import LedgerReader
from keyquorum_coordinator.ledger.outbox import Outbox, find_request_ids
from keyquorum_coordinator.ledger.restoring.confirmation import Confirmation
from keyquorum_coordinator.ledger.restoring.newest_file import is_from_backup, keep_newest
from keyquorum_coordinator.ledger.restoring.recovery import Recovery
from keyquorum_coordinator.ledger.restoring.succeeding import begin_as_successor
from keyquorum_coordinator.ledger.sequencer import Sequencer
from keyquorum_coordinator.ledger.setup import check_log_key, open_log
from keyquorum_coordinator.ledger.team_ends import TeamEnds
from keyquorum_coordinator.ledger.witnessing.cosignatures import Cosignatures
from keyquorum_coordinator.ledger.witnessing.cosigning import Witnesses
from keyquorum_coordinator.ledger.witnessing.independent_witnesses import IndependentWitnesses
from keyquorum_coordinator.legacy.unrecorded_changes import note_first_start
from keyquorum_coordinator.metrics import Metrics
from keyquorum_coordinator.rebuilding.catching_up import CatchingUp
from keyquorum_coordinator.rebuilding.checks import RecordChecks
from keyquorum_coordinator.storage.block_listener import BlockListener
from keyquorum_coordinator.storage.database import Database, make_engine
from keyquorum_coordinator.storage.index.records import Records
from keyquorum_coordinator.storage.objects import Objects, ObjectStorage, open_objects
from keyquorum_coordinator.storage.rosters import previous_roster
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.errors import KeyquorumError, Reason, StateError, UnavailableError
from keyquorum_core.leaves.types import RosterInUse
from keyquorum_protos.v1 import certificates_pb2_grpc, drills_pb2_grpc, sealing_pb2_grpc
from keyquorum_protos.v1 import coordinator_pb2_grpc as rpc
from keyquorum_protos.v1.changes_pb2_grpc import add_ChangesServicer_to_server
from keyquorum_protos.v1.collateral_pb2_grpc import add_CollateralServicer_to_server
from keyquorum_protos.v1.data_notices_pb2_grpc import add_DataNoticesServicer_to_server
from keyquorum_protos.v1.data_store_pb2_grpc import add_DataStoreServicer_to_server
from keyquorum_protos.v1.reviews_pb2_grpc import add_ReviewsServicer_to_server
from keyquorum_protos.v1.services_pb2_grpc import add_ServicesServicer_to_server
from keyquorum_protos.v1.tunnels_pb2_grpc import add_TunnelsServicer_to_server
from keyquorum_runtime.rpc.dispatch import one_queue
from keyquorum_runtime.rpc.guard import Guard, Peer
from keyquorum_runtime.system.logs import logger, report
from keyquorum_runtime.system.loops import keep_running
from keyquorum_runtime.system.supervisor import ConfigWatch, notify_ready
from keyquorum_runtime.tls import connections as tls
from keyquorum_runtime.waiting import end_tasks

__all__ = ["CoordinatorServer", "lock_folder", "serve"]

_SERVICES = tuple(
    f"keyquorum.v1.{name}" for name in ("Cluster", "Keys", "Jobs", "Artifacts", "Workers", "Revocations", "Drills")
)
_MAX_RECEIVE = (4 << 20) + (64 << 10)  # the largest message has an evidence document and its presentation
_MAX_CALLS = 1024  # of each role
_MAX_WAITING = 20_000  # workers that wait for a job, and owners that watch one
_ANSWER_LEAVES = 0.05  # seconds
_SWEEP_SECONDS = 1.0
_HEADERS_SECONDS = 60.0
_MEASURE_SECONDS = 5.0
_OUTLOOK_SECONDS = 30.0
_STOP_LOCK = "serve.lock"
_READING = READING | {CARRY}  # a coordinator with an old ledger needs the custodians to recover

_log = logger()


def lock_folder(directory: Path, *, shared: bool = False) -> IO[str]:
    """Lock the folder until the returned file is closed. Raises :class:`StateError` (``STATE``) if it is locked."""
    try:
        file = (directory / _STOP_LOCK).open("w+")
    except OSError as error:
        raise UnavailableError(Reason.STORAGE, f"can't write to {directory}", actual=error.strerror) from None
    try:
        fcntl.flock(file, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
    except OSError:
        file.close()
        raise StateError(Reason.STATE, f"another coordinator is already using {directory}") from None
    return file


class CoordinatorServer:
    """A coordinator and all its parts. Tests can replace ``objects`` and ``clock``; no quorum corrects their clock."""

    def __init__(
        self,
        config: CoordinatorConfig,
        trust: Trust,
        *,
        clock: Callable[[], float] | None = None,
        objects: ObjectStorage | None = None,
    ) -> None:
        self.config = config
        self.metrics = Metrics()
        self.address = ""
        self.metrics_address = ""
        self.ledger_url = ""
        self.workloads_address = ""
        self._logins: grpc.aio.Server | None = None
        self._trust = trust
        self._is_corrected = clock is None
        self.clock = QuorumClock(clock or time.time)
        self._clock = clock = self.clock
        self._tasks: list[asyncio.Task[None]] = []
        self._server: grpc.aio.Server | None = None
        self._health = health.aio.HealthServicer()
        waiting = [CARRY, *(f"/keyquorum.v1.{method}" for method in ("Workers/Claim", "Jobs/Watch", "Jobs/ReadLog"))]
        self._limits = CallLimits(_MAX_CALLS, dict.fromkeys(waiting, _MAX_WAITING), require=self._require_newest_ledger)
        # Several coordinators can use one folder if none of their databases is a file in it.
        databases = config.database_url, config.ledger_database_url, config.ledger_checkpoint_url
        self._lock = lock_folder(config.directory, shared=all(each.startswith("postgresql") for each in databases))
        try:
            engine = make_engine(config.database_url)
            migrations.upgrade(engine)
            self.database = Database(engine)
            store = self._objects = objects or open_objects(config.store_place)
            log = open_log(config, clock=clock, unconfirmed=True)
            check_log_key(log.keys, trust.roster.log_key)
            drill_key = load_drill_key(config.directory)
            previous = previous_roster(self.database, trust.roster)
            policy = CoordinatorPolicy(
                config, trust.roster.quorum_of(), self.database, clock=clock, cluster_id=trust.roster.cluster_id
            )
        except BaseException:
            self._lock.close()
            raise
        self.sequencer = Sequencer(log, batch_window=self._batch_window, on_batch=self._batched)
        self.fanout = Fanout(
            trust.roster,
            trust.tls,
            accepted=AcceptedCertificates(trust.roster, previous),
            deadline=config.release_deadline,
            max_releases=config.max_releases,
            clock=clock,
            on_latency=lambda custodian, seconds: self.metrics.custodian_seconds.labels(custodian).observe(seconds),
        )
        if self._is_corrected:
            self.clock.listen_to(self.fanout)
        self.outbox = Outbox(self.database, self.sequencer)
        self.denials = Denials(self.outbox, clock=clock)
        self.cosignatures = Cosignatures(trust.roster.log_trust(), self.database)
        self.records = Records(self.database, store, trust.roster.cluster_id)
        contents = Contents(self.database, self.fanout, clock, self.records)
        self.witnesses = Witnesses(
            self.sequencer,
            self.fanout,
            cosignatures=self.cosignatures,
            contents=contents,
            clock=clock,
            interval=config.cosign_interval,
        )
        for link in self.fanout.links.values():  # a new or returning custodian needs the ledger at once
            link.on_stream = self.witnesses.poke
        self.changes = Changes(self.sequencer, self.witnesses, self.fanout, contents, clock)
        self.confirmation = Confirmation(
            log,
            self.sequencer,
            self.fanout,
            Recovery(log, partial(find_request_ids, self.database)),
            pass_on=self.witnesses.update_restored,
            on_change=self._say_health,
            keep=partial(keep_newest, config.directory),
            is_from_backup=is_from_backup(config.directory),
        )
        self._reader = LedgerReader(self.sequencer, self.cosignatures, DecidedRosters(self.changes, trust.roster))
        self.independent = IndependentWitnesses(
            trust.roster.independent,
            self.sequencer,
            self.cosignatures,
            interval=config.witness_interval,
            clock=clock,
        )
        self.witnesses.ask_independent = self.independent.hurry
        self.jobs = JobStore(
            self.database,
            clock=clock,
            worker_timeout=config.worker_timeout,
            max_open_jobs_per_owner=config.max_open_jobs_per_owner,
            on_leaf=lambda: self.outbox.wake(),
        )
        self.quarantine = WorkerQuarantine(
            self.database,
            self.jobs,
            self.fanout.quorum,
            clock=clock,
            on_entry=self.metrics.quarantined.inc,
            on_leaf=self.outbox.wake,
        )
        self.authority = Authority(self.database, self.sequencer, self.changes, trust.roster.cluster_id, ended.follow)
        self.withdrawals = Withdrawals(
            self.database,
            self.fanout,
            self.jobs,
            trust.roster,
            self.changes,
            self.authority,
            clock=clock,
            on_leaf=self.outbox.wake,
        )
        self.catching_up = CatchingUp(
            self.database,
            store,
            self.records,
            RecordChecks(self.fanout, self.database, self.authority, policy, self.withdrawals.check_sealer),
            self.sequencer,
            self.authority,
            clock=clock,
            on_change=self._caught_up,
        )
        self.artifacts = ArtifactStore(
            self.database,
            store,
            clock=clock,
            on_bytes=lambda direction, count: self.metrics.artifact_bytes.labels(direction).inc(count),
        )
        self._blocks: BlockListener | None = None
        self.storage = StorageHealth(self.database, self.artifacts, self._say_health)
        self.collateral = CollateralService(self.database, self.fanout, self.metrics.registry, clock)
        self.callers = Callers(config, clock)
        self.certificates = CertificateWatch(config, trust, self.callers, self.metrics.certificate_expires, clock)
        self.ceremonies = Ceremonies(
            self.database,
            self.fanout,
            clock=clock,
            on_end=self._ceremony_ended,
            spared=self._drilled,
            changes=self.changes,
        )
        self.tending = Tending(self.database, self.fanout, self.ceremonies, clock=clock, spared=self._not_due)
        self.certified = CertifiedEpochs(self.database)
        self.sealing_keys = SealingKeys(self.database, self.fanout, trust.roster_envelope, clock)
        self.drills = Drills(
            Circumstances(
                name=config.name,
                keys=drill_key,
                settings=config.drills,
                tls=trust.tls,
                database=self.database,
                fanout=self.fanout,
                sequencer=self.sequencer,
                witnesses=self.witnesses,
                jobs=self.jobs,
                ceremonies=self.ceremonies,
                certified=self.certified,
                withdrawals=self.withdrawals,
                outbox=self.outbox,
                decide=policy.check_submission,
                classifications=policy.classifications,
                clock=clock,
            )
        )
        self.status_reporter = StatusReporter(
            self.fanout,
            self.ceremonies,
            self.certified,
            self.sequencer,
            trust.roster_envelope,
            independent=self.independent,
            drills=partial(kind_messages, self.drills),
            unconfirmed_jobs=self.jobs.unconfirmed,
            storage_problems=self._storage_problems,
            database=self.database,
            policy=policy,
            certificates=self.certificates,
            teams=TeamEnds(self.withdrawals.teams, self.database, clock),
            clock=clock,
        )
        self.outlook = OutlookAsker(Subjects(self.database, clock), self.fanout, self.changes)
        self.releases = Releases(
            self.fanout,
            self.sequencer,
            self.witnesses,
            self.jobs,
            self.database,
            self.certified,
            clock=clock,
            on_release=self.metrics.released,
        )
        self.job_requests = JobRequests(
            jobs=self.jobs,
            artifacts=self.artifacts,
            records=self.records,
            releases=self.releases,
            retention=Retention(
                self.jobs,
                self.artifacts,
                self.outbox,
                self.sequencer,
                days=config.job_retention_days,
                clock=self.clock.earliest,
            ),
            ceremonies=self.ceremonies,
            certified=self.certified,
            epochs=KnownEpochs(self.database, self.fanout.links),
            fanout=self.fanout,
            outbox=self.outbox,
            changes=self.changes,
            denials=self.denials,
            quarantine=self.quarantine,
            telemetry=TelemetryStore(
                self.database, self.jobs, self.releases, self.sequencer, clock=clock, on_leaf=self.outbox.wake
            ),
            withdrawals=self.withdrawals,
            policy=policy,
            roster_envelope=trust.roster_envelope,
            max_artifact_mib=config.max_artifact_mib,
            clock=clock,
        )

    async def _drilled(self) -> Collection[str]:
        return await self.database.read(drill_store.drilled)

    async def _not_due(self) -> Collection[str]:
        """The keys that their schedule must neither rotate nor erase now."""
        if self.clock.error() or not self.records.is_current:  # an old database lacks the jobs that need an epoch
            return {epoch.key_id for epoch in await self.ceremonies.keys()}
        return await self._drilled()

    async def _storage_problems(self) -> dict[str, str]:
        return self.storage.problems | await self.catching_up.problems()

    def _caught_up(self) -> None:
        """The database may have got jobs that are ready, and leaves."""
        self.outbox.wake()
        self.job_requests.dispatcher.wake()

    def _batch_window(self) -> float:
        return max(self.config.ledger_batch_ms / 1000, self.witnesses.patience())

    def _batched(self, count: int, seconds: float) -> None:
        self.metrics.ledger_batch(count, seconds)
        self.witnesses.poke()

    async def start(self) -> None:
        """Start to listen and to serve. Raises :class:`UnavailableError` if an address can't be used."""
        teams = self.withdrawals.teams
        delegates = Delegates(teams, self.config, self._trust, self.withdrawals.check_standing, self._clock)
        tunnels = TunnelsService(self.fanout, self.certificates.roots)

        def admit(peer: Peer) -> None:
            tunnels.admit(peer)
            self.callers.admit(peer)

        guard = Guard(
            self.config.cluster,
            ROLES
            | TUNNEL_ROLES
            | AGENT_ROLES
            | DRILL_ROLES
            | CERTIFICATE_ROLES
            | SEALING_ROLES
            | REVIEW_ROLES
            | CHANGE_ROLES,
            observe=self.metrics.observe_call,
            report=report,
            acting=Acting(self.withdrawals.heirs, delegates, self.catching_up.admit),
            admit=admit,
        )
        server = one_queue(grpc.aio.server(interceptors=[guard, self._limits], options=_server_options()))
        cluster = ClusterService(self.job_requests, self.status_reporter, self.confirmation, self.collateral)
        rpc.add_ClusterServicer_to_server(cluster, server)
        add_ChangesServicer_to_server(
            ChangesService(
                self.changes,
                self.fanout,
                self.database,
                self._clock,
                self.job_requests.withdrawals,
                self.tending.notices.changed,
                self.outlook,
                teams.changed,
                self.job_requests.dispatcher.approved,
            ),
            server,
        )
        add_CollateralServicer_to_server(self.collateral, server)
        rpc.add_KeysServicer_to_server(KeysService(self.job_requests), server)
        add_DataNoticesServicer_to_server(DataNoticesService(self.tending.notices, self.database, self._clock), server)
        add_ServicesServicer_to_server(AgentsService(self.job_requests, self._clock), server)
        add_DataStoreServicer_to_server(
            DataStoreService(
                self.config, self.jobs, self._objects, self.records, self.withdrawals, self._check_epoch, self._clock
            ),
            server,
        )
        rpc.add_JobsServicer_to_server(JobsService(self.job_requests), server)
        rpc.add_ArtifactsServicer_to_server(ArtifactsService(self.job_requests), server)
        rpc.add_WorkersServicer_to_server(WorkersService(self.job_requests), server)
        rpc.add_RevocationsServicer_to_server(RevocationsService(self.job_requests), server)
        drills_pb2_grpc.add_DrillsServicer_to_server(DrillsService(self.drills), server)
        add_ReviewsServicer_to_server(ReviewsService(self.job_requests, self._objects, self._clock), server)
        sealing_pb2_grpc.add_SealingServicer_to_server(SealingService(self.job_requests, self.sealing_keys), server)
        certificates = CertificatesService(self.callers, lambda: (self.fanout.offers(), self.certificates.offered()))
        certificates_pb2_grpc.add_CertificatesServicer_to_server(certificates, server)
        add_TunnelsServicer_to_server(tunnels, server)
        await self._set_health()
        health_pb2_grpc.add_HealthServicer_to_server(self._health, server)
        reflection.enable_server_reflection((*_SERVICES, health.SERVICE_NAME, reflection.SERVICE_NAME), server)
        credentials = tls.server_credentials(self._trust.tls, tunnels.roots)
        try:
            port = server.add_secure_port(self.config.listen, credentials)
        except RuntimeError:
            port = 0
        if not port:
            raise UnavailableError(
                Reason.UNAVAILABLE,
                f"can't listen on {self.config.listen}",
                next_step="Check that the address belongs to this machine and that no other process uses the port",
            )
        if self.config.workloads_listen:
            self._logins, login_port = listen(delegates, self.config.workloads_listen, self._trust)
            self.workloads_address = f"{self.config.workloads_listen.rpartition(':')[0]}:{login_port}"
        objects, blocks_at = self._objects, self.config.blocks_listen
        if blocks_at and isinstance(objects, Objects) and objects.folder is not None:  # other stores sign their URLs
            self._blocks = BlockListener(objects, objects.folder, blocks_at, self.config.blocks_url, self._clock)
        if self.config.metrics_listen:
            self.metrics_address = self.metrics.serve(self.config.metrics_listen)
        self.metrics.track_queue(self.job_requests.dispatcher)
        self.metrics.track_ledger(lambda: self.sequencer.latest)
        self.metrics.track_cosignatures(self.cosignatures.newest, self.fanout.roster)
        self.metrics.track(self.fanout, lambda: self.database.run_read(self.jobs.count_by_state))
        self.metrics.track_drills(lambda: self.database.run_read(drill_store.kinds), self._clock)
        if self.config.ledger_listen:
            self.ledger_url = await self._reader.start(self.config.ledger_listen, *self.config.ledger_tls)
        await asyncio.to_thread(self.cosignatures.load, int(self._clock()))
        await self.database.write(partial(note_first_start, self.config.name))
        await self.catching_up.note_position()
        self.fanout.tunnels.arrived = lambda custodian: self.fanout.links[custodian].heard()
        self.fanout.tunnels.start()
        await self.fanout.start()
        self._server = server
        await server.start()
        if self._logins is not None:
            await self._logins.start()
        self.address = f"{self.config.listen.rpartition(':')[0]}:{port}"
        loops = [
            keep_running(self._open_ledger),
            keep_running(self.clock.run, self.fanout),
            keep_running(self.witnesses.run),
            keep_running(self.independent.run),
            keep_running(self.outbox.run),
            keep_running(self.changes.run, self.database, self._trust.roster_envelope),
            keep_running(Announcements(self.fanout, self.outbox, clock=self._clock).forever),
            keep_running(self.certificates.run),
            keep_running(self.storage.run),
            keep_running(self.collateral.run),
            keep_running(self._sweep),
            keep_running(self._forget_headers),
            keep_running(self.authority.run),
            keep_running(self.catching_up.run),
            keep_running(self.records.run),
            keep_running(keep_copy, self.config, self._objects, self._clock),
            keep_running(self.job_requests.retention.run, self.catching_up.wait),
            keep_running(self._measure),
            keep_running(self._look_ahead),
            keep_running(self.withdrawals.relay),
            keep_running(enter_folder, self.config.path(self.config.bulletins), self.fanout.roster, self.changes),
            keep_running(self.sealing_keys.forever),
            keep_running(self._resume),
        ]
        self._tasks = [asyncio.create_task(each) for each in loops]

    async def _open_ledger(self) -> None:
        if self._is_corrected:  # all that dates a leaf, or deletes, waits for the ledger
            await self.clock.checked()
        await self.outbox.write(self._roster_leaf(), self._trust.roster.digest)
        await begin_as_successor(self.config, self.sequencer, self.fanout, self._clock)
        await self.confirmation.run()

    def _roster_leaf(self) -> RosterInUse:
        roster = self._trust.roster
        return RosterInUse(
            roster_sha256=roster.digest,
            roster_version=roster.version,
            custodians=len(roster.custodians),
            expires_at=roster.expires_at,
            time=int(self._clock()),
        )

    def _require_newest_ledger(self, method: str) -> None:
        """Raises an error for calls that could write while the ledger is old: the job database may be as old."""
        problem = self.confirmation.problem
        if problem is not None and self.confirmation.state in ("behind", "forked") and method not in _READING:
            raise problem.with_traceback(None)

    def _say_health(self) -> None:
        self._tasks.append(asyncio.create_task(self._set_health()))

    async def _set_health(self) -> None:
        """Report which services are ready. The one that shows the status always is."""
        states = health_pb2.HealthCheckResponse
        writes = self.confirmation.problem is None and DATABASE not in self.storage.problems
        ready = dict.fromkeys(("", *_SERVICES), writes) | {"keyquorum.v1.Cluster": True}
        ready["keyquorum.v1.Artifacts"] &= ARTIFACTS not in self.storage.problems
        for name, serves in ready.items():
            await self._health.set(name, states.SERVING if serves else states.NOT_SERVING)

    def _ceremony_ended(self, leaves_work: bool) -> None:
        # The caller's answer goes first. If the process ends meanwhile, the next start does this work.
        later = asyncio.get_running_loop().call_later
        later(_ANSWER_LEAVES, self._report_ceremonies)
        self.tending.notices.changed()
        if leaves_work:  # a round reads all epochs, and would slow down the next rotation
            later(_ANSWER_LEAVES, self.tending.wake)
        self.sealing_keys.wake()

    def _report_ceremonies(self) -> None:
        """Ceremonies that follow each other share a checkpoint for their reports. These leaves decide nothing."""
        if self.ceremonies.running:
            self.outbox.tidy_soon()
        else:
            self.outbox.wake()

    async def _resume(self) -> None:
        with contextlib.suppress(TimeoutError):
            await self.fanout.ready()
        await self.sequencer.writable()
        try:
            await self.ceremonies.remember_roster(self._trust.roster_envelope)
            count = await self.ceremonies.resume()
        except KeyquorumError as error:
            _log.error("ceremonies.not_resumed", reason=str(error.reason), message=error.message)
        else:
            if count:
                _log.info("ceremonies.resumed", count=count)
        self._tasks.append(asyncio.create_task(keep_running(Schedule(self.drills, self._clock).forever)))
        await keep_running(self.tending.forever)

    async def _sweep(self) -> None:
        while True:
            await asyncio.sleep(_SWEEP_SECONDS)
            await self.sequencer.writable()
            await self.catching_up.wait()
            if self.clock.error():  # the quorum's clocks could be the wrong ones
                continue
            try:
                for job in await self.jobs.sweep():
                    _log.info("job.timed_out", job=job.job_id, state=str(job.state), attempts=job.attempts)
            except KeyquorumError as error:
                _log.error("job.sweep_failed", reason=str(error.reason), message=error.message)

    async def _check_epoch(self, header: DataSetHeader) -> None:
        """Raises ``KEY_STATE`` if the header's epoch is erased, even if the database lacks that, and ``NO_QUORUM``."""
        is_erased = LostEpochs(self.fanout, self.changes).is_erased
        if self.fanout.roster.cluster_id and await is_erased(header.key_id, header.epoch):
            raise StateError(Reason.KEY_STATE, f"key {header.key_id} epoch {header.epoch} was destroyed")

    async def _forget_headers(self) -> None:
        while True:
            await asyncio.sleep(_HEADERS_SECONDS)
            await self.sequencer.writable()
            await kept_headers.forget_ended(self.database, UNFINISHED)

    async def _measure(self) -> None:
        while True:
            try:
                self.metrics.survivable(await self.status_reporter.survivable())
            except KeyquorumError as error:
                _log.error("metrics.not_measured", reason=str(error.reason), message=error.message)
            await asyncio.sleep(_MEASURE_SECONDS)

    async def _look_ahead(self) -> None:
        """Measure the prospects and the calendar. This also keeps the custodians' verdicts ready for a status."""
        await asyncio.sleep(2 * _MEASURE_SECONDS)  # until custodians are connected, nothing would work
        while True:
            await self.catching_up.wait()  # each look at growing tables would delay their rebuild
            pause = _OUTLOOK_SECONDS
            try:
                prospects, calendar = await self.status_reporter.outlook(self.outlook)
                self.metrics.judged(prospects)
                if any(each.state == "unknown" for each in prospects):  # custodians judge only while they are asked
                    pause = _MEASURE_SECONDS
                self.metrics.calendar.show(calendar, int(self._clock()))
            except KeyquorumError as error:
                _log.error("metrics.not_measured", reason=str(error.reason), message=error.message)
            await asyncio.sleep(pause)

    async def stop(self, grace: float) -> None:
        """Stop accepting calls, tell waiting callers to try again, give other calls ``grace`` seconds, and close
        all."""
        self.job_requests.stopping.set()
        await self.drills.close()
        await self.outlook.close()
        await self.status_reporter.teams.close()
        await self._health.enter_graceful_shutdown()
        if self._logins is not None:
            await self._logins.stop(0)
        if self._blocks is not None:
            await asyncio.to_thread(self._blocks.stop)
        if self._server is not None:
            stopping = asyncio.create_task(self._server.stop(grace))
            # Running calls still need the tunnels, which never end by themselves.
            while self._limits.running(but=CARRY) and not stopping.done():
                await asyncio.wait([stopping], timeout=0.05)
            self.fanout.tunnels.close()
            await stopping
        self.fanout.tunnels.close()
        await end_tasks(self._tasks)
        await self.authority.close()
        await self.tending.close()
        await self.ceremonies.close()
        await self.witnesses.finish()
        await self.fanout.close()
        await self.releases.settled()
        await self.denials.settled()
        await self.quarantine.settled()
        await self._reader.stop()
        await self.sequencer.close()
        await asyncio.to_thread(self.metrics.close)
        await asyncio.to_thread(self.database.close)
        self._lock.close()


def _server_options() -> list[tuple[str, int]]:
    options = dict(tls.server_options())
    options |= {"grpc.max_receive_message_length": _MAX_RECEIVE, "grpc.keepalive_permit_without_calls": 1}
    return list(options.items())


_Task = Callable[[CoordinatorServer], Awaitable[None]]


async def serve(directory: Path, *beside: _Task, prepare: _Task | None = None) -> bool:
    """Serve until SIGTERM or SIGINT (returns False), or until the caller must serve again (returns True).

    That is when one of the tasks ``beside`` ends, or when SIGHUP finds a changed configuration. ``prepare`` runs first.
    Prints one line of JSON on standard output when the coordinator is ready."""
    config = load_config(directory)
    server = CoordinatorServer(config, load_trust(config, int(time.time())))
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    watch, changed = ConfigWatch(directory / CONFIG_NAME), asyncio.Event()

    def reload() -> None:
        server.certificates.look()
        if watch.must_reload(lambda: load_trust(load_config(directory), int(time.time()))):
            changed.set()

    asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, reload)
    try:
        if prepare is not None:
            await prepare(server)
        await server.start()
        print(
            json.dumps(
                {
                    "ready": True,
                    "name": config.name,
                    "cluster": config.cluster,
                    "address": server.address,
                    "metrics": server.metrics_address,
                    "ledger": server.ledger_url,
                    "workloads": server.workloads_address,
                    "pid": os.getpid(),
                    "version": __version__,
                }
            ),
            flush=True,
        )
        _log.info("serving", name=config.name, cluster=config.cluster, address=server.address)
        notify_ready(f"serving at {server.address}")
        ends = stop.wait(), changed.wait(), *(task(server) for task in beside)
        tasks = [asyncio.ensure_future(each) for each in ends]
        ended, running = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for each in running:
            each.cancel()
        ended.pop().result()
        _log.info("stopping", grace=config.shutdown_grace)
    finally:
        await server.stop(config.shutdown_grace)
    _log.info("stopped")
    return not stop.is_set()
