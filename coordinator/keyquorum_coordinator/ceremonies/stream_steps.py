"""Sends a short step of a ceremony over a custodian's release stream. That costs both sides half as much as a call.

The stream only brings answers. After a refusal or any failure, the caller makes the ordinary call, which gets the
stored answer or the reason.
"""

from __future__ import annotations

import asyncio
import secrets

from keyquorum_coordinator.custodians.connection import Link
from keyquorum_core.errors import KeyquorumError
from keyquorum_protos.v1 import custodian_pb2 as pb

__all__ = ["over_stream"]


class _Waiting:
    def __init__(self) -> None:
        self.outcome: asyncio.Future[bytes | None] = asyncio.get_running_loop().create_future()

    def answered(self, custodian: str, answer: pb.ReleaseAnswer, window_statement: bytes) -> None:
        self._end(answer.step if answer.HasField("step") else None)

    def failed(self, custodian: str, error: KeyquorumError) -> None:
        self._end(None)

    def again(self, custodian: str, ledger_size: int) -> None:
        return None

    def _end(self, outcome: bytes | None) -> None:
        if not self.outcome.done():  # otherwise the caller has left
            self.outcome.set_result(outcome)


def over_stream(link: Link, step: pb.CeremonyStep) -> asyncio.Future[bytes | None] | None:
    """Send the step now, if the stream can take it. The future's result is the serialised response, if one comes."""
    if not (link.connected and link.described is not None and link.described.takes_steps):
        return None
    request, waiting = pb.ReleaseRequest(request_id=secrets.token_hex(16), step=step), _Waiting()
    # As for a held request, the time of a step says nothing about the custodian.
    link.ask(request.request_id, request.SerializeToString(), waiting, held=True)
    return waiting.outcome
