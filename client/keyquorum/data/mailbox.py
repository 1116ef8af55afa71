"""Publishes the key to which other owners encrypt their requests."""

from __future__ import annotations

from contextlib import suppress

from keyquorum.cluster.session import Session
from keyquorum_core.datasets.request import Mailbox
from keyquorum_core.errors import KeyquorumError
from keyquorum_protos.v1.reviews_pb2 import ReviewDocument
from keyquorum_protos.v1.reviews_pb2_grpc import ReviewsStub
from keyquorum_runtime.rpc.unverified import ignored


async def publish_mailbox(session: Session) -> None:
    """A failure is ignored, because a sender is told if the key is missing."""
    me, connection = await session.unlocked("owner"), session.connection("owner")
    if me.delegate is not None:  # only the team's own key can read and decide requests
        return
    with suppress(KeyquorumError):
        envelope = Mailbox(me.identity.public, me.recipient.public).sign(me.identity)
        ignored(await connection.unary(ReviewsStub(connection.channel).PutMailbox, ReviewDocument(envelope=envelope)))
