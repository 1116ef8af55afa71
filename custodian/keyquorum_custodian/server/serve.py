"""Runs an unsealed custodian on the network until it is stopped or sealed.

It has two listeners with mutual TLS. On one, the roster's coordinators call services such as ``Custodian`` and
``Ceremonies``. On the other, this custodian's admin calls services such as ``CustodianAdmin``, with the operator's
certificate. Both offer health and reflection. An optional third listener serves witness requests over plain HTTP.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import json
import os
import secrets
import signal
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING

import grpc
import grpc.aio

from keyquorum_core.errors import KeyquorumError, Reason, StateError
from keyquorum_custodian import __version__
from keyquorum_custodian.config import CONFIG_NAME, CustodianConfig, load_config
from keyquorum_custodian.dry_runs.verdicts import VerdictCache
from keyquorum_custodian.enrolment import ADMIN_CERTIFICATE
from keyquorum_custodian.metrics import CustodianMetrics
from keyquorum_custodian.node import CustodianNode, assemble, load_roster
from keyquorum_custodian.offload import WorkThread
from keyquorum_custodian.release.pruning import pause_after, prune_releases
from keyquorum_custodian.server.calls.advice import AdviceService
from keyquorum_custodian.server.calls.collateral import CollateralStoreService
from keyquorum_custodian.server.calls.data_notices import DataNoticeStoreService
from keyquorum_custodian.server.calls.drills import DrillService
from keyquorum_custodian.server.calls.ledger_copies import LedgerCopiesService
from keyquorum_custodian.server.calls.operator_recovery import OperatorRecoveryService
from keyquorum_custodian.server.calls.renewal import RenewalsService
from keyquorum_custodian.server.calls.restore import BackupsService, RestorationService
from keyquorum_custodian.server.calls.services import AdminService, CeremoniesService, CustodianService
from keyquorum_custodian.server.certificate_watch import WATCHING_CERTIFICATES, watch_certificates
from keyquorum_custodian.server.listener import (
    ADMIN,
    ADVICE,
    BACKUPS,
    CANARY,
    CEREMONIES,
    COLLATERAL,
    CUSTODIAN,
    DATA_NOTICES,
    FIRMWARE_DRILL,
    LEDGER_COPIES,
    OPERATOR_RECOVERY,
    RENEWALS,
    RESTORATION,
    Listener,
    listen,
)
from keyquorum_custodian.server.reachability import Reach
from keyquorum_custodian.tls_files import certificates
from keyquorum_custodian.trust.delivery import follow_board
from keyquorum_protos.v1 import (
    custodian_pb2_grpc,
    data_notices_pb2_grpc,
    drills_pb2_grpc,
    ledger_copies_pb2_grpc,
    operator_recovery_pb2_grpc,
    renewal_pb2_grpc,
    restoration_pb2_grpc,
)
from keyquorum_protos.v1.advice_pb2_grpc import add_PolicyAdviceServicer_to_server
from keyquorum_protos.v1.collateral_pb2_grpc import add_CollateralKeeperServicer_to_server
from keyquorum_protos.v1.firmware_drill_pb2_grpc import add_FirmwareDrillServicer_to_server
from keyquorum_runtime.disk.space import free_share
from keyquorum_runtime.system.logs import logger, report
from keyquorum_runtime.system.loops import Duty, keep_running, monitored
from keyquorum_runtime.system.supervisor import ConfigWatch, notify_ready
from keyquorum_runtime.waiting import end_tasks

if TYPE_CHECKING:
    from keyquorum_custodian.server.sealed import SealedServer
    from keyquorum_custodian.server.sealed_node import SealedNode
    from keyquorum_runtime.listeners.witness_http import WitnessListener
from keyquorum_custodian.server.calls.description import CustodianDescriber
from keyquorum_protos.v1.custodian_pb2 import NewestBackup

_FLUSH_SECONDS = 1.0
_PREPARE_SECONDS = 10.0
_TEST_SECONDS = 5.0
_LOCK_ANSWER_SECONDS = 1.0


class CustodianServer:
    """The listeners and background tasks of one :class:`CustodianNode`. ``changed`` is set when its admin seals it.
    ``new_roster`` is called when a roster from the ledger was installed."""

    def __init__(self, node: CustodianNode, new_roster: Callable[[], object] = lambda: None) -> None:
        self._new_roster = new_roster
        self._node = node
        self.changed = asyncio.Event()
        self._log = logger()
        self._tasks: list[asyncio.Task[None]] = []
        self._listeners: list[Listener] = []
        self._reach = Reach(node)
        self._stop_metrics: Callable[[], None] | None = None
        self._witness: WitnessListener | None = None
        self.metrics = CustodianMetrics(node.config.id, node.config.jurisdiction)
        self._beside = WorkThread("ceremonies")
        self._documents = WorkThread("documents")  # revocations do not wait for ceremonies
        self._collateral = CollateralStoreService(
            node.collateral,
            node.issuer_keys,
            node.sources,
            self._beside,
            self.metrics.registry,
            lambda: node.reader.require_current(int(node.clock())),
        )
        self._verdicts = VerdictCache(node)
        self._custodian = CustodianService(node, self.metrics, self._documents)
        self._copies = LedgerCopiesService(node, self._verdicts, self._custodian.fence)
        self.address = ""
        self.admin_address = ""
        self.witness_address = ""

    async def start(self) -> None:
        """Open the listeners. Raises :class:`UnavailableError` if an address cannot be used."""
        node = self._node
        self._prepare_metrics()
        drills = DrillService(node)

        def add_services(server: grpc.aio.Server) -> None:
            custodian_pb2_grpc.add_CustodianServicer_to_server(self._custodian, server)
            custodian_pb2_grpc.add_CeremoniesServicer_to_server(CeremoniesService(node, self._beside), server)
            drills_pb2_grpc.add_CanaryFaultsServicer_to_server(drills, server)
            add_PolicyAdviceServicer_to_server(AdviceService(node, self._beside, self._verdicts), server)
            add_CollateralKeeperServicer_to_server(self._collateral, server)
            add_FirmwareDrillServicer_to_server(drills, server)
            restoration_pb2_grpc.add_RestorationServicer_to_server(RestorationService(node), server)
            ledger_copies_pb2_grpc.add_LedgerCopiesServicer_to_server(self._copies, server)
            data_notices_pb2_grpc.add_DataNoticeKeeperServicer_to_server(DataNoticeStoreService(node), server)

        def add_operators_services(server: grpc.aio.Server) -> None:
            custodian_pb2_grpc.add_CustodianAdminServicer_to_server(
                AdminService(node, self.changed.set, self._documents, self._reach.state), server
            )
            restoration_pb2_grpc.add_BackupsServicer_to_server(BackupsService(node, self._beside), server)
            renewal_pb2_grpc.add_RenewalsServicer_to_server(RenewalsService(node), server)
            operator_recovery_pb2_grpc.add_OperatorRecoveryServicer_to_server(OperatorRecoveryService(node), server)

        custodian = await self._reach.listen(
            dict.fromkeys(
                (
                    CUSTODIAN,
                    CEREMONIES,
                    CANARY,
                    FIRMWARE_DRILL,
                    RESTORATION,
                    LEDGER_COPIES,
                    DATA_NOTICES,
                    ADVICE,
                    COLLATERAL,
                ),
                "coordinator",
            ),
            add_services,
            self._observe,
            screen=self._custodian.fence.screen,
        )
        self._listeners.append(custodian)
        self.address = custodian.address
        operator = partial(certificates, node.config, ADMIN_CERTIFICATE, "the operator's certificate")
        admin = await listen(
            node.config.admin_listen,
            node.tls_identity,
            operator,
            node.config.cluster,
            dict.fromkeys((ADMIN, BACKUPS, OPERATOR_RECOVERY, RENEWALS), "operator"),
            add_operators_services,
            observe=self._observe,
        )
        self._listeners.append(admin)
        self.admin_address = admin.address
        if node.config.witness_listen:
            from keyquorum_runtime.listeners.witness_http import WitnessListener

            self._witness = WitnessListener(node.witness, report, self.changed.is_set)
            self.witness_address = await self._witness.start(node.config.witness_listen)
        loops = (
            keep_running(WATCHING_CERTIFICATES, watch_certificates, node, self.metrics),
            keep_running(Duty("preparing windows"), self._prepare_windows),
            keep_running(Duty("updating its state", essential=True), self._flush),
            keep_running(Duty("reporting the keystore's state"), self._test_keystore),
            keep_running(Duty("pruning the records of releases"), self._prune),
            keep_running(Duty("keeping copies of the ledger"), self._copies.keep_tails),
        )
        with node.crashes.watching():
            self._tasks = [asyncio.create_task(loop) for loop in loops]
        for warning in node.warnings():
            self._log.warning(warning, custodian=node.config.id)

    def _observe(self, method: str, reason: str) -> None:
        self.metrics.calls.labels(method, reason or "OK").inc()

    def _prepare_metrics(self) -> None:
        node = self._node
        self.metrics.track_window(node.windows.number)
        self.metrics.serving.set_function(lambda: not (node.keystore.problem or node.restore_state.restored))
        self.metrics.disk_free.set_function(lambda: free_share(node.config.directory))
        self.metrics.epochs.set_function(lambda: len(node.epochs.all()))
        self.metrics.seeds.set_function(lambda: sum(len(held.indices) for held in node.epochs.all()))
        self.metrics.ledger_size.set_function(lambda: node.witness.size)
        self.metrics.ledger_witnessed.set_function(lambda: node.witness.witnessed_at)
        self.metrics.ledger_decided.set_function(lambda: node.witness.decided_at)
        self.metrics.ledger_alarms.set_function(lambda: len(node.witness.open_alarms))
        self.metrics.quarantined.set_function(lambda: node.quarantine.in_force)
        self.metrics.owner_files_skipped.set_function(lambda: len(node.owners.broken))
        announced = node.operator_recovery
        self.metrics.operator_recovery.set_function(
            lambda: announced.announced.announced_at if announced.announced else 0
        )
        self._report_bulletins()
        if node.config.metrics_listen:
            self._stop_metrics = self.metrics.serve(node.config.metrics_listen)

    async def _prepare_windows(self) -> None:
        """Sign each window's statement in advance, in a thread, so that no release waits for the signature."""
        while True:
            with self._reported("preparing windows"):
                await asyncio.to_thread(self._node.windows.prepare_next)
            await asyncio.sleep(_PREPARE_SECONDS)

    async def _test_keystore(self) -> None:
        """Notice a full disk or a missing token, and their return, also while no caller asks for a key."""
        keystore, serving = self._node.keystore, True
        while True:
            await asyncio.sleep(_TEST_SECONDS)
            with self._reported("testing the keystore"):
                await keystore.test()
            problem = keystore.problem
            if problem is not None and serving:
                self._log.error("keys cannot be released", **problem.as_dict())
            elif problem is None and not serving:
                self._log.info("keys can be released again")
            serving = problem is None
            await self._listeners[0].report(CUSTODIAN, serving=serving)

    async def _prune(self) -> None:
        node = self._node
        while True:
            began = time.monotonic()
            with self._reported("pruning the records of releases"):
                for _ in prune_releases(node.keystore, min(node.witness.decided_at, int(node.clock()))):
                    await asyncio.sleep(0)
            await asyncio.sleep(pause_after(time.monotonic() - began))

    async def _flush(self) -> None:
        description = CustodianDescriber(self._node)
        while True:
            await asyncio.sleep(_FLUSH_SECONDS)
            with self._reported("saving appraisals"):
                self._flush_now()
            with self._reported("counting leases"):
                # In this thread, which is the keystore's.
                self.metrics.leases.set(self._node.leases.count(int(self._node.clock())))
            with self._reported("looking at the quotas"):
                self.metrics.quota_used.set(self._node.gate.checks.own.quota.most_used(int(self._node.clock())))
            with self._reported("looking at the backups"):
                self._report_backup(description.backup())
            with self._reported("looking at the bulletins", essential=True):
                await self._node.bulletins.refresh(self._documents)
                self._node.ledger_documents.update()
                self._report_bulletins()
            with self._reported("following the ledger's rosters", essential=True):
                self._node.reader.settle()  # its admin may have approved a roster
                if self._node.rosters.follow():
                    self._new_roster()
            with self._reported("applying the ledger's changes", essential=True):
                self._node.reader.apply_pending()  # a release may have delayed an erasure
            with self._reported("recording added owners"):
                self._node.added_owners.look()
            with self._reported("checking waiting periods"):
                self._node.waiting.check_counts()  # its admin may have given a name to another owner
            with self._reported("revoking leases"):
                await self._revoke_leases()

    @contextlib.contextmanager
    def _reported(self, what: str, *, essential: bool = False) -> Iterator[None]:
        """Log and count an unexpected error of a repeated task instead of ending the task."""
        try:
            with monitored(Duty(what, essential)):
                yield
        except Exception as error:
            report(what, secrets.token_hex(8), error)

    def _flush_now(self) -> None:
        try:
            self._node.flush()
        except KeyquorumError as error:
            self._log.error("appraisals could not be saved", **error.as_dict())

    async def _revoke_leases(self) -> None:
        """Revoke the leases that a revocation or quarantine affects. Releases run between two steps."""
        with contextlib.suppress(KeyquorumError):  # each refused release and `status` report the problem
            self._node.revocations.current()
        try:
            for _ in self._node.revocations.sweep():
                await asyncio.sleep(0)
        except KeyquorumError as error:
            self._log.error("leases could not be revoked", **error.as_dict())

    def _report_backup(self, backup: NewestBackup) -> None:
        self.metrics.backup_time.set(backup.made_at)
        held = sum(not epoch.policy.canary for epoch in self._node.epochs.all())
        self.metrics.epochs_without_backup.set(len(backup.lacks) if backup.made_at else held)

    def _report_bulletins(self) -> None:
        """Log new bulletins, and update their metrics."""
        bulletins = self._node.bulletins
        self.metrics.development.set(self._node.trusts_development)
        for message, members in bulletins.take_events():
            (self._log.error if "reason" in members else self._log.info)(message, **members)
        for kind, accepted, problem in bulletins.states():
            self.metrics.bulletin_version.labels(kind).set(accepted.version if accepted else 0)
            self.metrics.bulletin_expires.labels(kind).set(accepted.expires_at if accepted else 0)
            self.metrics.bulletin_refused.labels(kind).set(bool(problem))

    async def stop(self, grace: float) -> None:
        """Stop accepting calls, let running calls end within ``grace`` seconds, then close everything.

        A lock ends the running calls, also if it comes during that time."""
        for each in self._listeners:
            await each.health.enter_graceful_shutdown()
        self._custodian.end_streams()
        deadline = time.monotonic() + grace
        # The admin's listener is last. Otherwise a coordinator could hold a call open, and so keep the admin out.
        for each, if_locked in zip(self._listeners, (0, _LOCK_ANSWER_SECONDS), strict=False):
            await self._stop_listener(each, max(deadline - time.monotonic(), if_locked), if_locked)
        await self._reach.close()
        await asyncio.to_thread(self._beside.close)
        await asyncio.to_thread(self._documents.close)
        if self._witness is not None:
            await self._witness.stop()
        with contextlib.suppress(asyncio.CancelledError):
            await end_tasks(self._tasks)
        if self._stop_metrics is not None:
            await asyncio.to_thread(self._stop_metrics)
        await asyncio.to_thread(self._copies.close)
        self._flush_now()

    async def _stop_listener(self, listener: Listener, grace: float, if_locked: float) -> None:
        stopping, locked = asyncio.create_task(listener.stop(grace)), asyncio.create_task(self.changed.wait())
        try:
            await asyncio.wait((stopping, locked), return_when=asyncio.FIRST_COMPLETED)
        finally:
            locked.cancel()
        # A caller could keep the keys in memory with an open call, and send its request after the lock.
        if self.changed.is_set():
            await listener.stop(if_locked)
        await stopping


