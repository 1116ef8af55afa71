"""A worker reports as seldom as the coordinator of a large fleet asks, within its own limits."""

import asyncio
from unittest.mock import AsyncMock, Mock

from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_gpu_worker.cluster import heartbeat
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.unverified import as_unverified


async def test_the_pause_follows_the_answer_and_is_short_again_after_a_failure(monkeypatch):
    answers = [as_unverified(pb.ReportResponse(proceed=True, pause_seconds=each)) for each in (0, 15, 2**31)]
    answers += [UnavailableError(Reason.UNAVAILABLE, "away"), as_unverified(pb.ReportResponse(proceed=False))]
    waits, lost = AsyncMock(), asyncio.Event()
    monkeypatch.setattr(heartbeat, "set_within", waits)
    link = Mock(once=AsyncMock(side_effect=answers))
    async with heartbeat.Heartbeat(link, "a" * 26, lambda why: lost.set(), Mock()):
        await lost.wait()
    assert [call.args[1] for call in waits.call_args_list] == [5, 15, 60, 5]


async def test_a_report_outlasts_a_queue_that_is_longer_than_the_pause(monkeypatch):
    queue_seconds, lost = 20, []

    async def once(_method, _request, *, timeout):
        if timeout < queue_seconds:
            raise UnavailableError(Reason.TIMEOUT, "expired in the queue")
        return as_unverified(pb.ReportResponse(proceed=False))

    monkeypatch.setattr(heartbeat, "set_within", lambda *_: asyncio.sleep(0))
    async with heartbeat.Heartbeat(Mock(once=once), "a" * 26, lost.append, Mock(), every=5):
        await asyncio.sleep(0)
    assert lost == ["the job has ended, or was cancelled or given to another worker"]
