"""The services ``CanaryFaults`` and ``FirmwareDrill``. They load the code of drills only for a canary key."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from keyquorum_core.errors import Reason, StateError
from keyquorum_custodian.canary import require_canary
from keyquorum_custodian.node import CustodianNode
from keyquorum_protos.v1 import drills_pb2 as pb
from keyquorum_protos.v1 import firmware_drill_pb2 as firmware
from keyquorum_protos.v1.drills_pb2_grpc import CanaryFaultsServicer
from keyquorum_protos.v1.firmware_drill_pb2_grpc import FirmwareDrillServicer
from keyquorum_runtime.rpc.errors import to_status

if TYPE_CHECKING:
    from keyquorum_custodian.drills.calls import DrillCalls

_Context = Any


class DrillService(CanaryFaultsServicer, FirmwareDrillServicer):
    def __init__(self, node: CustodianNode) -> None:
        self._node = node
        self._calls: DrillCalls | None = None

    def _loaded(self) -> DrillCalls:
        from keyquorum_custodian.drills.calls import DrillCalls

        if self._calls is None:
            self._calls = DrillCalls(self._node)
        return self._calls

    def _for_canary(self, key_id: str) -> DrillCalls:
        # Without a canary key, a coordinator cannot even make this custodian load the code.
        require_canary(self._node.epochs, key_id)
        return self._loaded()

    async def Inject(self, request: pb.InjectFaultRequest, context: _Context) -> pb.FaultState:
        return self._for_canary(request.key_id).inject(request)

    async def Lift(self, request: pb.LiftFaultRequest, context: _Context) -> pb.FaultState:
        if self._node.canary.faults is None:
            return pb.FaultState(key_id=request.key_id)
        return self._loaded().lift(request)

    async def Show(self, request: pb.ShowCheckpointRequest, context: _Context) -> pb.ShowCheckpointResponse:
        if self._node.canary.faults is None:
            refusal = StateError(Reason.STATE, "this drill has no split-view fault in force for the key")
            return pb.ShowCheckpointResponse(error=to_status(refusal))
        return self._loaded().show(request)

    async def GetOldest(self, request: firmware.GetOldestFirmwareRequest, context: _Context) -> firmware.OldestFirmware:
        return self._for_canary(request.key_id).oldest_firmware()

    async def Judge(self, request: firmware.JudgeWorkerRequest, context: _Context) -> firmware.JudgeWorkerResponse:
        return await self._for_canary(request.key_id).judge(request)
