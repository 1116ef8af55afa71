"""Moves a large artifact as blocks, directly to or from the store (docs/spec/data-store.md).

The coordinator only signs URLs and records which blocks are stored. Every failure on this way raises
:class:`DetourError`. The caller then continues through the coordinator's streams, which know the real cause.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Final

from keyquorum_core.datasets.body import BLOCK_BYTES
from keyquorum_core.errors import KeyquorumError, UnavailableError
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.blocks.direct import Direct
from keyquorum_runtime.caller.connection import CoordinatorConnection
from keyquorum_runtime.rpc.unverified import UnverifiedValue, hint

_LANES: Final = 4
_WRITERS: Final = 6  # with the blocks that are not yet recorded, they fit into what a sender keeps for another attempt
_RECORD_SECONDS: Final = 0.25  # on a fast link, a call for every few blocks would take longer than they do
_SPARE_URLS: Final = 8  # with fewer, the next ones are asked for
_FOLDER: Final = re.compile(r"jobs/[a-z2-7]{26}/[a-z0-9-]{1,8}/[0-9a-f]{32}")


class DetourError(Exception):
    """The direct way cannot be used. ``why`` is set if the store failed. ``begun``: some of the source was read."""

    def __init__(self, why: UnavailableError | None = None, *, begun: bool = False) -> None:
        self.why, self.begun = why, begun


async def write_blocks(
    connection: CoordinatorConnection,
    request: pb.PlaceBlocksRequest,
    block: Callable[[int], Awaitable[list[bytes | memoryview]]],
    sha256: Callable[[], bytes],
) -> pb.ArtifactState:
    """Begin the artifact again, and store ``request.size`` bytes. ``block(offset)`` gives each block, in order."""
    places = await _places(connection.once(connection.artifacts.Place, request))
    request.generation = places.folder.rpartition("/")[2]
    count, running = -(-request.size // BLOCK_BYTES), deque[asyncio.Task[bytes | memoryview]]()
    stored, record_at = 0, time.monotonic() + _RECORD_SECONDS
    recording: asyncio.Task[pb.BlockPlaces] | None = None  # blocks go on while the coordinator answers

    async def record() -> pb.BlockPlaces:
        nonlocal record_at
        request.stored, record_at = stored, time.monotonic() + _RECORD_SECONDS
        return await _places(connection.once(connection.artifacts.Place, request))

    async with Direct(_WRITERS) as direct:
        try:
            for number in range(count):
                pieces = await block(number * BLOCK_BYTES)
                if len(running) == _WRITERS:
                    await _first(running)
                    stored += 1
                if recording is not None and (recording.done() or number > places.blocks[-1].number):
                    places, recording = await recording, None
                if number > places.blocks[-1].number:
                    places = await record()
                runs_out = places.blocks[-1].number < min(number + _SPARE_URLS, count - 1)
                if recording is None and stored >= request.stored + 2 and (runs_out or time.monotonic() >= record_at):
                    recording = asyncio.create_task(record())
                url = connection.store_url(next((each.url for each in places.blocks if each.number == number), ""))
                path = f"{places.folder}/{number:08d}"
                running.append(asyncio.create_task(direct.exchange(url, path, sum(map(len, pieces)), pieces)))
            while running:
                await _first(running)
                stored += 1
            if recording is not None:
                await recording
            request.stored, request.sha256 = count, await asyncio.to_thread(sha256)
            return (await _answer(connection.once(connection.artifacts.Place, request))).state
        except DetourError as error:
            if recording is not None:
                await asyncio.wait([recording])
            if request.stored < stored:  # so that the stream need not send these blocks again
                with suppress(DetourError):
                    await record()
            raise DetourError(error.why, begun=True) from None
        finally:
            await _stop([*running, *filter(None, [recording])])


async def read_blocks(
    connection: CoordinatorConnection, job_id: str, kind: str, offset: int, size: int
) -> AsyncGenerator[bytes | memoryview]:
    """The artifact's bytes from ``offset`` to ``size``, NOT VERIFIED. Use it with :func:`contextlib.aclosing`."""
    running = deque[asyncio.Task[bytes | memoryview]]()

    async def read(folder: str, block: pb.BlockPlace, skip: int) -> bytes | memoryview:
        data = await direct.exchange(connection.store_url(block.url), f"{folder}/{block.number:08d}", block.size)
        if len(data) != block.size:
            raise DetourError
        return data[skip:]

    async with Direct(_LANES) as direct:
        try:
            while offset < size:
                request = pb.DownloadRequest(job_id=job_id, kind=kind, offset=offset)
                places = await _places(connection.once(connection.artifacts.Locate, request))
                for block in places.blocks:
                    # A hostile coordinator could make the reader hold huge blocks, or never get further.
                    if block.size > BLOCK_BYTES or not block.offset <= offset < block.offset + block.size <= size:
                        raise DetourError
                    if len(running) == _LANES:
                        yield await _first(running)
                    running.append(asyncio.create_task(read(places.folder, block, offset - block.offset)))
                    offset = block.offset + block.size
            while running:
                yield await _first(running)
        finally:
            await _stop(running)


async def _answer(call: Awaitable[UnverifiedValue[pb.BlockPlaces]]) -> pb.BlockPlaces:
    try:
        return hint(await call)
    except KeyquorumError:  # also from releases 0.1 and 0.2, which lack these calls
        raise DetourError from None


async def _places(call: Awaitable[UnverifiedValue[pb.BlockPlaces]]) -> pb.BlockPlaces:
    places = await _answer(call)
    # With a free choice of the path, a coordinator could make the caller send requests to other services.
    if not places.blocks or not _FOLDER.fullmatch(places.folder):
        raise DetourError
    return places


async def _first(running: deque[asyncio.Task[bytes | memoryview]]) -> bytes | memoryview:
    try:
        await running[0]
    except UnavailableError as error:
        raise DetourError(error) from None
    return running.popleft().result()


async def _stop(running: Iterable[asyncio.Task[object]]) -> None:
    for task in running:
        task.cancel()
    await asyncio.gather(*running, return_exceptions=True)
