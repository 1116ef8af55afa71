"""The ``DataNoticeKeeper`` service: stores owners' notices about data files that depend on an epoch."""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

from keyquorum_custodian.node import Node
from keyquorum_custodian.trust.data_notices import dependents, unregistered
from keyquorum_protos.v1 import data_notices_pb2 as pb
from keyquorum_protos.v1 import data_notices_pb2_grpc as rpc

__all__ = ["DataNoticesService"]

_Context = Any


class DataNoticesService(rpc.DataNoticeKeeperServicer):
    """The calls of coordinators."""

    def __init__(self, node: Node) -> None:
        self._node = node

    async def Keep(self, request: pb.KeepNoticeRequest, context: _Context) -> pb.KeepNoticeResponse:
        return pb.KeepNoticeResponse(receipt=self._node.data_notices.keep(request.notice))

    async def List(self, request: pb.ListDependentsRequest, context: _Context) -> pb.ListDependentsResponse:
        if request.files:
            absent = unregistered(self._node.keystore, request.key_id, request.epoch, request.owner, request.files)
            return pb.ListDependentsResponse(unregistered=absent)
        found = dependents(self._node.keystore, request.key_id)
        return pb.ListDependentsResponse(dependents=[pb.Dependent(**asdict(each)) for each in found])
