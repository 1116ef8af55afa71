"""What the worker's end of a channel refuses, whatever its callers do."""

import asyncio
from types import SimpleNamespace

import pytest

from keyquorum_core.channel import Hello, answer_hello
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_gpu_worker.cluster import channels
from keyquorum_runtime.caller.channel import Channel


def test_nothing_passes_after_the_lease():
    async def run():
        worker_key, owner_key, subject = RecipientKey.generate(), RecipientKey.generate(), bytes(32)
        hello = Hello(subject, worker_key.public)
        reply, records = answer_hello(hello.message, subject, worker_key, owner_key.public)
        inwards, outwards, lease = asyncio.Queue(), asyncio.Queue(), SimpleNamespace(is_over=False)
        caller = Channel(SimpleNamespace(write=inwards.put, read=outwards.get), hello.finish(reply, owner_key))
        stream = SimpleNamespace(write=outwards.put, read=inwards.get)
        worker = channels._LeasedChannel(stream, records, lambda: lease.is_over)

        await caller.send(b"in time")
        assert await worker.receive() == b"in time"
        lease.is_over = True
        await caller.send(b"too late")
        for step in (worker.receive, lambda: worker.send(b"an answer")):
            with pytest.raises(RefusedError) as caught:
                await step()
            assert caught.value.reason is Reason.LEASE
        assert outwards.empty()

    asyncio.run(run())


def test_the_257th_caller_waits_until_a_channel_ends(monkeypatch):
    callers = []

    class Silent:
        """A caller that arrives at once, and sends no hello until it has left."""

        def __init__(self, call, explain):
            self.messages = asyncio.Queue()
            self.messages.put_nowait(None)
            self.read = self.messages.get
            callers.append(self)

        async def write(self, message):
            await asyncio.sleep(0)

        def abort(self):
            pass

    async def settled():
        for _ in range(2000):
            await asyncio.sleep(0)
        return len(callers)

    async def run():
        link = SimpleNamespace(channel=None, error=None, config=SimpleNamespace(other_coordinators=()))
        program = SimpleNamespace(binding=SimpleNamespace(job_id="job", subject=bytes(32)), key=None, owner_key=None)
        end = channels.ChannelEnd(link, None, program, asyncio.Event())
        end._proof = b"proof"
        waiting = asyncio.create_task(end._wait_at(link))
        assert await settled() == 256
        callers[0].messages.put_nowait(SimpleNamespace(handshake=[]))
        assert await settled() == 257
        waiting.cancel()

    monkeypatch.setattr(channels, "Stream", Silent)
    monkeypatch.setattr(channels, "ChannelsStub", lambda channel: SimpleNamespace(Accept=lambda: None))
    asyncio.run(run())
