"""The ``OperatorRecovery`` service: a custodian's admin announces and signs for new operators of the cluster."""

from __future__ import annotations

from typing import Any

from keyquorum_custodian.node import CustodianNode
from keyquorum_custodian.trust.operator_recovery import Announcement
from keyquorum_protos.v1 import operator_recovery_pb2 as pb
from keyquorum_protos.v1 import operator_recovery_pb2_grpc as rpc
from keyquorum_runtime.system.logs import logger

_Context = Any


def state_message(found: Announcement | None) -> pb.RecoveryState:
    """The message for an announcement. It is empty if there is none."""
    if found is None:
        return pb.RecoveryState()
    return pb.RecoveryState(
        roster_digest=found.roster.digest,
        roster_version=found.roster.version,
        differences=found.differences,
        announced_at=found.announced_at,
        signable_at=found.signable_at,
        signed_at=found.signed_at,
    )


class OperatorRecoveryService(rpc.OperatorRecoveryServicer):
    """The calls of this custodian's admin. Every change is logged as a warning."""

    def __init__(self, node: CustodianNode) -> None:
        self._recovery = node.operator_recovery
        self._log = logger()

    async def Compare(self, request: pb.RecoveryRoster, context: _Context) -> pb.RecoveryState:
        return state_message(self._recovery.compare(request.envelope))

    async def Announce(self, request: pb.RecoveryRoster, context: _Context) -> pb.RecoveryState:
        found = self._recovery.announce(request.envelope)
        self._log.warning("NEW OPERATORS announced", roster=found.roster.digest, signable_at=found.signable_at)
        return state_message(found)

    async def Sign(self, request: pb.RecoveryRoster, context: _Context) -> pb.RecoveryRoster:
        signed = self._recovery.sign(request.envelope)
        self._log.warning("NEW OPERATORS signed", roster=state_message(self._recovery.announced).roster_digest)
        return pb.RecoveryRoster(envelope=signed)

    async def Cancel(self, request: pb.CancelRecoveryRequest, context: _Context) -> pb.RecoveryState:
        found = self._recovery.cancel()
        self._log.warning("new operators cancelled", roster=found.roster.digest)
        return state_message(found)

    async def Show(self, request: pb.ShowRecoveryRequest, context: _Context) -> pb.RecoveryState:
        return state_message(self._recovery.announced)
