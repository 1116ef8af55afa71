"""Fetches leaves that this coordinator lost, for example because its database was restored from a backup.

Copies are in the object store (full tiles are written after the leaves), at the custodians, and at auditors. No copy is
trusted: the leaves must give the root in a checkpoint that the log has signed.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Final

import grpc.aio

from keyquorum_coordinator.custodians.connection import CustodianLink
from keyquorum_coordinator.ledger.log import TransparencyLog
from keyquorum_coordinator.ledger.setup import RequestIds
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, UnavailableError
from keyquorum_core.ledger.log_keys import SignedCheckpoint, log_name
from keyquorum_protos.v1 import ledger_copies_pb2 as pb
from keyquorum_runtime.rpc.errors import from_rpc_error
from keyquorum_runtime.system.logs import logger

_ANSWER_SECONDS: Final = 10.0
_SECONDS_PER_LEAF: Final = 0.01
_MAX_BYTES: Final = 64 << 20
"""An honest custodian keeps no more copies."""

_log = logger()


async def uninterrupted[T](call: Callable[..., T], *arguments: object) -> T:
    """As :func:`asyncio.to_thread`, but a cancellation waits for the thread.

    Otherwise it could use the log's stores after they were closed, and leave a connection open."""
    running = asyncio.get_running_loop().run_in_executor(None, call, *arguments)
    try:
        return await asyncio.shield(running)
    except asyncio.CancelledError:
        await asyncio.gather(running, return_exceptions=True)
        raise


@dataclass(frozen=True, slots=True)
class CopyHolder:
    """A custodian with copies of the leaves from ``first`` up to, but without, ``end``."""

    link: CustodianLink
    first: int
    end: int


class Recovery:
    """Fetches lost leaves of ``log``, and adds them."""

    def __init__(self, log: TransparencyLog, request_ids: RequestIds) -> None:
        self._ledger = log
        self._request_ids = request_ids
        self._name = log_name(log.keys)

    async def run(self, target: SignedCheckpoint, holders: Iterable[CopyHolder]) -> bool:
        """Add all leaves up to ``target``. Returns False if no source has all of them.

        Raises ``STORAGE`` if the log's stores fail."""
        first, end = self._ledger.size, target.checkpoint.size
        tiled = await uninterrupted(self._ledger.tiles.leaves, first, end)
        if first + len(tiled) == end and await self._add(first, tiled, target, "the object store"):
            return True
        for holder in holders:
            # The custodian's own copies are enough, or they continue those in the object store.
            start = first if holder.first <= first else first + len(tiled)
            if not holder.first <= start < end <= holder.end:
                continue
            try:
                leaves = tiled[: start - first] + await self._read(holder.link, start, end)
            except KeyquorumError as error:
                _log.warning("ledger.copy_not_read", custodian=holder.link.id, reason=str(error.reason))
                continue
            if await self._add(first, leaves, target, holder.link.id):
                return True
        return False

    async def _read(self, link: CustodianLink, first: int, end: int) -> list[bytes]:
        out: list[bytes] = []
        began, size = time.monotonic(), 0
        while first + len(out) < end:
            # A lying custodian could send one leaf at a time, each just in time, so that the others are never asked.
            if time.monotonic() - began > _ANSWER_SECONDS + len(out) * _SECONDS_PER_LEAF:
                raise UnavailableError(Reason.UNAVAILABLE, f"{link.id} sends its copies too slowly")
            request = pb.ReadRequest(log=self._name, first=first + len(out))
            try:
                found = await link.ledger_copies.Read(request, timeout=_ANSWER_SECONDS)
            except grpc.aio.AioRpcError as error:
                raise from_rpc_error(error, link.id) from None
            if not found.leaves:
                break
            leaves = found.leaves[: end - first - len(out)]
            size += sum(map(len, leaves))
            # It could fill this coordinator's memory at each start, because only all leaves together can be verified.
            if size > _MAX_BYTES:
                raise RefusedError(Reason.TOO_LARGE, f"{link.id} sends more copies than a custodian keeps")
            out += leaves
        return out

    async def _add(self, first: int, leaves: Sequence[bytes], target: SignedCheckpoint, source: str) -> bool:
        try:
            await uninterrupted(self.add, first, leaves, target)
        except KeyquorumError as error:
            _log.warning("ledger.copy_not_used", source=source, reason=str(error.reason), message=error.message)
            return False
        _log.warning("ledger.recovered", source=source, first=first, end=target.checkpoint.size)
        return True

    def add(self, first: int, leaves: Sequence[bytes], target: SignedCheckpoint) -> None:
        """Add leaves from number ``first`` on, after they were verified with ``target``. Blocking. Raises as
        :meth:`TransparencyLog.adopt`."""
        self._ledger.adopt(first, leaves, self._request_ids(leaves), target)