_RELOADABLE = frozenset(
    {
        *("attestation_services", "auto_approve", "bulletin_threshold", "max_cosignature_age", "max_decision_age"),
        *("releases_per_owner_per_hour", "shutdown_grace"),
    }
)
"""The members of custodian.toml that SIGHUP applies. A wrong address or path would end the process, and so seal it."""


async def serve(node: CustodianNode | SealedNode, announce: Callable[[str], None]) -> bool:
    """Run a sealed or unsealed custodian until SIGTERM, SIGINT or the operator's `seal`. Then close the keystore.

    Returns True after `seal`. The caller must then start a sealed custodian in fresh memory. ``announce`` gets one line
    of JSON when the custodian is ready. After `unlock`, the same process reopens its listeners at the same addresses.
    """
    log = logger()
    # Seconds until a ceremony's thread must let this thread run. The default of 5 ms would delay releases.
    sys.setswitchinterval(0.001)
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)
    announced = False
    reopen = asyncio.Event()

    def board_crashed(error: Exception) -> None:
        if isinstance(node, CustodianNode):  # the thread outlasts each node
            node.crashes.note_crash(Duty("following the board"), error)

    follow_board(node.config, partial(loop.call_soon_threadsafe, reopen.set), board_crashed)
    config, watch = node.config, ConfigWatch(node.config.path(CONFIG_NAME))

    def take_config() -> None:
        nonlocal config, watch
        config, watch = _reloaded(node), ConfigWatch(node.config.path(CONFIG_NAME))

    def reload() -> None:
        node.tls_identity.look()
        if watch.must_reload(take_config):
            reopen.set()

    loop.add_signal_handler(signal.SIGHUP, reload)
    while True:
        server = _server_for(node, reopen.set)
        following: CustodianNode | None = None
        try:
            await server.start()
            if not announced:
                announce(json.dumps(_ready(node, server)))
                announced = True
            _say_serving(node, server)
            await _first(stop, server.changed, *([reopen] if isinstance(node, CustodianNode) else []))
            log.info("stopping" if stop.is_set() else "restarting the listeners", custodian=node.config.id)
        finally:
            await server.stop(node.config.shutdown_grace)
            following = None if isinstance(server, CustodianServer) else server.opened
            if isinstance(node, CustodianNode) and reopen.is_set() and not (stop.is_set() or server.changed.is_set()):
                reopen.clear()
                node.epochs.wipe()
                config = _with_present_coordinator(config)
                following = assemble(config, node.keystore, node.clock)  # the keystore stays open
            if following is None:
                node.close()
            elif stop.is_set():
                following.close()
        if stop.is_set() or following is None:
            log.info("stopped" if stop.is_set() else "sealing", custodian=node.config.id)
            return not stop.is_set()
        node = following


