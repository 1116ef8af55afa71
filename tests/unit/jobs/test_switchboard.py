"""Which waiting stream the coordinator gives to a caller."""

import asyncio

from keyquorum_coordinator.jobs.channels.switchboard import Switchboard
from keyquorum_runtime.waiting import end_tasks


class Call:
    """A stream that never sends. It notes its peer when the coordinator writes to it."""

    def __init__(self, peer, written):
        self.peer = lambda: peer
        self._written = written

    async def read(self):
        await asyncio.Event().wait()

    async def write(self, message):
        self._written.put_nowait(self.peer())


async def test_agents_take_turns_however_many_spare_streams_each_has():
    switchboard, called = Switchboard(asyncio.Event()), asyncio.Queue()
    tasks = [asyncio.create_task(switchboard.accept("model", Call(agent, called))) for agent in "aaaabbc"]
    await asyncio.sleep(0)
    tasks += [asyncio.create_task(switchboard.connect("model", Call("user", called))) for _ in range(7)]
    assert "".join([await called.get() for _ in range(7)]) == "abcabaa"
    await end_tasks(tasks)
