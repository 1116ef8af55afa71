"""Leaves a signed copy of the stock at the coordinator, for a process of this identity that has lost its files."""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from keyquorum.cluster.session import Session
from keyquorum.data.small.stock import Stock
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.release.slots import Scope
from keyquorum_core.release.stock_copy import open_stock, sign_stock
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.claimed import to_verify

__all__ = ["StockCopies"]

_LOG: Final = logging.getLogger("keyquorum")


class StockCopies:
    """The copy of one scope. A cipher works without it, so a failure is only a warning."""

    def __init__(self, session: Session, scope: Scope, identity: Identity) -> None:
        self._session = session
        self._scope = scope
        self._identity = identity

    async def replace(self, stock: Stock) -> None:
        """Leave the slots of this stock."""
        await self._exchange(await asyncio.to_thread(sign_stock, self._identity, stock.made_for, stock.entries))

    async def synchronise(self, stock: Stock) -> None:
        """Fill an empty stock from the copy. If the copy is missing or outdated, replace it."""
        envelope = await self._exchange(b"")
        if envelope is None:
            return
        try:
            entries = await asyncio.to_thread(open_stock, envelope, self._identity.public, stock.made_for)
        except KeyquorumError:
            if stock.entries:
                await self.replace(stock)
            return
        if not stock.entries:
            stock.restore(entries)

    async def _exchange(self, envelope: bytes) -> bytes | None:
        """Returns the coordinator's answer, NOT VERIFIED, or None without an answer."""
        scope, connection = self._scope, self._session.connection("owner")
        request = pb.StockRequest(key_id=scope.key_id, name=scope.name, scope=scope.digest, stock=envelope)
        try:
            return to_verify(await connection.unary(connection.keys.Stock, request, patient=False)).stock
        except KeyquorumError as error:
            if error.reason is not Reason.UNSUPPORTED:  # a coordinator of an earlier release keeps no copies
                _LOG.warning(
                    "warning: the copy of the stock for key %s is out of reach (%s).", scope.key_id, error.reason
                )
            return None
