"""Whether this coordinator is ready: it reaches a quorum of custodians, and can write to its databases."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable
from typing import Final

import grpc
import grpc.aio
from grpc_health.v1 import health_pb2, health_pb2_grpc

from keyquorum_coordinator.admin.status.probe import StorageProbe
from keyquorum_coordinator.admin.status.storage import StorageHealth
from keyquorum_coordinator.custodians.connection import CustodianLink
from keyquorum_coordinator.custodians.fanout import Fanout
from keyquorum_coordinator.ledger.restoring.confirmation import NewestLogCheck
from keyquorum_coordinator.ledger.sequencer import Sequencer
from keyquorum_core.errors import KeyquorumError
from keyquorum_runtime.readiness.storage import DATABASE, LEDGER_DATABASE
from keyquorum_runtime.system.logs import logger
from keyquorum_runtime.waiting import end_tasks

_LOOK_SECONDS: Final = 1.0
_RECONNECT_SECONDS: Final = 1.5  # a custodian whose stream is only being replaced still counts
_PROBE_SECONDS: Final = 2.0
_LEDGER_PROBE_SECONDS: Final = 5.0
_SILENCE_SECONDS: Final = 5.0

_log = logger()


class Availability:
    """Call :meth:`update` when a condition may have changed. It calls ``on_change`` if the result differs."""

    def __init__(
        self,
        fanout: Fanout,
        storage: StorageHealth,
        sequencer: Sequencer,
        confirmation: NewestLogCheck,
        on_change: Callable[[], None],
    ) -> None:
        self._fanout = fanout
        self._storage = storage
        self._confirmation = confirmation
        self._on_change = on_change
        self._database = StorageProbe("the database", storage.read_database, self.update, _SILENCE_SECONDS)
        self._ledger = StorageProbe("the ledger's database", sequencer.check_stores, self.update)
        self._connected_at = dict.fromkeys(fanout.links, -math.inf)
        self._silent: set[str] = set()
        self.cause = "it is starting"
        """Why it is not ready, or an empty string. Anyone may read this, so it has no names or addresses."""
        self.can_write = False
        self.awaits_tunnels = False
        """Whether custodians without an open port could make it ready, by connecting to it."""
        self.on_unready: Callable[[], None] = lambda: None
        self.is_ready = asyncio.Event()
        self.is_unready = asyncio.Event()
        self.is_unready.set()

    def update(self) -> None:
        reached, quorum = self._reached(), self._fanout.quorum
        has_quorum = quorum.is_qualified(reached)
        has_databases = not (
            self._database.error or self._ledger.error or self._storage.problems.keys() & {DATABASE, LEDGER_DATABASE}
        )
        can_write = has_databases and self._confirmation.problem is None
        absent = set(self._fanout.tunnels.custodians) - reached
        self.awaits_tunnels = has_databases and bool(absent) and quorum.is_qualified(reached | absent)
        if not has_databases:
            cause = "it cannot write to its database"
        elif not has_quorum:
            cause = "it does not reach a quorum of custodians"
        else:
            cause = "" if can_write else "it may not write to the ledger"
        if (cause, can_write) != (self.cause, self.can_write):
            self.cause = cause
            self.can_write = can_write
            self._announce()

    def _announce(self) -> None:
        if not self.cause:
            _log.info("coordinator.ready")
            self.is_unready.clear()
            self.is_ready.set()
        elif self.is_ready.is_set():
            _log.warning("coordinator.not_ready", cause=self.cause)
            self.is_ready.clear()
            self.is_unready.set()
            self.on_unready()
        self._on_change()

    def _reached(self) -> set[str]:
        now = time.monotonic()
        self._connected_at |= {name: now for name, link in self._fanout.links.items() if link.connected}
        return {name for name, at in self._connected_at.items() if now - at < _RECONNECT_SECONDS} - self._silent

    async def run(self) -> None:
        """Follow the custodians' connections. Runs until it is cancelled."""
        while True:
            self.update()
            await asyncio.sleep(_LOOK_SECONDS)

    async def probe(self) -> None:
        """Notice silent failures within seconds, for callers that have a choice. Runs until it is cancelled."""
        loops = self._probe_database(), self._probe_ledger(), *map(self._probe_custodian, self._fanout.links.values())
        tasks = [asyncio.create_task(loop) for loop in loops]
        try:
            await asyncio.gather(*tasks)
        finally:
            await end_tasks(tasks)
            await asyncio.gather(self._database.close(), self._ledger.close())

    async def _probe_database(self) -> None:
        while True:
            await asyncio.sleep(_PROBE_SECONDS)
            await self._database.refresh(0)

    async def _probe_ledger(self) -> None:
        while True:
            await asyncio.sleep(_LEDGER_PROBE_SECONDS)
            if self._confirmation.may_work.is_set():  # otherwise the ledger may be another coordinator's
                await self._ledger.refresh(0)

    async def _probe_custodian(self, link: CustodianLink) -> None:
        """A connection stays open for up to 25 seconds after it has fallen silent."""
        while True:
            await asyncio.sleep(_PROBE_SECONDS)
            if link.connected and await _is_silent(link):
                self._silent.add(link.id)
            else:
                self._silent.discard(link.id)
            self.update()


async def _is_silent(link: CustodianLink) -> bool:
    try:
        await health_pb2_grpc.HealthStub(link.channel).Check(health_pb2.HealthCheckRequest(), timeout=_SILENCE_SECONDS)
    except grpc.aio.AioRpcError as error:
        return error.code() is grpc.StatusCode.DEADLINE_EXCEEDED
    except KeyquorumError:  # the answer is malformed
        return False
    return False
