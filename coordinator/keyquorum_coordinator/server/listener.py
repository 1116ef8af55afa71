"""The coordinator's gRPC server: its services, who may call them, and how many calls run at once."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

import grpc
import grpc.aio
from grpc_health.v1 import health, health_pb2_grpc
from grpc_reflection.v1alpha import reflection

from keyquorum_coordinator.admin.drills.service import ROLES as DRILL_ROLES
from keyquorum_coordinator.admin.drills.service import DrillsService
from keyquorum_coordinator.api.acting import Acting
from keyquorum_coordinator.api.call_limits import CallLimits
from keyquorum_coordinator.api.certificates import ROLES as CERTIFICATE_ROLES
from keyquorum_coordinator.api.certificates import CertificatesService
from keyquorum_coordinator.api.changes import CHANGE_ROLES, ChangesService
from keyquorum_coordinator.api.handlers import (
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
from keyquorum_coordinator.api.turning_away import TurningAway
from keyquorum_coordinator.data.notices_api import DataNoticesService
from keyquorum_coordinator.data.sealing_api import SEALING_ROLES, SealingService
from keyquorum_coordinator.data.store_api import DataStoreService
from keyquorum_coordinator.jobs.channels.service import ACCEPT, CHANNEL_ROLES, CONNECT
from keyquorum_coordinator.secrets.reserves import Reserves
from keyquorum_coordinator.server.former_operators import require_not_removed
from keyquorum_coordinator.server.main_port import MainPort
from keyquorum_coordinator.server.parts import SERVICES, CoordinatorParts
from keyquorum_coordinator.services.api import AGENT_ROLES, AgentsService
from keyquorum_coordinator.sharing.delegates import DelegateAccess
from keyquorum_coordinator.sharing.reviews_api import REVIEW_ROLES, ReviewsService
from keyquorum_coordinator.software.api import SoftwareService
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.errors import Reason, StateError, UnavailableError
from keyquorum_protos.v1 import certificates_pb2_grpc, drills_pb2_grpc, sealing_pb2_grpc
from keyquorum_protos.v1 import coordinator_pb2_grpc as rpc
from keyquorum_protos.v1.changes_pb2_grpc import add_ChangesServicer_to_server
from keyquorum_protos.v1.channels_pb2_grpc import add_ChannelsServicer_to_server
from keyquorum_protos.v1.collateral_pb2_grpc import add_CollateralServicer_to_server
from keyquorum_protos.v1.data_notices_pb2_grpc import add_DataNoticesServicer_to_server
from keyquorum_protos.v1.data_store_pb2_grpc import add_DataStoreServicer_to_server
from keyquorum_protos.v1.reviews_pb2_grpc import add_ReviewsServicer_to_server
from keyquorum_protos.v1.services_pb2_grpc import add_ServicesServicer_to_server
from keyquorum_protos.v1.software_pb2_grpc import add_SoftwareServicer_to_server
from keyquorum_protos.v1.tunnels_pb2_grpc import add_TunnelsServicer_to_server
from keyquorum_runtime.rpc.dispatch import one_queue
from keyquorum_runtime.rpc.guard import AuthenticatedPeer, RpcGuard
from keyquorum_runtime.system.logs import report
from keyquorum_runtime.tls import connections as tls

_MAX_RECEIVE = (4 << 20) + (64 << 10)  # the largest message has an evidence document and its presentation
_MAX_CALLS = 1024  # of each role
_MAX_WAITING = 20_000  # workers that wait for a job, and owners that watch one
_READING = READING | {CARRY}  # a coordinator with an old ledger needs the custodians to recover


def call_limits(parts: CoordinatorParts) -> CallLimits:
    # A report that is refused during a mass start would cost its worker the job.
    methods = "Workers/Claim", "Workers/Report", "Jobs/Watch", "Jobs/ReadLog"
    waiting = [CARRY, ACCEPT, CONNECT, *(f"/keyquorum.v1.{method}" for method in methods)]
    return CallLimits(_MAX_CALLS, dict.fromkeys(waiting, _MAX_WAITING), require=partial(_require_newest_ledger, parts))


def open_listener(parts: CoordinatorParts, delegates: DelegateAccess, limits: CallLimits) -> MainPort:
    """The listener, which is not started. Raises :class:`UnavailableError` if the address can't be used."""
    tunnels = TunnelsService(parts.fanout, parts.certificates.roots)
    interceptors = [*_turning_away(parts), _guard(parts, delegates, tunnels), limits]

    def open_server(address: str, options: Mapping[str, int]) -> tuple[grpc.aio.Server, int]:
        server = one_queue(grpc.aio.server(interceptors=interceptors, options=_server_options(options)))
        _add_services(parts, server)
        add_TunnelsServicer_to_server(tunnels, server)
        health_pb2_grpc.add_HealthServicer_to_server(parts.health, server)
        reflection.enable_server_reflection((*SERVICES, health.SERVICE_NAME, reflection.SERVICE_NAME), server)
        try:
            port = server.add_secure_port(address, tls.server_credentials(parts.trust.tls, tunnels.roots))
        except RuntimeError:
            port = 0
        if not port:
            raise UnavailableError(
                Reason.UNAVAILABLE,
                f"can't listen on {address}",
                next_step="Check that the address belongs to this machine and that no other process uses the port",
            )
        return server, port

    return MainPort(parts.config.listen, open_server)


