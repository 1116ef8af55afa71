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
from keyquorum_gpu_worker.cluster.transfer import patient
from keyquorum_gpu_worker.config import WorkerConfig
from keyquorum_gpu_worker.data.download import cache_of
from keyquorum_gpu_worker.data.streaming.server import FuseServer
from keyquorum_gpu_worker.data.streaming.tree import read_tree
from keyquorum_gpu_worker.data.streaming.window import AbandonedError, BlockWindow
from keyquorum_runtime.blocks.buffers import Buffers
from keyquorum_runtime.blocks.transfer import BlockTransfer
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
) -> None:
    """Create ``target``, and serve it until it is unmounted. Removing its folder does so.

    The files have this ``user``, ``group`` and ``mode``. None is the user or group of this process. One pass over
    mapped files leaves about ``room`` bytes of them in the kernel's cache.

    ``failed`` gets the error if a block is changed or lost later, or the store is away until the unix time ``until``.
    It must end the programs that read ``target``, or else unmount it. Raises such errors of the first block, ``BUNDLE``
    and ``SANDBOX``.
    """
    loop, kept = asyncio.get_running_loop(), cache_of(config)
    cipher = BodyCipher(key, header.description.body_size)
    transfer = BlockTransfer(link, header, partial(patient, until), waits, job_id=job_id)
    layout, ended, errors = transfer.layout, asyncio.Event(), list[KeyquorumError]()
    fetched, digests = bytearray(layout.count), list[bytes]()
    plain = Buffers(_PAGE_VISITS * layout.body_size)
    on_disk = await asyncio.to_thread(kept.digests)

    def from_disk(index: int) -> memoryview | None:
        block = kept.get(digests[index], layout.size(index))
        return cipher.decrypt(index, block, plain.take()) if layout.digest(index, block) == digests[index] else None

    def to_disk(index: int, block: bytes | memoryview) -> memoryview:
        kept.put(digests[index], block, ())
        on_disk.add(digests[index])
        return cipher.decrypt(index, block, plain.take())

    async def load(index: int) -> memoryview:
        try:
            if digests[index] in on_disk and (found := await transfer.in_thread(from_disk, index)) is not None:
                return found
            if fetched[index]:  # one pass over the data would gain nothing from the disk
                return await transfer.in_thread(to_disk, index, await transfer.read(index, digests[index]))
            fetched[index] = True
            return await transfer.read_with(
                index, digests[index], lambda segments: cipher.decrypt_segments(index, segments, plain.take())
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
        async with transfer:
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
        digests += transfer.expect(await transfer.read(layout.count, transfer.root))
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
