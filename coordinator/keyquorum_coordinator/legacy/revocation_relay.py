"""Gives the operators' revocations to each custodian, under a roster that names no minimum cluster version."""

from __future__ import annotations

import asyncio
from functools import cached_property
from typing import Final

import grpc.aio

from keyquorum_coordinator.admin.revocations import RevocationsInForce
from keyquorum_coordinator.custodians.bounds import clamp
from keyquorum_coordinator.custodians.connection import CustodianLink
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.operators.bulletin import Bulletin
from keyquorum_protos.v1 import custodian_pb2 as pb
from keyquorum_runtime.rpc.errors import from_rpc_error
from keyquorum_runtime.rpc.guard import AuthenticatedPeer
from keyquorum_runtime.system.logs import logger

_CALL_SECONDS: Final = 5.0

_log = logger()


class OlderWithdrawals(RevocationsInForce):
    @cached_property
    def _turns(self) -> dict[str, asyncio.Lock]:
        return {name: asyncio.Lock() for name in self._fanout.links}

    async def check_deletion(
        self, order: bytes, kind: str, subject: str, peer: AuthenticatedPeer, owner: PublicIdentity
    ) -> None:
        """Clients of release 0.2 sign nothing."""
        await self.check_owner(owner)

    async def _require_next(self, offered: Bulletin) -> None:
        """The ledger has no list to compare it with."""

    async def _pass_on(self, version: int, digest: str) -> None:
        """Offer the document once to each custodian that does not have it. It is read only if one needs it."""
        links = [link for link in self._fanout.links.values() if link.revocations != (version, digest)]
        if links:
            envelope = await self.document()
            await asyncio.gather(*(self._give_once(link, version, digest, envelope) for link in links))
        for link in self._fanout.links.values():
            if link.revocations == (version, digest):
                self.problems.pop(link.id, None)

    async def _give_once(self, link: CustodianLink, version: int, digest: str, envelope: bytes) -> None:
        """An operator's call and the background task take turns, so that the custodian verifies only one copy."""
        async with self._turns[link.id]:
            if link.revocations != (version, digest):
                await self._give(link, version, envelope)

    async def _give(self, link: CustodianLink, version: int, envelope: bytes) -> None:
        has = link.revocations[0]
        if has > version:
            self._problem(link, f"the custodian already has version {has}; give that version to the coordinator too")
            return
        try:
            answer = await link.stub.Revoke(pb.RevokeRequest(document=envelope), timeout=_CALL_SECONDS)
        except grpc.aio.AioRpcError as error:
            failure = from_rpc_error(error, link.id)
            self._problem(link, f"{failure.reason}: {failure.message}")
        except KeyquorumError as error:
            self._problem(link, f"{error.reason}: {error.message}")
        else:
            clamp(answer)
            link.revocations = answer.version, answer.digest[:64]
            _log.info("revocations.sent", custodian=link.id, version=answer.version)

    def _problem(self, link: CustodianLink, text: str) -> None:
        if self.problems.get(link.id) != text:
            self.problems[link.id] = text
            _log.warning("revocations.not_accepted", custodian=link.id, why=text)
