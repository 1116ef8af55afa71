"""Collects the custodians' answers to one checkpoint."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterable

from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_protos.v1 import custodian_pb2 as pb
from keyquorum_runtime.rpc.errors import from_status
from keyquorum_runtime.waiting import set_within

_ROUND_SECONDS = 5.0


class CosigningRound:
    """One request to all custodians to cosign, and their answers."""

    def __init__(self, expected: Iterable[str], elsewhere: Callable[[str, int], None]) -> None:
        self._elsewhere = elsewhere
        self.lines: dict[str, bytes] = {}
        self.statements: dict[str, bytes] = {}
        self.refusals: dict[str, KeyquorumError] = {}
        self._outstanding = set(expected)
        self.done = asyncio.Event()
        self._answered = asyncio.Event()
        if not self._outstanding:
            self.done.set()

    def answered(self, custodian: str, answer: pb.ReleaseAnswer, window_statement: bytes) -> None:
        if answer.HasField("refusal"):
            self.failed(custodian, from_status(answer.refusal))
            return
        self.lines[custodian] = answer.cosignatures
        if answer.statement:
            self.statements[custodian] = answer.statement
        self._end(custodian)

    def failed(self, custodian: str, error: KeyquorumError) -> None:
        self.refusals[custodian] = error
        self._end(custodian)

    def again(self, custodian: str, ledger_size: int) -> None:
        """Note the custodian's size of the ledger. The next round begins there."""
        self._elsewhere(custodian, ledger_size)

    @property
    def conflicted(self) -> bool:
        """Whether another coordinator or a drill had shown a custodian more. The next proof begins there."""
        return any(error.reason is Reason.LEDGER_CONFLICT for error in self.refusals.values())

    async def wait(self) -> None:
        """Wait for all answers, but at most 5 s. Those so far may be enough."""
        await set_within(self.done, _ROUND_SECONDS)

    async def wait_for(self, enough: Callable[[Iterable[str]], bool]) -> None:
        """As :meth:`wait`, but only until the custodians that have answered are ``enough``."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_ROUND_SECONDS):
                while self._outstanding and not enough(self.lines):
                    self._answered.clear()
                    await self._answered.wait()

    def _end(self, custodian: str) -> None:
        self._answered.set()
        self._outstanding.discard(custodian)
        if not self._outstanding:
            self.done.set()
