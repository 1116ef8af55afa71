"""The ``Renewals`` service: makes new keys for a running custodian."""

from __future__ import annotations

from typing import Any

from keyquorum_custodian.node import CustodianNode
from keyquorum_custodian.renewal import prepare
from keyquorum_protos.v1 import renewal_pb2 as pb
from keyquorum_protos.v1 import renewal_pb2_grpc as rpc
from keyquorum_runtime.system.logs import logger

_Context = Any


class RenewalsService(rpc.RenewalsServicer):
    """The calls of this custodian's admin."""

    def __init__(self, node: CustodianNode) -> None:
        self._node = node

    async def Prepare(self, request: pb.PrepareRenewalRequest, context: _Context) -> pb.PrepareRenewalResponse:
        node = self._node
        now = int(node.clock())
        renewal = prepare(node.config, node.keystore, node.roster, now, address=request.address, again=request.again)
        if renewal.made:
            logger().warning("new keys made", fingerprint=renewal.card.custodian.identity.fingerprint)
        return pb.PrepareRenewalResponse(card=renewal.envelope, made=renewal.made)
