"""A folder looks the same on every machine, in whichever order its blocks arrive."""

import asyncio
import io
import os
import tempfile
from pathlib import Path

from keyquorum_core.datasets.body import BLOCK_BYTES, encrypt_blocks
from keyquorum_core.datasets.listing import ListedFile, encode_listing
from keyquorum_gpu_worker.data.download import BodyDecryption
from tests.support.samples.bodies import BlocksInMemory

KEY = b"k" * 32


class OrderedBlocks(BlocksInMemory):
    def __init__(self, body, order):
        super().__init__(body)
        self.order = order

    async def for_each(self, count, work):
        for index in self.order(range(count)):
            await work(index)


async def test_a_tmpfs_lists_the_same_files_in_the_same_order():
    files = {name: os.urandom(BLOCK_BYTES // 4) for name in ("a-b", "a/b", "a/c/d", "a0", "b", "c")}
    listing = encode_listing([ListedFile(name, len(content)) for name, content in files.items()])
    buffers = [memoryview(bytearray(BLOCK_BYTES)) for _ in range(2)]
    body = b"".join(encrypt_blocks(KEY, io.BytesIO(listing + b"".join(files.values())), buffers))

    def listed(target):
        assert {name: (target / name).read_bytes() for name in files} == files
        return os.listdir(target)

    listings = []
    for order in (iter, reversed):
        with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
            async with OrderedBlocks(body, order) as blocks:
                await BodyDecryption(blocks, KEY, len(body)).run("folder", Path(folder, "set"), user=None, room=None)
            listings.append(await asyncio.to_thread(listed, Path(folder, "set")))
    assert listings[0] == listings[1]
