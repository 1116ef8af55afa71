"""The CPU time of the passes over each byte that no reader of a sealed data set can avoid, once it has the byte.

Each is measured alone, on one block that stays in the processor's cache. So a real reader needs more.
"""

from __future__ import annotations

import os
import subprocess
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from itertools import islice
from pathlib import Path

from keyquorum_core.datasets.body import BLOCK_BYTES, BodyCipher, block_digest, encrypt_blocks, plaintext_before
from keyquorum_core.job.manifest import Resources
from keyquorum_gpu_worker.data.streaming.server import FuseServer
from keyquorum_gpu_worker.data.streaming.tree import FileNode
from keyquorum_gpu_worker.data.streaming.window import BlockWindow
from keyquorum_gpu_worker.sandbox import fuse
from keyquorum_runtime.blocks.buffers import Buffers

_GIB = 1 << 30
_BLOCKS = 64
_ROOM = Resources().memory_mib << 20


def cryptography() -> dict[str, float]:
    """Seconds for a GiB."""
    key, buffers = bytes(32), Buffers()
    with open("/dev/zero", "rb") as zeros:
        (block,) = islice(encrypt_blocks(key, zeros, [buffers.take()]), 1)
    cipher, plain = BodyCipher(key, 2 * BLOCK_BYTES), buffers.take()

    def cost(step: Callable[[], object]) -> float:
        step()
        began = time.thread_time()
        for _ in range(_BLOCKS):
            step()
        return (time.thread_time() - began) * _GIB / (_BLOCKS * BLOCK_BYTES)

    return {
        "hash": cost(lambda: block_digest(block, "blake3")),
        "decrypt": cost(lambda: cipher.decrypt(0, block, plain)),
    }


def handing_over(folder: Path, reader: Sequence[str], size: int) -> float:
    """The kernel's seconds for a GiB of ready plaintext that the command ``reader`` gets through FUSE.

    Its last argument is a file of about ``size`` bytes. If it is mapped, the kernel needs that much new memory, which
    costs more than memory that was just used. No time of Python counts. Only root can measure this."""
    plain, ended, file = Buffers(1 << 40).take(), threading.Event(), folder / "ready"
    plain[:] = bytes(len(plain))

    def load(index: int) -> Future[memoryview]:
        ready = Future[memoryview]()
        ready.set_result(plain[: plaintext_before(index + 1) - plaintext_before(index)])
        return ready

    blocks = max(_BLOCKS, size // BLOCK_BYTES)
    window = BlockWindow(load, blocks, plaintext_before(blocks))
    FuseServer(
        fuse.mount(file, folder=False),
        [FileNode(0, window.size)],
        window,
        (os.geteuid(), os.getegid()),
        ended.set,
        room=_ROOM,
    )
    try:
        before = os.times()
        subprocess.run([*reader, file], stdout=subprocess.DEVNULL, check=True)
        after = os.times()
    finally:
        fuse.unmount_below(folder)
        ended.wait()
        file.unlink()
    return (after.system + after.children_system - before.system - before.children_system) * _GIB / window.size
