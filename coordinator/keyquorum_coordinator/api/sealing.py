"""The ``Sealing`` service: the calls for data that is sealed to a quorum."""

from __future__ import annotations

from typing import Any

from keyquorum_coordinator.api.access import Desk
from keyquorum_coordinator.keys.sealing_keys import SealingKeys
from keyquorum_core.encoding.names import KEY_ID, check, within
from keyquorum_protos.v1 import sealing_pb2 as pb
from keyquorum_protos.v1 import sealing_pb2_grpc as rpc

__all__ = ["SEALING_ROLES", "SealingService"]

_S = "/keyquorum.v1.Sealing/"
SEALING_ROLES = {
    f"{_S}GetKey": frozenset({"owner", "operator"}),
}
_Context = Any


class SealingService(rpc.SealingServicer):
    def __init__(self, desk: Desk, keys: SealingKeys) -> None:
        self._desk = desk
        self._keys = keys

    async def GetKey(self, request: pb.GetSealingKeyRequest, context: _Context) -> pb.GetSealingKeyResponse:
        check(KEY_ID, request.key_id, "key id")
        within(request.epoch, "epoch", 1)
        return pb.GetSealingKeyResponse(file=(await self._keys.get(request.key_id, request.epoch)).encoded)
