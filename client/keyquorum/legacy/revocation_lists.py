"""The operators' revocations under a roster without a cluster id: the coordinator takes them by a call of their own."""

from __future__ import annotations

import asyncio

from keyquorum.admin.revocations.lists import (
    HeldRevocations,
    RevocationLists,
    document_in,
    open_revocations,
    reported,
)
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.operators.bulletin import check_cluster_id
from keyquorum_protos.v1.coordinator_pb2 import AcceptRevocationsRequest
from keyquorum_runtime.rpc.unverified import to_verify


class OlderRevocationLists(RevocationLists):
    async def newest(self, held: HeldRevocations) -> HeldRevocations:
        return held

    async def hand_over(self, envelope: bytes, after: HeldRevocations | None) -> HeldRevocations:
        """Send the document to the coordinator, which applies it and sends it to the custodians.

        Raises the coordinator's error if it refuses the document, and :class:`MalformedError` (``BULLETIN``) if it
        answers with another one.
        """
        connection, profile = self._connection, self._profile
        sent = await asyncio.to_thread(open_revocations, envelope, profile)
        check_cluster_id(sent, profile.roster.cluster_id)
        found = await connection.unary(connection.revocations.Accept, AcceptRevocationsRequest(document=envelope))
        held = reported(found, sent if to_verify(found).document == envelope else await document_in(found, profile))
        if held.document is None or held.document.digest != sent.digest:
            raise MalformedError(
                Reason.BULLETIN,
                "the coordinator answered with another document than the one that was sent",
                expected=sent.digest,
                actual=held.document.digest if held.document is not None else "none",
                next_step="Give the file to each custodian's admin: `keyquorum-custodian install FILE --dir DIR`.",
            )
        return held
