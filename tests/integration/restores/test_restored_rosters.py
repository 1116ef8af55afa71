"""A restored coordinator serves rosters that clients can follow. A closed channel makes no call."""

from unittest.mock import AsyncMock, Mock

import grpc.aio
import pytest

from keyquorum_core.changes.topics import ROSTER
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.operators.roster import sign_roster
from keyquorum_runtime.tls.channels import FollowingChannel
from keyquorum_runtime.tls.pairs import TlsIdentity
from tests.support.bed.cluster import connect, next_roster, running_cluster, scene

__all__ = ["running_cluster", "scene"]


@pytest.mark.slow
async def test_a_liar_cannot_spoil_the_second_roster_after_a_restore(scene):
    backup, committee = scene.backup(), scene.committee
    await next_roster(scene)
    first = committee.roster.digest
    async with connect(scene) as behind:
        await next_roster(scene)
        true = committee.nodes["ch-1"].changes.content(committee.roster.digest)

        def spoil(answer):
            if answer.content == true:
                answer.content = sign_roster(committee.roster, [Identity.generate()]) + b" "

        scene.wire.rewrite("LedgerCopies/Read", spoil, at="ch-1")
        await scene.restore(backup)
        async with connect(scene) as other:
            await other._session.changes().ask([ROSTER], contents=True)  # as an operator's inbox does
        await scene.running.server.tending.look()
        await behind.key("key-1")
        assert behind.profile.roster.version == 3
    assert first in await scene.running.server.changes.contents.rosters(1)


async def test_a_closed_channel_makes_no_call():
    inner = Mock(close=AsyncMock())
    channel = FollowingChannel(lambda *_: inner, TlsIdentity(b"", b""), ())
    method = channel.unary_unary("/service/method")
    await channel.close()
    with pytest.raises(grpc.aio.UsageError):
        method(b"")
    inner.unary_unary.assert_not_called()
