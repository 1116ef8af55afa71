"""The regular sending of telemetry can overlap with the last one, at the end of a job."""

import asyncio
from types import SimpleNamespace

import pytest

from keyquorum_core.crypto.signing import Identity
from keyquorum_gpu_worker.cluster.telemetry import TelemetrySender


class SlowLink:
    workers = SimpleNamespace(Telemetry=None)

    def __init__(self):
        self.sent, self.called, self.answers = [], asyncio.Event(), asyncio.Event()

    async def once(self, _method, request, **_):
        self.sent.append(request)
        self.called.set()
        await self.answers.wait()


@pytest.mark.parametrize("batches", [1, 2])
async def test_overlapping_sends_deliver_each_batch_once_and_in_order(batches):
    link = SlowLink()
    sender = TelemetrySender(link, "a" * 26, every=0)
    sender.begin(Identity.generate(), bytes(32))
    (sender.close if batches == 1 else sender.note)("ended", {})
    regular = asyncio.create_task(sender.run())
    await link.called.wait()
    sender.close("ended", {})
    made = list(sender.waiting)
    asyncio.get_running_loop().call_soon(link.answers.set)
    try:
        await sender.drain(60)
    finally:
        regular.cancel()
    assert len(made) == batches
    assert (link.sent, sender.waiting) == (made, ())
