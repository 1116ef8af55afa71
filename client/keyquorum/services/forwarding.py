"""Gives a service's users a local port. Each connection gets a channel of its own."""

from __future__ import annotations

import asyncio
import logging
import math
import socket
import time
from collections.abc import Callable
from functools import partial
from typing import Final, NoReturn

from keyquorum.jobs.channel import AttestedChannel, ChannelDialer, Proven
from keyquorum.services.public_file import PublicFile
from keyquorum_core.cache import Cache
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, UnavailableError
from keyquorum_core.operators.roster import Roster
from keyquorum_runtime.caller.channel import STARTING, carry, reset
from keyquorum_runtime.rpc.errors import from_rpc_error
from keyquorum_runtime.tls.connections import OWN_CONNECTION, TlsIdentity, connector, dns_name
from keyquorum_runtime.waiting import end_tasks

_LOG: Final = logging.getLogger("keyquorum")
_PATIENCE_SECONDS: Final = 15.0
_LONGEST_WAIT_SECONDS: Final = 600.0
_SILENT_SECONDS: Final = 5.0
_PAUSE_SECONDS: Final = 0.25
_MAX_CONNECTIONS: Final = 256


class Forwarder:
    """``attested`` gets each machine and version once. ``failed`` gets the error of each connection that has one."""

    def __init__(
        self,
        file: PublicFile,
        *,
        allow_development: bool,
        attested: Callable[[Proven], None],
        failed: Callable[[KeyquorumError], None],
    ) -> None:
        self._file = file
        self._target = file.target
        self._allow_development = allow_development
        self._attested = attested
        self._failed = failed
        self._verified: Cache[bytes, Proven] = Cache(64)
        self._machines: Cache[str, bool] = Cache(1024)
        self._last_opened = -math.inf
        self._has_told_of_start = False
        roster = Roster.parse(file.roster)
        connect = connector(
            file.address, dns_name(roster.cluster, "coordinator", file.coordinator_name), *OWN_CONNECTION
        )
        roots = tuple(pem.encode() for pem in roster.coordinator_tls)
        explain = partial(from_rpc_error, peer=f"the coordinator at {file.address}")
        self._dialer = ChannelDialer(partial(connect, TlsIdentity(b"", b""), roots), explain, time.time)

    async def serve(self, listener: socket.socket, ready: Callable[[], None], *, is_new: bool = False) -> NoReturn:
        """Verify the service, call ``ready``, and serve until cancelled. Raises the error of the first channel.

        For a service that ``is_new``, it waits longer for the first agent."""
        tasks: set[asyncio.Task[None]] = set()
        try:
            listener.listen(socket.SOMAXCONN)  # connections above the limit wait here
            (await self._open(_LONGEST_WAIT_SECONDS if is_new else _PATIENCE_SECONDS)).close()
            ready()
            listener.setblocking(False)
            while True:
                if len(tasks) >= _MAX_CONNECTIONS:
                    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                local, _ = await asyncio.get_running_loop().sock_accept(listener)
                task = asyncio.create_task(self._forward(local))
                tasks.add(task)
                task.add_done_callback(tasks.discard)
        finally:
            await end_tasks(tasks)
            await self._dialer.close()

    async def _forward(self, local: socket.socket) -> None:
        try:
            channel = await self._open()
            try:
                await carry(channel, local)
            finally:
                channel.close()
        except KeyquorumError as error:
            self._failed(error)
        finally:
            reset(local)

    async def _open(self, patience: float = _PATIENCE_SECONDS) -> AttestedChannel:
        """Keep trying while other connections get their channels, or while an agent prepares the service."""
        began = last_progress = time.monotonic()
        while True:
            try:
                channel = await self._dialer.open(self._target, self._verify, None)
            except UnavailableError as error:
                now = time.monotonic()
                last_progress = max(last_progress, self._last_opened)
                if STARTING in error.details:
                    last_progress = now
                    if not self._has_told_of_start and now - began >= _SILENT_SECONDS:
                        self._has_told_of_start = True
                        _LOG.warning("waiting: an agent is starting the service")
                if now - last_progress >= patience or now - began >= _LONGEST_WAIT_SECONDS:
                    error.next_step = error.next_step or "Ask the service's owner whether an agent runs it."
                    raise
            else:
                self._last_opened = time.monotonic()
                self._has_told_of_start = False
                return channel
            await asyncio.sleep(_PAUSE_SECONDS)

    async def _verify(self, proof: bytes) -> Proven:
        proven = self._verified.use(proof) or self._file.verify(proof, int(time.time()))
        leaf = proven.worker.leaf
        if leaf.development and not self._allow_development:
            raise RefusedError(
                Reason.EVIDENCE_TYPE,
                "the service runs on simulated hardware, so its host can read everything",
                next_step="For a trial, add --allow-development.",
            )
        self._verified[proof] = proven
        if self._machines.use(leaf.recipient_sha256) is None:
            self._machines[leaf.recipient_sha256] = True
            self._attested(proven)
        return proven
