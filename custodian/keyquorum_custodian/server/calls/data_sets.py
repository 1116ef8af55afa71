"""The calls of the ``Custodian`` service that concern data sets: endorsing sealing keys, and those for grants."""

from __future__ import annotations

from typing import Any

from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.datasets.sealing_key import endorse
from keyquorum_core.errors import Reason, RefusedError, UnavailableError
from keyquorum_core.legacy.grant_revocation import GrantRevocation
from keyquorum_core.legacy.revocation_lists import revoked
from keyquorum_custodian.decide.records import Held
from keyquorum_custodian.decide.release.new_data import for_new_data, permit_endorsement
from keyquorum_custodian.keys.seeds import public_keys
from keyquorum_custodian.node import Node
from keyquorum_custodian.offload import Work
from keyquorum_protos.v1 import custodian_pb2 as pb

__all__ = ["DataSetCalls"]

_Context = Any


class DataSetCalls:
    """A base class of :class:`CustodianService`."""

    _node: Node
    _work: Work

    async def Endorse(self, request: pb.EndorseRequest, context: _Context) -> pb.EndorseResponse:
        node, quorum = self._node, self._node.roster.quorum_of()
        epoch = _for_new_data(node, request)
        row = node.keystore.epoch(epoch.key_id, epoch.epoch)
        if row is None:
            raise UnavailableError(Reason.STORAGE, f"key {epoch.key_id} epoch {epoch.epoch} is missing in the keystore")
        certified = (await self._work(peek_certificate, row.certificate)).plan.quorum
        permit = permit_endorsement(node.gate.checks, epoch, certified, int(node.clock()))
        publics = await public_keys(permit)
        endorsement = await self._work(
            endorse,
            node.keystore.identity(),
            quorum,
            publics,
            cluster=node.config.cluster,
            custodian=node.config.id,
            key_id=epoch.key_id,
            epoch=epoch.epoch,
            not_after=permit.not_after,
        )
        # The ledger could have brought a new epoch or roster while this call waited.
        permit_endorsement(node.gate.checks, _for_new_data(node, request), certified, int(node.clock()))
        return pb.EndorseResponse(endorsement=endorsement, public_keys=publics)

    async def RevokeGrant(self, request: pb.RevokeGrantRequest, context: _Context) -> pb.GrantReceipt:
        node, changes = self._node, self._node.changes
        if changes.cluster_id:
            _check_as_withdrawal(node, GrantRevocation.peek(request.revocation))
        revocation = node.revoked_grants.add(request.revocation, int(node.clock()))
        # A later custodian knows only the revocations in the ledger, so a receipt must not promise more.
        if changes.cluster_id and not changes.decided(revoked(revocation.owner, revocation.grant_id, listed=True)):
            raise UnavailableError(Reason.LEDGER_UNWITNESSED, "the revocation is stored, but not decided yet")
        return pb.GrantReceipt(receipt=await self._work(revocation.receipt, self._node.keystore.identity()))


def _for_new_data(node: Node, request: pb.EndorseRequest) -> Held:
    node.restore_state.require_proved()
    node.reader.require_current(int(node.clock()))  # the epoch could have been retired
    epoch = for_new_data(node.gate.checks, request.key_id, request.epoch, int(node.clock()))
    # An owner who seals with a fingerprint does not ask which epoch is the newest.
    node.older_epochs.require_confirmed(epoch)
    return epoch


def _check_as_withdrawal(node: Node, claimed: GrantRevocation) -> None:
    """Make the checks that the ledger makes for a withdrawal. It never sees the signature of this revocation."""
    # The owner can have the same key in another cluster.
    if claimed.cluster != node.config.cluster:
        message = "the revocation is for another cluster"
        raise RefusedError(Reason.ROSTER, message, expected=node.config.cluster, actual=claimed.cluster)
    # The coordinator could hide the signer's revocation, removal or transfer from this custodian.
    node.restore_state.require_proved()
    node.reader.require_current(int(node.clock()))
    # A thief could end the owner's rights with a revoked key.
    node.withdrawn.require_signer(node.control.identity(claimed.owner).fingerprint)
