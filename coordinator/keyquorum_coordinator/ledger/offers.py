"""Enters the changes that custodians offer, no faster than the others can read them (docs/spec/changes.md, "Limits").

A small change can be slow to judge, so a quota of bytes is not enough. The coordinator does not judge changes. It
measures how long custodians take for each offer, and charges that time to the one that has offered it.
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable
from typing import Final, Protocol

import grpc.aio

from keyquorum_coordinator.custodians.connection import Link
from keyquorum_coordinator.ledger.contents import Contents
from keyquorum_core.errors import KeyquorumError, failure
from keyquorum_protos.v1.ledger_copies_pb2 import NewestRequest
from keyquorum_runtime.system.logs import logger

__all__ = ["Offers"]

_ANSWER_SECONDS: Final = 5.0
_SHARE: Final = 0.01
"""The part of the custodians' time that one custodian's offers may take."""
_SAVED_SECONDS: Final = 30.0
"""The most time that a custodian can save up. An upgrade or a continuation needs many offers at once."""

_log = logger()


class _Ledger(Protocol):
    async def append(self, content: bytes) -> None: ...
    async def until_read(self) -> None: ...


class Offers:
    """``timer`` returns seconds."""

    def __init__(self, contents: Contents, ledger: _Ledger, timer: Callable[[], float] = time.monotonic) -> None:
        self._contents = contents
        self._ledger = ledger
        self._timer = timer
        self._round_trip = math.inf
        self._rests_until: dict[str, float] = {}
        self._left: dict[str, deque[tuple[int, bytes]]] = {}
        """What a resting custodian has offered. With a new answer each time, its last offers might never enter."""

    async def take(self, link: Link) -> None:
        """Enter this custodian's offers, until it has used up its time. Errors are only logged."""
        try:
            if not self._rests(link.id) and (left := self._left.pop(link.id, None)):
                await self._enter(link.id, left)
            if not self._rests(link.id):
                answer = await link.ledger_copies.Newest(NewestRequest(offers=True), timeout=_ANSWER_SECONDS)
                await self._enter(link.id, deque(enumerate(answer.offers)))
        except grpc.aio.AioRpcError:
            return  # it is asked again soon
        except KeyquorumError as error:
            _log.warning("ledger.offer_refused", custodian=link.id, reason=str(error.reason), message=error.message)
        except Exception as error:  # the offers of the others must still enter
            _log.error("ledger.internal_error", custodian=link.id, **failure(error))

    async def _enter(self, custodian: str, offers: deque[tuple[int, bytes]]) -> None:
        is_first = True
        while offers:
            if self._rests(custodian):
                self._left[custodian] = offers
                _log.warning("ledger.offers_slowed", custodian=custodian, waiting=len(offers))
                return
            position, content = offers.popleft()
            if not await self._contents.keep_offered(content, custodian, position):
                await self._ledger.append(content)
                continue
            if is_first:  # neither the network nor earlier changes are this custodian's fault
                began, is_first = self._timer(), False
                await self._ledger.until_read()
                self._round_trip = min(self._round_trip, self._timer() - began)
            await self._ledger.append(content)
            began = self._timer()
            try:
                await self._ledger.until_read()
            finally:
                self._charge(custodian, self._timer() - began - self._round_trip)

    def _rests(self, custodian: str) -> bool:
        return self._timer() < self._rests_until.get(custodian, -math.inf)

    def _charge(self, custodian: str, seconds: float) -> None:
        since = max(self._rests_until.get(custodian, -math.inf), self._timer() - _SAVED_SECONDS / _SHARE)
        self._rests_until[custodian] = since + max(0.0, seconds) / _SHARE