def _turning_away(parts: CoordinatorParts) -> list[TurningAway]:
    """A coordinator without replicas keeps its callers, and serves them as well as it can."""
    if not parts.config.may_have_replicas:
        return []
    interceptor = TurningAway(lambda: parts.availability.cause, lasting=(ACCEPT,))

    def send_callers_away() -> None:
        interceptor.interrupt()
        parts.channels.dismiss_workers()

    parts.availability.on_unready = send_callers_away
    return [interceptor]


def _guard(parts: CoordinatorParts, delegates: DelegateAccess, tunnels: TunnelsService) -> RpcGuard:
    def admit(peer: AuthenticatedPeer) -> None:
        tunnels.admit(peer)
        parts.callers.admit(peer)
        parts.pacer.note_call()

    under_name = Acting(parts.revocations.name_holders, delegates, partial(_require_current_store, parts))

    async def acting(peer: AuthenticatedPeer, name: str, method: str, *, is_open: bool = False) -> AuthenticatedPeer:
        await require_not_removed(parts.database, parts.trust.roster, peer, method)
        return await under_name(peer, name, method, is_open=is_open)

    return RpcGuard(
        parts.config.cluster,
        ROLES
        | TUNNEL_ROLES
        | AGENT_ROLES
        | DRILL_ROLES
        | CERTIFICATE_ROLES
        | SEALING_ROLES
        | REVIEW_ROLES
        | CHANNEL_ROLES
        | CHANGE_ROLES,
        observe=parts.metrics.observe_call,
        report=report,
        acting=acting,
        admit=admit,
        watched=(ACCEPT, CONNECT),
    )


def _add_services(parts: CoordinatorParts, server: grpc.aio.Server) -> None:
    cluster = ClusterService(
        parts.job_requests,
        parts.status_reporter,
        parts.confirmation,
        parts.collateral,
        parts.channels,
        parts.readiness.current,
    )
    rpc.add_ClusterServicer_to_server(cluster, server)
    add_ChangesServicer_to_server(
        ChangesService(
            parts.changes,
            parts.fanout,
            parts.database,
            parts.clock,
            parts.job_requests.revocations,
            parts.tending.notices.changed,
            parts.outlook,
            parts.revocations.teams.changed,
            parts.job_requests.dispatcher.approved,
        ),
        server,
    )
    add_ChannelsServicer_to_server(parts.channels, server)
    add_CollateralServicer_to_server(parts.collateral, server)
    reserves = Reserves(parts.objects)
    rpc.add_KeysServicer_to_server(KeysService(parts.job_requests, reserves), server)
    notices = DataNoticesService(parts.tending.notices, reserves, parts.database, parts.clock)
    add_DataNoticesServicer_to_server(notices, server)
    add_ServicesServicer_to_server(AgentsService(parts.job_requests, parts.clock), server)
    add_DataStoreServicer_to_server(
        DataStoreService(
            parts.config,
            parts.jobs,
            parts.objects,
            parts.records,
            parts.revocations,
            partial(_check_epoch, parts),
            parts.clock,
        ),
        server,
    )
    add_SoftwareServicer_to_server(SoftwareService(parts.job_requests.software, parts.jobs, parts.clock), server)
    rpc.add_JobsServicer_to_server(JobsService(parts.job_requests), server)
    rpc.add_ArtifactsServicer_to_server(ArtifactsService(parts.job_requests), server)
    rpc.add_WorkersServicer_to_server(WorkersService(parts.job_requests), server)
    rpc.add_RevocationsServicer_to_server(RevocationsService(parts.job_requests), server)
    drills_pb2_grpc.add_DrillsServicer_to_server(DrillsService(parts.drills), server)
    add_ReviewsServicer_to_server(ReviewsService(parts.job_requests, parts.objects, parts.clock), server)
    sealing_pb2_grpc.add_SealingServicer_to_server(SealingService(parts.job_requests, parts.sealing_keys), server)
    certificates = CertificatesService(parts.callers, lambda: (parts.fanout.offers(), parts.certificates.offered()))
    certificates_pb2_grpc.add_CertificatesServicer_to_server(certificates, server)


async def _require_current_store(parts: CoordinatorParts, method: str) -> None:
    """In ``standby``, the error says which coordinator has the store."""
    if parts.confirmation.state == "standby":
        _require_newest_ledger(parts, method)
    try:
        await parts.catching_up.admit(method)
    except UnavailableError:
        if parts.confirmation.state == "standby" and (problem := parts.confirmation.problem) is not None:
            raise parts.sequencer.refusal(problem) from None
        raise


def _require_newest_ledger(parts: CoordinatorParts, method: str) -> None:
    """Raises an error for calls that could write while the ledger is old: the job database may be as old."""
    problem = parts.confirmation.problem
    if problem is not None and parts.confirmation.state in ("standby", "behind", "forked") and method not in _READING:
        raise parts.sequencer.refusal(problem)


async def _check_epoch(parts: CoordinatorParts, header: DataSetHeader) -> None:
    """Raises ``KEY_STATE`` if the header's epoch is erased, even if the database lacks that, and ``NO_QUORUM``."""
    if await parts.lost_epochs.is_erased(header.key_id, header.epoch):
        raise StateError(Reason.KEY_STATE, f"key {header.key_id} epoch {header.epoch} was destroyed")


def _server_options(more: Mapping[str, int]) -> list[tuple[str, int]]:
    options = dict(tls.server_options())
    options |= {"grpc.max_receive_message_length": _MAX_RECEIVE, "grpc.keepalive_permit_without_calls": 1}
    return list((options | dict(more)).items())
