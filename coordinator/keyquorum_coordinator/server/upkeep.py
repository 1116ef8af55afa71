"""What a coordinator does in the background while it serves."""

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
from keyquorum_coordinator.api.job_requests import JobRequests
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

from collections.abc import Coroutine
from keyquorum_coordinator.server.parts import Parts

__all__ = ["loops"]

_SWEEP_SECONDS = 1.0
_HEADERS_SECONDS = 60.0
_MEASURE_SECONDS = 5.0
_OUTLOOK_SECONDS = 30.0

_log = logger()


def loops(parts: Parts) -> list[Coroutine[None, None, None]]:
    """Each runs until it is cancelled."""
    return [
        keep_running(_open_ledger, parts),
        keep_running(parts.clock.run, parts.fanout),
        keep_running(parts.witnesses.run),
        keep_running(parts.independent.run),
        keep_running(parts.outbox.run),
        keep_running(parts.changes.run, parts.database, parts.trust.roster_envelope),
        keep_running(Announcements(parts.fanout, parts.outbox, clock=parts.clock).forever),
        keep_running(parts.certificates.run),
        keep_running(parts.storage.run),
        keep_running(parts.collateral.run),
        keep_running(_sweep, parts),
        keep_running(_forget_headers, parts),
        keep_running(parts.authority.run),
        keep_running(parts.catching_up.run),
        keep_running(parts.records.run),
        keep_running(keep_copy, parts.config, parts.objects, parts.clock),
        keep_running(parts.job_requests.retention.run, parts.catching_up.wait),
        keep_running(_measure, parts),
        keep_running(_look_ahead, parts),
        keep_running(parts.withdrawals.relay),
        keep_running(enter_folder, parts.config.path(parts.config.bulletins), parts.fanout.roster, parts.changes),
        keep_running(parts.sealing_keys.forever),
        keep_running(_resume, parts),
    ]


async def _open_ledger(parts: Parts) -> None:
    if parts.is_clock_corrected:  # all that dates a leaf, or deletes, waits for the ledger
        await parts.clock.checked()
    await parts.outbox.write(_roster_leaf(parts), parts.trust.roster.digest)
    await begin_as_successor(parts.config, parts.sequencer, parts.fanout, parts.clock)
    await parts.confirmation.run()


def _roster_leaf(parts: Parts) -> RosterInUse:
    roster = parts.trust.roster
    return RosterInUse(
        roster_sha256=roster.digest,
        roster_version=roster.version,
        custodians=len(roster.custodians),
        expires_at=roster.expires_at,
        time=int(parts.clock()),
    )


async def _resume(parts: Parts) -> None:
    with contextlib.suppress(TimeoutError):
        await parts.fanout.ready()
    await parts.sequencer.writable()
    try:
        await parts.ceremonies.remember_roster(parts.trust.roster_envelope)
        count = await parts.ceremonies.resume()
    except KeyquorumError as error:
        _log.error("ceremonies.not_resumed", reason=str(error.reason), message=error.message)
    else:
        if count:
            _log.info("ceremonies.resumed", count=count)
    await asyncio.gather(keep_running(Schedule(parts.drills, parts.clock).forever), keep_running(parts.tending.forever))


async def _sweep(parts: Parts) -> None:
    while True:
        await asyncio.sleep(_SWEEP_SECONDS)
        await parts.sequencer.writable()
        await parts.catching_up.wait()
        if parts.clock.error():  # the quorum's clocks could be the wrong ones
            continue
        try:
            for job in await parts.jobs.sweep():
                _log.info("job.timed_out", job=job.job_id, state=str(job.state), attempts=job.attempts)
        except KeyquorumError as error:
            _log.error("job.sweep_failed", reason=str(error.reason), message=error.message)


async def _forget_headers(parts: Parts) -> None:
    while True:
        await asyncio.sleep(_HEADERS_SECONDS)
        await parts.sequencer.writable()
        await kept_headers.forget_ended(parts.database, UNFINISHED)


async def _measure(parts: Parts) -> None:
    while True:
        try:
            parts.metrics.survivable(await parts.status_reporter.survivable())
        except KeyquorumError as error:
            _log.error("metrics.not_measured", reason=str(error.reason), message=error.message)
        await asyncio.sleep(_MEASURE_SECONDS)


async def _look_ahead(parts: Parts) -> None:
    """Measure the prospects and the calendar. This also keeps the custodians' verdicts ready for a status."""
    await asyncio.sleep(2 * _MEASURE_SECONDS)  # until custodians are connected, nothing would work
    while True:
        await parts.catching_up.wait()  # each look at growing tables would delay their rebuild
        pause = _OUTLOOK_SECONDS
        try:
            prospects, calendar = await parts.status_reporter.outlook(parts.outlook)
            parts.metrics.judged(prospects)
            if any(each.state == "unknown" for each in prospects):  # custodians judge only while they are asked
                pause = _MEASURE_SECONDS
            parts.metrics.calendar.show(calendar, int(parts.clock()))
        except KeyquorumError as error:
            _log.error("metrics.not_measured", reason=str(error.reason), message=error.message)
        await asyncio.sleep(pause)


