"""Uploads ciphertext to the coordinator's store and downloads it. An interrupted transfer resumes where it stopped.

A transfer has no time limit, but it is cancelled if no data arrives for :data:`STALL_SECONDS`. It is tried again until
the job's time window ends, also if the coordinator's store is full or refuses access. Progress reports then say why.

The store is not trusted. An upload succeeds only if the store reports the size and the digest that were sent. A
download must have the size and the digest that the worker signed.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Awaitable, Callable, Mapping
from typing import Protocol

import grpc
import grpc.aio

from keyquorum.cluster.connection import ClientConnection
from keyquorum.cluster.progress import WAITING, Progress, ProgressCallback, Stage
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, UnavailableError
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.caller.transfer import ArtifactTransfer, Pieces
from keyquorum_runtime.rpc.retry import Backoff
from keyquorum_runtime.rpc.unverified import hint

PATIENCE_SECONDS = 120.0  # how long to try without getting further, even if the job's time window has ended
STALL_SECONDS = 120.0  # a store may compute the digest of a large upload before it answers


class Outgoing(Pieces, Protocol):
    """Ciphertext that can be made again."""

    def resume(self, offset: int) -> int:
        """Where to continue if the store has ``offset`` bytes: there, or at 0, possibly with other ciphertext.

        It blocks, and is called in a thread."""


def patient(until: float) -> Backoff:
    """Pauses between attempts until the unix time ``until``, the end of the job's time window."""
    return Backoff(PATIENCE_SECONDS, until=until, longest=10.0)


def waiting(stage: Stage, total: int, progress: ProgressCallback) -> Callable[[KeyquorumError], None]:
    """Reports why a transfer waits."""

    def report(error: KeyquorumError) -> None:
        why = f"{error.message}: {error.actual}" if error.actual else error.message
        progress(Progress(stage, 0, total, f"{WAITING} to try again: {error.reason}: {why}"))

    return report


def _fault(connection: ClientConnection, error: grpc.aio.AioRpcError) -> KeyquorumError:
    """The error of a failed call. If the connection failed, the error is always a temporary one."""
    meant = connection.error(error)
    if meant.reason is Reason.STATE and "committed" in meant.details:  # a part arrived late, or was lost
        return UnavailableError(Reason.UNAVAILABLE, meant.message)
    return connection.fault(error)


async def upload(
    connection: ClientConnection,
    job_id: str,
    kind: str,
    source: Outgoing,
    progress: ProgressCallback,
    *,
    until: float = 0.0,
    is_new: bool = False,
) -> None:
    """Upload ``source``. Calling it again is harmless. If it ``is_new``, the first attempt does not ask the store
    where to continue.

    Raises :class:`RefusedError` (``ARTIFACT``) if the store has or reports other data, and the last error if the
    attempts do not succeed by the unix time ``until``.
    """
    backoff = patient(until)
    size = source.size
    furthest = outdated = -1
    waits = waiting(Stage.UPLOAD, size, progress)
    transfer = ArtifactTransfer(connection, job_id, kind, backoff=backoff, waits=waits, stall_seconds=STALL_SECONDS)

    async def attempt() -> pb.ArtifactState:
        nonlocal furthest, outdated, is_new
        if is_new:
            state, is_new = pb.ArtifactState(), False
        else:
            request = pb.StatArtifactRequest(job_id=job_id, kind=kind)
            state = hint(await connection.unary(connection.artifacts.Stat, request, waits=waits))
        if state.complete:
            return state
        if state.committed > size:
            raise _other_upload(kind, size, state.committed)
        if state.committed > furthest:
            furthest = state.committed
            backoff.reset()
        offset = await asyncio.to_thread(source.resume, 0 if state.committed == outdated else state.committed)
        outdated = -1 if offset == state.committed else state.committed  # until the store has begun again, too
        try:
            return await transfer.send(source, offset, lambda sent: progress(Progress(Stage.UPLOAD, sent, size)))
        except grpc.aio.AioRpcError as error:
            raise _fault(connection, error) from None

    await transfer.upload(source, attempt)
    progress(Progress(Stage.UPLOAD, size, size))


def _other_upload(kind: str, size: int, committed: int) -> RefusedError:
    return RefusedError(
        Reason.ARTIFACT,
        f"the store reports more bytes of the {kind} than it has",
        expected=f"at most {size} bytes",
        actual=committed,
    )


async def download(
    connection: ClientConnection,
    job_id: str,
    kind: str,
    write: Callable[[bytes], Awaitable[None]],
    size: int,
    sha256: bytes,
    progress: ProgressCallback,
    *,
    until: float = 0.0,
    at_hand: Mapping[str, bytes] | None = None,
) -> None:
    """Download exactly ``size`` bytes, and pass them to ``write``. They are verified only when this returns.

    ``at_hand`` has artifacts that came with an earlier answer. Such a one is used if it has this size and digest.

    Raises :class:`RefusedError`: ``ARTIFACT`` for another length, ``DIGEST`` for other bytes. Raises the last error if
    the attempts do not succeed by the unix time ``until``.
    """
    backoff = patient(max(until, connection.until))
    waits = waiting(Stage.DOWNLOAD, size, progress)
    got = 0

    async def take(data: bytes) -> None:
        nonlocal got
        await write(data)
        got += len(data)
        progress(Progress(Stage.DOWNLOAD, got, size))

    small = (at_hand or {}).get(kind, b"")
    if 0 < len(small) == size and hashlib.sha256(small).digest() == sha256:
        await take(small)
        return
    transfer = ArtifactTransfer(connection, job_id, kind, backoff=backoff, waits=waits, stall_seconds=STALL_SECONDS)
    await transfer.download(size, sha256, "the worker", take)
