"""Decrypts a body that is in memory as a worker does."""

import asyncio

from keyquorum_core.datasets.body import BLOCK_BYTES, segments_of
from keyquorum_gpu_worker.data.download import BodyDecryption
from keyquorum_runtime.blocks.direct import Direct


class BlocksInMemory(Direct):
    def __init__(self, body):
        super().__init__(3)
        self.body = body

    async def use(self, index, use):
        return await self.in_thread(use, segments_of(self.body[index * BLOCK_BYTES : (index + 1) * BLOCK_BYTES]))


def decrypt_body(key, layout, source, target, *, room=None):
    async def run():
        async with BlocksInMemory(source.read()) as blocks:
            await BodyDecryption(blocks, key, len(blocks.body)).run(layout, target, user=None, room=room)

    asyncio.run(run())
