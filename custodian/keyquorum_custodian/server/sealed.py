"""Runs a sealed custodian on the network. It has the same listeners, but offers only status and unsealing.

Coordinators can ask for its description, which says that it is sealed. Its admin can read its status and unseal it.
All other calls are refused with ``SEALED``. The health service reports NOT_SERVING to coordinators.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator, Callable, Iterable
from functools import partial
from typing import Any, NoReturn

import grpc
import grpc.aio

from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_custodian import __version__
from keyquorum_custodian.enrolment import ADMIN_CERTIFICATE
from keyquorum_custodian.metrics import CustodianMetrics
from keyquorum_custodian.node import CustodianNode
from keyquorum_custodian.server.certificate_watch import WATCHING_CERTIFICATES, watch_certificates
from keyquorum_custodian.server.listener import (
    ADMIN,
    BACKUPS,
    CANARY,
    CEREMONIES,
    CUSTODIAN,
    DATA_NOTICES,
    OPERATOR_RECOVERY,
    RENEWALS,
    RESTORATION,
    Listener,
    listen,
)
from keyquorum_custodian.server.reachability import Reach
from keyquorum_custodian.server.sealed_node import SealedNode, UnlockProgress
from keyquorum_custodian.tls_files import certificates
from keyquorum_protos.v1 import custodian_pb2 as pb
from keyquorum_protos.v1 import custodian_pb2_grpc as rpc
from keyquorum_protos.v1 import data_notices_pb2_grpc as notices
from keyquorum_protos.v1 import drills_pb2_grpc as drills
from keyquorum_protos.v1 import operator_recovery_pb2_grpc as recovery
from keyquorum_protos.v1 import renewal_pb2_grpc as renewal
from keyquorum_protos.v1 import restoration_pb2 as restoration_pb
from keyquorum_protos.v1 import restoration_pb2_grpc as restoration
from keyquorum_runtime.system.logs import logger, report
from keyquorum_runtime.system.loops import keep_running
from keyquorum_runtime.waiting import end_tasks

_EXPIRE_SECONDS = 1.0
_Context = Any


class SealedServer:
    """The listeners of one :class:`SealedNode`. ``changed`` is set after it was unsealed; :attr:`opened` is then the
    unsealed custodian, or None if it was locked again before it could serve."""

    def __init__(self, node: SealedNode) -> None:
        self._node = node
        self.changed = asyncio.Event()
        self.opened: CustodianNode | None = None
        self.address = ""
        self.admin_address = ""
        self.witness_address = ""
        self._listeners: list[Listener] = []
        self._reach = Reach(node)
        self._tasks: list[asyncio.Task[None]] = []
        self._stop_metrics: Callable[[], None] | None = None
        self.metrics = CustodianMetrics(node.config.id, node.config.jurisdiction)

    async def start(self) -> None:
        """Open the listeners. Raises :class:`UnavailableError` if an address cannot be used."""
        node = self._node
        config = node.config
        self.metrics.sealed.set(1)
        if config.metrics_listen:
            self._stop_metrics = self.metrics.serve(config.metrics_listen)

        def add_services(server: grpc.aio.Server) -> None:
            rpc.add_CustodianServicer_to_server(_Sealed(node), server)
            rpc.add_CeremoniesServicer_to_server(_Refusing(), server)
            drills.add_CanaryFaultsServicer_to_server(_Refusing(), server)
            restoration.add_RestorationServicer_to_server(_Refusing(), server)
            notices.add_DataNoticeKeeperServicer_to_server(_Refusing(), server)

        def add_operators_services(server: grpc.aio.Server) -> None:
            rpc.add_CustodianAdminServicer_to_server(_Admin(node, self._open, self._lock, self._reach), server)
            restoration.add_BackupsServicer_to_server(_Refusing(), server)
            renewal.add_RenewalsServicer_to_server(_Refusing(), server)
            recovery.add_OperatorRecoveryServicer_to_server(_Refusing(), server)

        custodian = await self._reach.listen(
            dict.fromkeys((CUSTODIAN, CEREMONIES, CANARY, RESTORATION, DATA_NOTICES), "coordinator"),
            add_services,
            self._observe,
            serving=False,
        )
        self._listeners.append(custodian)
        self.address = custodian.address
        operator = partial(certificates, config, ADMIN_CERTIFICATE, "the operator's certificate")
        admin = await listen(
            config.admin_listen,
            node.tls_identity,
            operator,
            config.cluster,
            dict.fromkeys((ADMIN, BACKUPS, OPERATOR_RECOVERY, RENEWALS), "operator"),
            add_operators_services,
            observe=self._observe,
        )
        self._listeners.append(admin)
        self.admin_address = admin.address
        watch = keep_running(WATCHING_CERTIFICATES, watch_certificates, node, self.metrics)
        self._tasks = [asyncio.create_task(self._expire()), asyncio.create_task(watch)]
        for warning in node.warnings():
            logger().warning(warning, custodian=config.id)

    def _open(self, opened: CustodianNode) -> None:
        self.opened = opened
        self.changed.set()

    def _lock(self) -> None:
        if self.opened is not None:
            self.opened.close()
            self.opened = None

    def _observe(self, method: str, reason: str) -> None:
        self.metrics.calls.labels(method, reason or "OK").inc()

    async def _expire(self) -> None:
        while True:
            await asyncio.sleep(_EXPIRE_SECONDS)
            try:
                forgotten = self._node.expire()
            except Exception as error:
                report("forgetting shares", secrets.token_hex(8), error)
            else:
                if forgotten:
                    logger().warning("shares discarded: the others were not entered in time", shares=forgotten)

    async def stop(self, grace: float) -> None:
        """Stop accepting calls, let the admin's calls end within ``grace`` seconds, then close everything."""
        for each in self._listeners:
            await each.health.enter_graceful_shutdown()
        # After an unlock, a coordinator's open call would keep the keys in memory while no one can lock them.
        for each, seconds in zip(self._listeners, (0, grace), strict=False):
            await each.stop(seconds)
        await self._reach.close()
        await end_tasks(self._tasks)
        if self._stop_metrics is not None:
            await asyncio.to_thread(self._stop_metrics)


