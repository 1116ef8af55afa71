"""Starts and stops a coordinator."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import time
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import grpc
import grpc.aio
from sqlalchemy.orm import Session

from keyquorum_coordinator import __version__
from keyquorum_coordinator.admin.drills import store as drill_store
from keyquorum_coordinator.api.tunnels import CARRY
from keyquorum_coordinator.config import CONFIG_NAME, CoordinatorConfig, Trust, load_config, load_trust
from keyquorum_coordinator.jobs.channels.service import listen_for_users
from keyquorum_coordinator.metrics import SCRAPE_SECONDS
from keyquorum_coordinator.migration.unrecorded_changes import note_first_start
from keyquorum_coordinator.server.listener import call_limits, open_listener
from keyquorum_coordinator.server.main_port import MainPort
from keyquorum_coordinator.server.parts import CoordinatorParts
from keyquorum_coordinator.server.readiness_path import Replicas, with_readiness
from keyquorum_coordinator.server.upkeep import loops
from keyquorum_coordinator.sharing.delegates import DelegateAccess, listen
from keyquorum_coordinator.storage.block_listener import BlockListener
from keyquorum_coordinator.storage.objects import Objects, ObjectStorage
from keyquorum_runtime.system.logs import logger
from keyquorum_runtime.system.loops import Duty, keep_running
from keyquorum_runtime.system.supervisor import ConfigWatch, notify_ready
from keyquorum_runtime.waiting import end_tasks

_log = logger()


class CoordinatorServer(CoordinatorParts):
    """A coordinator that can listen and serve."""

    def __init__(
        self,
        config: CoordinatorConfig,
        trust: Trust,
        *,
        clock: Callable[[], float] | None = None,
        objects: ObjectStorage | None = None,
    ) -> None:
        super().__init__(config, trust, clock=clock, objects=objects)
        self.address = ""
        self.metrics_address = ""
        self.ledger_url = ""
        self.workloads_address = ""
        self._limits = call_limits(self)
        self._server: MainPort | None = None
        self._replicas = Replicas(config, self.availability)
        self._failover: list[asyncio.Task[None]] = []
        self._without_certificates: list[grpc.aio.Server] = []
        self._blocks: BlockListener | None = None

    async def start(self) -> None:
        """Start to listen and to serve. Raises :class:`UnavailableError` if an address can't be used."""
        with self.crashes.watching():
            await self._start()

    async def _start(self) -> None:
        revocations = self.revocations
        delegates = DelegateAccess(revocations.teams, self.config, self.trust, revocations.check_standing, self.clock)
        await self.set_health()
        server = open_listener(self, delegates, self._limits)
        if self.config.workloads_listen:
            logins, login_port = listen(delegates, self.config.workloads_listen, self.trust)
            self._without_certificates.append(logins)
            self.workloads_address = f"{self.config.workloads_listen.rpartition(':')[0]}:{login_port}"
        if self.config.channels_listen:
            self._without_certificates.append(listen_for_users(self.channels, self.config.channels_listen, self.trust))
        objects, blocks_at = self.objects, self.config.blocks_listen
        if blocks_at and isinstance(objects, Objects) and objects.folder is not None:  # other stores sign their URLs
            self._blocks = BlockListener(objects, objects.folder, blocks_at, self.config.blocks_url, self.clock)
        if self.config.metrics_listen:
            add_path = partial(with_readiness, self._replicas.answer)
            self.metrics_address = self.metrics.serve(self.config.metrics_listen, add_path)
        self.metrics.track_queue(self.job_requests.dispatcher)
        self.metrics.track_ledger(lambda: self.sequencer.latest)
        self.metrics.track_cosignatures(self.cosignatures.newest, self.fanout.roster)
        self.metrics.track(self.fanout, partial(self._read_for_scrape, self.jobs.count_by_state))
        self.metrics.track_drills(partial(self._read_for_scrape, drill_store.kinds), self.clock)
        if self.config.ledger_listen:
            self.ledger_url = await self.ledger_reader.start(self.config.ledger_listen, *self.config.ledger_tls)
        await asyncio.to_thread(self.cosignatures.load, int(self.clock()))
        await self.database.write(partial(note_first_start, self.config.name))
        await self.catching_up.note_position()
        self.fanout.tunnels.arrived = lambda custodian: self.fanout.links[custodian].heard()
        self.fanout.tunnels.start()
        await self.fanout.start()
        self._server = server
        await server.start()
        for other in self._without_certificates:
            await other.start()
        self.address = server.address
        self._tasks = [asyncio.create_task(loop) for loop in loops(self)]
        if self.config.may_have_replicas:
            failover = (
                keep_running(Duty("probing the custodians and the databases"), self.availability.probe),
                keep_running(Duty("closing connections"), server.close_connections_while_unready, self.availability),
                keep_running(Duty("watching the other replicas"), self._replicas.run),
            )
            self._failover = [asyncio.create_task(loop) for loop in failover]

    def _read_for_scrape[T](self, work: Callable[[Session], T]) -> T:
        """Raises ``STORAGE`` early, so that a database that hangs does not make this process look dead."""
        if (error := self.storage.database_reads.error) is not None:
            raise error.with_traceback(None)
        return self.database.read_within(SCRAPE_SECONDS, work)

    async def stop(self, grace: float) -> None:
        """Stop accepting calls, tell waiting callers to try again, give other calls ``grace`` seconds, and close
        all."""
        self.job_requests.stopping.set()
        await end_tasks(self._failover)
        await self.drills.close()
        await self.outlook.close()
        await self.status_reporter.teams.close()
        await self.health.enter_graceful_shutdown()
        for other in self._without_certificates:
            await other.stop(0)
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
        await self.data_probe.close()
        if self.old_versions is not None:
            self.old_versions.close()
        await self.authority.close()
        await self.tending.close()
        await self.ceremonies.close()
        await self.witnesses.finish()
        await self.fanout.close()
        await self.releases.settled()
        await self.denials.settled()
        await self.quarantine.settled()
        await self.ledger_reader.stop()
        await self.sequencer.close()
        await asyncio.to_thread(self.metrics.close)
        await asyncio.to_thread(self.database.close)
        self._lock.close()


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
