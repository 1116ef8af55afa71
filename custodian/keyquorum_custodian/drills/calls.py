"""Answers the calls of a drill: it injects faults for a canary key, or has a simulated worker judged."""

from __future__ import annotations

import asyncio

from google.rpc.status_pb2 import Status

from keyquorum_core.attestation.reference import REFERENCE_VALUES
from keyquorum_core.encoding.names import JOB_ID, check, within
from keyquorum_core.errors import KeyquorumError
from keyquorum_custodian.canary import require_canary
from keyquorum_custodian.drills.faults import Fault, faults_of
from keyquorum_custodian.drills.simulated_worker import SimulatedWorker, oldest_firmware
from keyquorum_custodian.ledger.witness import CheckpointUpdate
from keyquorum_custodian.node import CustodianNode
from keyquorum_protos.v1 import drills_pb2 as pb
from keyquorum_protos.v1 import firmware_drill_pb2 as firmware
from keyquorum_runtime.rpc.errors import to_status
from keyquorum_runtime.system.logs import logger


class DrillCalls:
    """Injects and lifts faults. It logs each one, so that an operator who investigates a fault can see that it belongs
    to a drill."""

    def __init__(self, node: CustodianNode) -> None:
        self._node = node
        self._faults = faults_of(node)
        self._log = logger()
        self._one = asyncio.Lock()

    def inject(self, request: pb.InjectFaultRequest) -> pb.FaultState:
        fault = self._faults.inject(
            request.drill_id,
            request.key_id,
            request.fault,
            seconds=request.seconds,
            delay_ms=request.delay_ms,
            log_key=request.log_key,
        )
        self._log.warning(
            "drill: fault injected",
            drill=fault.drill_id,
            key=fault.key_id,
            fault=str(fault.kind),
            until=int(fault.until),
        )
        return _state(fault)

    def lift(self, request: pb.LiftFaultRequest) -> pb.FaultState:
        fault = self._faults.lift(request.drill_id, request.key_id)
        if fault is None:
            return pb.FaultState(key_id=request.key_id)
        self._log.warning("drill: fault lifted", drill=fault.drill_id, key=fault.key_id, fault=str(fault.kind))
        return _state(fault)

    def show(self, request: pb.ShowCheckpointRequest) -> pb.ShowCheckpointResponse:
        update = CheckpointUpdate(
            request.update.old_size, tuple(request.update.consistency_proof), request.update.checkpoint
        )
        try:
            alarm = self._faults.show(request.drill_id, request.key_id, update)
        except KeyquorumError as error:
            return pb.ShowCheckpointResponse(error=to_status(error))
        if alarm is None:
            return pb.ShowCheckpointResponse()
        return pb.ShowCheckpointResponse(known=alarm.known, shown=alarm.shown)

    def oldest_firmware(self) -> firmware.OldestFirmware:
        product, levels = oldest_firmware(self._node.bulletins.get(REFERENCE_VALUES).value, int(self._node.clock()))
        return firmware.OldestFirmware(product=product, tcb=levels)

    async def judge(self, request: firmware.JudgeWorkerRequest) -> firmware.JudgeWorkerResponse:
        """Judges one simulated worker at a time, in a thread, so that releases do not wait."""
        node = self._node
        policy = require_canary(node.epochs, request.key_id).policy
        check(JOB_ID, request.job_id, "job id")
        within(len(request.attestations), "number of attestations", 1, 4)
        within(request.ByteSize(), "size of the request", 1, 1 << 20)
        reference, nonces = node.bulletins.get(REFERENCE_VALUES).value, node.windows.current_nonces()
        worker = SimulatedWorker(request.root, request.chip_id, request.measurement, node.config.id, reference, nonces)
        shown = [(each.evidence, each.presentation) for each in request.attestations]
        async with self._one:
            revoked, now = node.revocations.current(), int(node.clock())
            verdicts = await asyncio.to_thread(worker.judge, request.job_id, shown, policy, revoked, now)
        logger().info("drill: simulated worker judged", refusals=[str(each.reason) for each in verdicts if each])
        return firmware.JudgeWorkerResponse(verdicts=[to_status(each) if each else Status() for each in verdicts])


def _state(fault: Fault) -> pb.FaultState:
    return pb.FaultState(
        key_id=fault.key_id,
        fault=str(fault.kind),
        drill_id=fault.drill_id,
        until=int(fault.until),
        seeds=fault.seeds,
    )