def _refuse() -> NoReturn:
    raise UnavailableError(
        Reason.SEALED,
        "this custodian is locked and cannot use its keys",
        expected="an unlocked keystore",
        actual="a locked keystore",
        next_step="Its admin must run `keyquorum-custodian unlock`.",
    )


def _none() -> Iterable[Any]:
    _refuse()


class _Sealed(rpc.CustodianServicer):
    """The calls of coordinators to a sealed custodian."""

    def __init__(self, node: SealedNode) -> None:
        self._node = node

    async def Release(self, request_iterator: object, context: _Context) -> AsyncIterator[pb.ReleaseAnswer]:
        for answer in _none():
            yield answer

    async def GetWindow(self, request: pb.GetWindowRequest, context: _Context) -> NoReturn:
        _refuse()

    async def Describe(self, request: pb.DescribeRequest, context: _Context) -> pb.DescribeResponse:
        return _describe(self._node)

    async def Endorse(self, request: object, context: _Context) -> NoReturn:
        _refuse()


class _Refusing(
    rpc.CeremoniesServicer,
    drills.CanaryFaultsServicer,
    restoration.RestorationServicer,
    restoration.BackupsServicer,
    notices.DataNoticeKeeperServicer,
    recovery.OperatorRecoveryServicer,
    renewal.RenewalsServicer,
):
    """The services whose calls all need the open keystore."""

    async def Make(self, request: object, context: _Context) -> AsyncIterator[restoration_pb.BackupPiece]:
        for piece in _none():
            yield piece

    async def _refused(self, request: object, context: _Context) -> NoReturn:
        _refuse()

    Propose = Share = Deliver = Confirm = Activate = Give = Restore = Erase = Cancel = GetCertificate = _refused
    Inject = Lift = Show = Challenge = Testify = Vouch = Keep = List = Forget = _refused
    Compare = Announce = Sign = Prepare = _refused


class _Admin(rpc.CustodianAdminServicer):
    """The calls of a sealed custodian's admin."""

    def __init__(
        self, node: SealedNode, opened: Callable[[CustodianNode], None], lock: Callable[[], None], reach: Reach
    ) -> None:
        self._lock = lock
        self._reach = reach
        self._node = node
        self._opened = opened
        self._open = False

    async def Status(self, request: pb.StatusRequest, context: _Context) -> pb.StatusResponse:
        return pb.StatusResponse(
            description=_describe(self._node),
            started_at=self._node.started_at,
            warnings=self._node.warnings(),
            sealing=_progress(self._node.progress),
            reach=self._reach.state(),
        )

    async def Unseal(self, request: pb.UnsealRequest, context: _Context) -> pb.UnsealResponse:
        if self._open:
            return pb.UnsealResponse(open=True)
        node = self._node.offer(request.secret)
        if node is None:
            progress = self._node.progress
            logger().info("share accepted", held=progress.shares_held, needed=progress.shares_needed)
            return pb.UnsealResponse(sealing=_progress(progress))
        self._open = True
        logger().warning("unsealed", custodian=node.config.id)
        self._opened(node)
        return pb.UnsealResponse(open=True)

    async def Seal(self, request: pb.SealRequest, context: _Context) -> pb.SealResponse:
        self._lock()  # an unlock may have succeeded a moment ago
        forgotten = self._node.forget()
        if forgotten:
            logger().warning("the operator discarded the entered shares", shares=forgotten)
        return pb.SealResponse()

    async def _refused(self, request: object, context: _Context) -> NoReturn:
        _refuse()

    ListLedgerAlarms = ClearLedgerAlarm = AcceptBulletin = ListApprovals = Decide = _refused
    ListQuarantine = LiftQuarantine = _refused


def _describe(node: SealedNode) -> pb.DescribeResponse:
    return pb.DescribeResponse(
        custodian=node.config.id,
        jurisdiction=node.config.jurisdiction,
        cluster=node.config.cluster,
        roster_version=node.roster.version,
        roster_digest=node.roster.digest,
        version=__version__,
        now=int(node.clock()),
        sealed=True,
        scheme=str(node.scheme),
    )


def _progress(progress: UnlockProgress) -> pb.SealState:
    return pb.SealState(
        shares_held=progress.shares_held,
        shares_needed=progress.shares_needed,
        forgotten_at=progress.forgotten_at,
        failed_attempts=progress.failed_attempts,
        next_attempt_at=progress.next_attempt_at,
    )
