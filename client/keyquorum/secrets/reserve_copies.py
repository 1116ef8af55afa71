"""Keeps signed spare slots at the coordinator, for a process of this identity that has lost its state folder.

Invariant: the copy shares no slot with a local reserve, and a slot is removed from the copy before it is used.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import random
from collections.abc import Sequence
from typing import Final

from keyquorum.cluster.session import Session
from keyquorum.secrets.reserve import Entry, SlotReserve
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.release.reserve_copy import open_reserve, sign_reserve, spare_digest
from keyquorum_core.release.slots import SlotScope
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.unverified import to_verify

_LOG: Final = logging.getLogger("keyquorum")
_CLAIM_ATTEMPTS: Final = 20


class ReserveCopies:
    """The copy of one scope. A cipher works without it, so a failure is only a warning."""

    def __init__(self, session: Session, scope: SlotScope, identity: Identity) -> None:
        self._session = session
        self._scope = scope
        self._identity = identity
        self._claiming = asyncio.Lock()
        self.left = 0
        """How many slots the copy had when this process last saw it."""
        self.exists = False
        """Whether the coordinator then had a valid copy, even an empty one."""

    async def count(self, stock: SlotReserve) -> int | None:
        """How many slots the copy has for this reserve's epoch, or None if the coordinator does not say."""
        try:
            await self._read(stock)
        except KeyquorumError as error:
            self._warn(error)
            return None
        return self.left

    async def replace(self, stock: SlotReserve, entries: Sequence[Entry]) -> None:
        """Store these slots, which must not be in any reserve."""
        try:
            await self._write(stock, entries)
        except KeyquorumError as error:
            self._warn(error)

    async def claim(self, stock: SlotReserve, count: int) -> list[Entry]:
        """Take up to ``count`` slots out of the copy, and record them as used. A crash only loses them."""
        async with self._claiming:
            for attempt in range(1, _CLAIM_ATTEMPTS + 1):
                try:
                    if (entries := await self._claim(stock, count)) is not None:
                        return entries
                except KeyquorumError as error:
                    has_lost_race = error.reason is Reason.STATE
                    if not has_lost_race or attempt == _CLAIM_ATTEMPTS:
                        self._warn(error)
                        break
        return []

    async def _claim(self, stock: SlotReserve, count: int) -> list[Entry] | None:
        """None if another process with this state folder has got the same slots."""
        envelope, entries = await self._read(stock)
        # A coordinator that was restored, or that lies, can show slots that were claimed before.
        known = await asyncio.to_thread(stock.known)
        entries = [entry for entry in entries if entry[0] not in known]
        self.left = len(entries)
        if not entries:
            return []
        # The coordinator could ignore `replaces`. Simultaneous claims then seldom pick the same slots.
        random.SystemRandom().shuffle(entries)
        await self._write(stock, entries[count:], replaces=hashlib.sha256(envelope).digest())
        return await asyncio.to_thread(stock.take_spare, entries[:count]) or None

    async def _read(self, stock: SlotReserve) -> tuple[bytes, list[Entry]]:
        envelope = await self._exchange(b"")
        try:
            entries = await asyncio.to_thread(
                open_reserve, envelope, self._identity.public, spare_digest(stock.made_for)
            )
        except KeyquorumError:  # it is missing, forged, or for another epoch
            self.exists = False
            entries = []
        else:
            self.exists = True
        self.left = len(entries)
        return envelope, entries

    async def _write(self, stock: SlotReserve, entries: Sequence[Entry], replaces: bytes = b"") -> None:
        envelope = await asyncio.to_thread(sign_reserve, self._identity, spare_digest(stock.made_for), entries)
        await self._exchange(envelope, replaces)
        self.exists = True
        self.left = len(entries)

    async def _exchange(self, envelope: bytes, replaces: bytes = b"") -> bytes:
        """Returns the coordinator's answer, NOT VERIFIED."""
        scope, connection = self._scope, self._session.connection("owner")
        request = pb.StockRequest(
            key_id=scope.key_id, name=scope.name, scope=spare_digest(scope.digest), stock=envelope, replaces=replaces
        )
        return to_verify(await connection.unary(connection.keys.Stock, request, patient=False)).stock

    def _warn(self, error: KeyquorumError) -> None:
        _LOG.warning(
            "warning: the coordinator's spare slots for key %s are unavailable (%s).", self._scope.key_id, error.reason
        )
