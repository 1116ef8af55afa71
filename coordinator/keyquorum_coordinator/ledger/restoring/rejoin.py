"""Helps a restored custodian to rejoin: passes its question to the other custodians, and their testimonies back.

The format is in docs/spec/backup.md. The coordinator only leaves out invalid answers. The restored custodian judges the
testimonies and says what it still needs: a newer checkpoint, which the next round of cosigning brings, a document, a
testimony, or its admin's approval.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import grpc.aio

from keyquorum_coordinator.custodians.connection import CustodianLink
from keyquorum_coordinator.custodians.fanout import Fanout
from keyquorum_core.backup.recovery_statement_checks import open_testimony
from keyquorum_core.encoding.names import MAX_EPOCHS
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.ledger.log_keys import SignedCheckpoint
from keyquorum_core.operators.bulletin import peek_bulletin, verify_bulletin
from keyquorum_core.operators.roster import Roster
from keyquorum_protos.v1 import restoration_pb2 as pb
from keyquorum_runtime.rpc.errors import from_rpc_error
from keyquorum_runtime.system.logs import logger
from keyquorum_runtime.tls.connections import MAX_MESSAGE

if TYPE_CHECKING:
    from keyquorum_protos.v1.restoration_pb2_grpc import RestorationAsyncStub

_TIMEOUT: Final = 20.0
_MAX_CARRIED: Final = MAX_MESSAGE - (1 << 20)
_MAX_KINDS: Final = 16
_SKEW: Final = 120  # seconds; a minute less than the restored custodian allows
_WAITS: Final = frozenset({Reason.APPROVAL, Reason.RESTORED, Reason.STALE})
"""Reasons that can go away later, by themselves or because an operator acts. The next round tries again."""

_log = logger()


class RejoinRelay:
    """Passes questions and testimonies between custodians. ``cosigned`` returns the newest checkpoint that a quorum
    has cosigned."""

    def __init__(
        self,
        fanout: Fanout,
        clock: Callable[[], float] = time.time,
        cosigned: Callable[[], SignedCheckpoint | None] = lambda: None,
    ) -> None:
        self._cosigned = cosigned
        self._clock = clock
        self._fanout = fanout
        self._said: dict[str, str] = {}

    def waiting(self) -> list[str]:
        """Reachable custodians that need testimony. They were restored and don't serve yet, or they returned to service
        without the testimony of a custodian that is reachable again."""
        links = {name: link for name, link in sorted(self._fanout.links.items()) if link.connected}
        back = {name for name, link in links.items() if not link.restored}
        return [name for name, link in links.items() if link.restored or back & link.unheard]

    async def vouch(self, name: str) -> list[tuple[str, int]]:
        """Try once for one custodian. Returns the epochs (key id, number) that it lacks, if it now serves again.

        Raises errors that don't go away by themselves."""
        link = self._fanout.links[name]
        try:
            asked = await _call(link, lambda stub: stub.Challenge(pb.ChallengeRequest(), timeout=_TIMEOUT))
            answers = await asyncio.gather(
                *(
                    self._recovery_statement(other, name, asked)
                    for other in self._fanout.links.values()
                    if other.id != name
                )
            )
            request = _carried(asked.nonce, [each for each in answers if each is not None])
            if (cosigned := self._cosigned()) is not None:
                request.cosigned = cosigned.encode()
            vouched = await _call(link, lambda stub: stub.Vouch(request, timeout=_TIMEOUT))
        except KeyquorumError as error:
            if error.reason not in _WAITS:
                raise
            self._say(name, error)
            return []
        self._said.pop(name, None)
        link.restored, link.unheard = False, frozenset()  # the next probe reads which testimonies it still lacks
        lacking = [(each.key_id, each.epoch) for each in vouched.lacking[:MAX_EPOCHS]]
        _log.warning("custodian.rejoined", custodian=name, testified=vouched.testified[:64], lacking=lacking[:64])
        return lacking

    async def _recovery_statement(
        self, link: CustodianLink, subject: str, asked: pb.ChallengeResponse
    ) -> pb.TestifyResponse | None:
        request = pb.TestifyRequest(
            subject=subject, nonce=asked.nonce, documents=asked.documents, version=asked.testimony_version
        )
        try:
            answer = await _call(link, lambda stub: stub.Testify(request, timeout=_TIMEOUT))
            # The restored custodian refuses the whole message if one testimony is invalid.
            return await asyncio.to_thread(_verified, answer, link.id, request, self._fanout.roster, self._clock())
        except KeyquorumError as error:
            _log.info("custodian.no_testimony", custodian=link.id, subject=subject, reason=str(error.reason))
            return None

    def _say(self, name: str, error: KeyquorumError) -> None:
        """Log the error, once until it changes."""
        if self._said.get(name) != str(error):
            self._said[name] = str(error)
            _log.warning("custodian.not_rejoined", custodian=name, waits_for=error.message, next_step=error.next_step)


def _verified(
    answer: pb.TestifyResponse, author: str, asked: pb.TestifyRequest, roster: Roster, now: float
) -> pb.TestifyResponse:
    """The answer with one validly signed document of each kind. Raises an error if the testimony is invalid."""
    testimony = open_testimony(answer.testimony, asked.subject, asked.nonce, roster)
    if testimony.custodian != author:
        raise RefusedError(Reason.UNKNOWN_CUSTODIAN, "the recovery statement is another custodian's")
    if abs(testimony.time - now) > _SKEW:
        raise RefusedError(Reason.STALE, "the date of the recovery statement is too far from this clock")
    documents: dict[str, bytes] = {}
    for envelope in answer.documents[:_MAX_KINDS]:
        with suppress(KeyquorumError):
            kind = peek_bulletin(envelope).kind
            verify_bulletin(envelope, kind, roster.operator_identities(), 1, cluster=roster.cluster)
            documents[kind] = envelope
    return pb.TestifyResponse(testimony=answer.testimony, documents=documents.values())


def _carried(nonce: bytes, answers: Sequence[pb.TestifyResponse]) -> pb.VouchRequest:
    """As much as fits into one message. The smallest come first, so that a liar's huge ones displace nothing."""
    request, room = pb.VouchRequest(nonce=nonce), _MAX_CARRIED
    parts = [(each.testimony, request.testimonies) for each in answers]
    parts += [(each, request.documents) for each in {document for answer in answers for document in answer.documents}]
    for envelope, place in sorted(parts, key=lambda each: len(each[0])):
        room -= len(envelope)
        if room >= 0:
            place.append(envelope)
    return request


async def _call[T](link: CustodianLink, ask: Callable[[RestorationAsyncStub], Awaitable[T]]) -> T:
    try:
        return await ask(link.restoration)
    except grpc.aio.AioRpcError as error:
        raise from_rpc_error(error, link.id) from None
