"""Collects the custodians' receipts for an owner's revocation, as release 0.2 does."""

from __future__ import annotations

import asyncio

import grpc.aio

from keyquorum_coordinator.custodians.fanout import Fanout
from keyquorum_coordinator.ledger.changes import ChangeRecorder
from keyquorum_core.legacy.grant_revocation import GrantRevocation
from keyquorum_protos.v1 import sealing_pb2 as pb
from keyquorum_protos.v1.custodian_pb2 import RevokeGrantRequest
from keyquorum_runtime.rpc.errors import from_rpc_error


async def tell_custodians(
    fanout: Fanout, changes: ChangeRecorder, request: RevokeGrantRequest
) -> pb.RevokeGrantResponse:
    """Pass the revocation of a grant or service to every custodian."""
    if fanout.roster.cluster_id:  # they give receipts only for what is decided in the ledger
        await _tell(fanout, request)
        await changes.take_offers(decide=True)
    return await _tell(fanout, request)


async def _tell(fanout: Fanout, request: RevokeGrantRequest) -> pb.RevokeGrantResponse:
    answer, links = pb.RevokeGrantResponse(), fanout.links

    async def tell(name: str) -> None:
        try:
            receipt = (await links[name].stub.RevokeGrant(request, timeout=10)).receipt
        except grpc.aio.AioRpcError as error:
            answer.problems[name] = str(from_rpc_error(error, f"custodian {name}"))
            return
        # One lying custodian could make every answer too large to send.
        if len(receipt) > GrantRevocation.MAX_ENVELOPE:
            answer.problems[name] = "its receipt is too large"
        else:
            answer.receipts[name] = receipt

    await asyncio.gather(*map(tell, links))
    return answer