def _server_for(node: CustodianNode | SealedNode, new_roster: Callable[[], object]) -> CustodianServer | SealedServer:
    if isinstance(node, CustodianNode):
        return CustodianServer(node, new_roster)
    from keyquorum_custodian.server.sealed import SealedServer

    return SealedServer(node)


def _with_present_coordinator(config: CustodianConfig) -> CustodianConfig:
    """A new roster can name a new coordinator, whose address ``join`` has written to custodian.toml."""
    with contextlib.suppress(KeyquorumError):  # a mistake in the file must not end the process, and so seal it
        if config.connect_to and (addresses := load_config(config.directory).connect_to):
            return dataclasses.replace(config, connect_to=addresses)
    return config


def _reloaded(node: CustodianNode | SealedNode) -> CustodianConfig:
    """custodian.toml as it is now. Raises an error if the custodian cannot take it and stay unsealed."""
    found = load_config(node.config.directory)
    names = [each.name for each in dataclasses.fields(found)]
    changed = {name for name in names if getattr(found, name) != getattr(node.config, name)}
    fixed = changed - _RELOADABLE if isinstance(node, CustodianNode) else changed
    if fixed:
        raise StateError(Reason.STATE, f"a change of {', '.join(sorted(fixed))} needs a restart")
    on_disk, _ = load_roster(found, int(node.clock()))
    if on_disk.digest != node.roster.digest:
        raise StateError(Reason.STATE, "the roster on disk is not the one in use, which needs a restart")
    found.require_operators(on_disk)
    return found


def _ready(node: CustodianNode | SealedNode, server: CustodianServer | SealedServer) -> dict[str, object]:
    return {
        "ready": True,
        "custodian": node.config.id,
        "address": server.address,
        "admin": server.admin_address,
        "metrics": node.config.metrics_listen,
        "witness": server.witness_address,
        "pid": os.getpid(),
        "version": __version__,
        "sealed": not isinstance(node, CustodianNode),
    }


def _say_serving(node: CustodianNode | SealedNode, server: CustodianServer | SealedServer) -> None:
    if not isinstance(node, CustodianNode):
        notify_ready("SEALED: no keys are released until `keyquorum-custodian unlock`")
        logger().warning("locked: only status is available", custodian=node.config.id, address=server.address)
    else:
        epochs = len(node.epochs.all())
        notify_ready(f"serving at {server.address}" if server.address else "serving without an open port")
        logger().info("serving", custodian=node.config.id, address=server.address, epochs=epochs)


async def _first(*events: asyncio.Event) -> None:
    """Wait until one of the events is set."""
    waiting = [asyncio.create_task(event.wait()) for event in events]
    try:
        await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in waiting:
            task.cancel()
