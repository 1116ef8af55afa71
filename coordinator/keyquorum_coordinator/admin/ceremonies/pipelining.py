"""Asks a distant custodian for its next step while its last answer is still on the way.

In *share* and *confirm*, a custodian needs the others' last statements and its own. It has its own. So the others' can
leave as soon as they are complete, and two steps share one round trip (docs/spec/ceremony.md, "Ahead of an answer").
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Collection, Mapping

import grpc.aio

from keyquorum_coordinator.custodians.connection import CustodianLink
from keyquorum_core.errors import KeyquorumError

_FURTHER = 0.02
"""A custodian is distant if its answers take this many seconds longer than those of all others."""


def distant(links: Mapping[str, CustodianLink], names: Collection[str]) -> CustodianLink | None:
    """The one of these custodians that is much further away than the others, if there is one."""
    ranked = sorted((links[name] for name in names if name in links), key=lambda link: link.latency.least)
    if len(ranked) < max(2, len(names)) or ranked[-1].latency.least - ranked[-2].latency.least < _FURTHER:
        return None
    return ranked[-1]


class Ahead[T]:
    """One early call to the custodian of ``link``, or none without a link. ``call`` gets the statements of all other
    ``participants``."""

    def __init__(
        self,
        link: CustodianLink | None,
        participants: Collection[str],
        call: Callable[[CustodianLink, list[bytes]], Awaitable[T]],
    ) -> None:
        self._link = link
        self._participants = set(participants)
        self._call = call
        self._statements: dict[str, bytes] = {}
        self._asking: dict[str, asyncio.Task[T | None]] = {}

    def heard(self, name: str, statement: bytes) -> None:
        """Note a custodian's answer to the step before."""
        self._statements[name] = statement
        if self._link is not None and self._participants - self._statements.keys() == {self._link.id}:
            self._asking[self._link.id] = asyncio.create_task(self._ask(self._link, list(self._statements.values())))
            self._link = None

    async def _ask(self, link: CustodianLink, statements: list[bytes]) -> T | None:
        with contextlib.suppress(grpc.aio.AioRpcError, KeyquorumError):  # the ordinary call finds the reason
            return await self._call(link, statements)
        return None

    async def answer(self, link: CustodianLink) -> T | None:
        """The custodian's answer to the early call. Without one, it must be asked in the ordinary way."""
        return await self._asking.pop(link.id) if link.id in self._asking else None

    def close(self) -> None:
        for task in self._asking.values():
            task.cancel()
