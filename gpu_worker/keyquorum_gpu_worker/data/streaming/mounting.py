"""Mounts a data set whose blocks are fetched, verified and decrypted when a program reads them."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, Protocol

from keyquorum_core.datasets.body import BodyCipher
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_gpu_worker.cluster.connection import CoordinatorLink
from keyquorum_gpu_worker.config import WorkerConfig
from keyquorum_gpu_worker.data.streaming.server import FuseServer
from keyquorum_gpu_worker.data.streaming.tree import read_tree
from keyquorum_gpu_worker.data.streaming.window import AbandonedError, BlockWindow
from keyquorum_gpu_worker.data.verified_blocks import VerifiedBlocks
from keyquorum_runtime.blocks.buffers import Buffers
from keyquorum_runtime.caller.transfer import Waits

_PAGE_VISITS: Final = 4  # FUSE looks up each page that it copies, so huge pages are worth their cost this much earlier
_SERVING: set[asyncio.Task[None]] = set()  # the event loop keeps only weak references


class Mount(Protocol):
    """A function of :mod:`keyquorum_gpu_worker.sandbox.fuse`."""

    def __call__(self, target: Path, *, folder: bool) -> int: ...


async def mount_data_set(
    link: CoordinatorLink,
    config: WorkerConfig,
    job_id: str,
    header: DataSetHeader,
    key: bytes,
    target: Path,
    *,
    mount: Mount,
    user: int | None,
    group: int | None = None,
    mode: int = 0o400,
    room: int | None = None,
    until: float,
    waits: Waits,
    failed: Callable[[KeyquorumError], None],
) -> Callable[[], float]:
    """Create ``target``, and serve it until it is unmounted. Removing its folder does so. The returned function tells
    for how many seconds programs have waited for blocks.

    The files have this ``user``, ``group`` and ``mode``. None is the user or group of this process. One pass over
    mapped files leaves about ``room`` bytes of them in the kernel's cache.

    ``failed`` gets the error if a block is changed or lost later, or the store is away until the unix time ``until``.
    It must end the programs that read ``target``, or else unmount it. Raises such errors of the first block, ``BUNDLE``
    and ``SANDBOX``.
    """
    loop, cipher = asyncio.get_running_loop(), BodyCipher(key, header.description.body_size)
    blocks = VerifiedBlocks(link, config, job_id, header, until=until, waits=waits)
    ended, errors = asyncio.Event(), list[KeyquorumError]()
    was_fetched = bytearray(cipher.count)
    plain = Buffers(_PAGE_VISITS * header.description.body_size)

    async def load(index: int) -> memoryview:
        is_repeated, was_fetched[index] = bool(was_fetched[index]), True
        try:
            # One pass over the data would gain nothing from the disk.
            return await blocks.use(
                index, lambda segments: cipher.decrypt_segments(index, segments, plain.take()), cache=is_repeated
            )
        except KeyquorumError as error:
            errors.append(error)
            failed(error)
            raise
        except Exception as error:  # a read waits until its program is ended
            errors.append(_unexpected(error))
            failed(errors[-1])
            raise errors[-1] from error

    async def serve() -> None:
        async with blocks:
            await ended.wait()
        plain.wipe()  # not before the unmount: a reader would get zeros

    def end() -> None:
        window.close()
        with suppress(RuntimeError):  # the event loop has ended
            loop.call_soon_threadsafe(ended.set)

    window = BlockWindow(
        lambda index: asyncio.run_coroutine_threadsafe(load(index), loop), cipher.count, cipher.plaintext_size
    )
    _SERVING.add(serving := asyncio.create_task(serve()))
    serving.add_done_callback(_SERVING.discard)
    try:
        await blocks.open(whole=False)
        read = partial(window.read, abandoned=lambda: bool(errors))
        try:
            # An owner could give one digest two plaintexts. Only the first block rules that out.
            await (asyncio.to_thread(read, 0, 1) if window.size else load(0))
            nodes = await asyncio.to_thread(read_tree, header.description.layout, window.size, read)
        except AbandonedError:
            raise errors[0] from None
        owner = os.geteuid() if user is None else user, os.getegid() if group is None else group
        FuseServer(_mount(mount, target, folder=nodes[0].children is not None), nodes, window, owner, end, mode, room)
    except BaseException:
        end()
        raise
    before = window.stalled_seconds
    return lambda: window.stalled_seconds - before


def _unexpected(error: Exception) -> KeyquorumError:
    """Only the error's type is named, because its text could have plaintext."""
    return KeyquorumError(Reason.INTERNAL, "a block of a data set could not be loaded", actual=type(error).__name__)


def _mount(mount: Mount, target: Path, *, folder: bool) -> int:
    try:
        return mount(target, folder=folder)
    except OSError as error:
        raise RefusedError(
            Reason.SANDBOX,
            "this machine cannot stream a data set",
            actual=error.strerror,
            next_step="Give it /dev/fuse, and root or user namespaces; `agent run` needs root. Or remove `stream` from"
            " the settings.",
        ) from None
