"""Records at the coordinator how far each reserve of key slots is used, so that all copies of a state folder agree.

Invariant: a slot is taken only by the process whose compare-and-swap has moved its reserve's mark past its number. The
record needs no signature, because the coordinator could as well show an earlier one (docs/spec/small-ciphertext.md).
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import struct
from typing import Final

from keyquorum.cluster.session import Session
from keyquorum.secrets.reserve import Entry, SlotReserve
from keyquorum_core.encoding.transcript import H
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, UnavailableError
from keyquorum_core.release.slots import SlotScope
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.retry import Backoff
from keyquorum_runtime.rpc.unverified import to_verify

MAX_MARKS: Final = 1000
_MARK: Final = struct.Struct(">16sQ")
"""A reserve's id, and the highest number that was taken from it."""
_HIGHEST: Final = 2**62
_NONCE_BYTES: Final = 16
_ATTEMPTS: Final = 50


def read_marks(record: bytes) -> dict[bytes, int]:
    """The marks by the reserves' ids. An empty record has none. Raises :class:`MalformedError`."""
    if not record:
        return {}
    count, rest = divmod(len(record) - _NONCE_BYTES, _MARK.size)
    if rest == 0 and 1 <= count <= MAX_MARKS:
        marks = dict(_MARK.iter_unpack(record[_NONCE_BYTES:]))
        if len(marks) == count and max(marks.values()) <= _HIGHEST:
            return marks
    raise MalformedError(
        Reason.MALFORMED,
        "the coordinator's record of used key slots is damaged, so the reserve cannot be used",
        next_step="Try again when all custodians answer.",
    )


def write_marks(marks: dict[bytes, int], nonce: bytes) -> bytes:
    """The record with the marks of the newest reserves. With its ``nonce``, no record ever appears twice."""
    return nonce + b"".join(_MARK.pack(*mark) for mark in sorted(marks.items())[-MAX_MARKS:])


def mark_of(marks: dict[bytes, int], reserve_id: bytes) -> int | None:
    """The reserve's mark, or None if the record may have dropped it."""
    if len(marks) == MAX_MARKS and reserve_id < min(marks):
        return None
    return marks.get(reserve_id, 0)


class ReserveMarks:
    """The marks of one scope's reserves."""

    def __init__(self, session: Session, scope: SlotScope) -> None:
        self._session = session
        self._scope = scope
        self._taking = asyncio.Lock()
        self._record: bytes | None = None
        """What this process has stored last. If another one has replaced it, the next swap fails."""

    async def take(self, stock: SlotReserve, count: int) -> list[Entry]:
        """Up to ``count`` slots that no other process gets, also not with a copy of this state folder.

        Raises the coordinator's error if it cannot record them.
        """
        async with self._taking:
            backoff = Backoff(first=0.005, longest=0.2)
            for _ in range(_ATTEMPTS):
                if (entries := await self._try(stock, count)) is not None:
                    return entries
                await asyncio.sleep(backoff.next_pause())
        raise UnavailableError(
            Reason.UNAVAILABLE,
            "the coordinator does not record the use of a reserved key slot, because other processes keep taking one",
            next_step="Try again, or set `reuse`.",
        )

    async def _try(self, stock: SlotReserve, count: int) -> list[Entry] | None:
        """None if another process was faster."""
        await asyncio.to_thread(stock.refresh)
        if not stock.left:
            return []
        record, self._record = self._record, None
        if record is None:
            record = await self._exchange()
        marks = read_marks(record)
        offer = await asyncio.to_thread(stock.offer, count, lambda reserve_id: mark_of(marks, reserve_id))
        if not offer.entries:
            return []
        following = write_marks(marks | {offer.reserve_id: offer.last}, os.urandom(_NONCE_BYTES))
        try:
            await self._exchange(following, replaces=hashlib.sha256(record).digest())
        except KeyquorumError as error:
            if error.reason is Reason.STATE:
                return None
            raise
        self._record = following
        return await asyncio.to_thread(stock.take, offer) or None

    async def _exchange(self, record: bytes = b"", replaces: bytes = b"") -> bytes:
        """Returns the coordinator's answer, NOT VERIFIED."""
        scope, connection = self._scope, self._session.connection("owner")
        place = H("keyquorum/v1/slot-marks", scope.digest)
        request = pb.StockRequest(key_id=scope.key_id, name=scope.name, scope=place, stock=record, replaces=replaces)
        return to_verify(await connection.unary(connection.keys.Stock, request)).stock
