"""Reads a job's log: the live pieces of each attempt, then the rest of the log that the last worker signed.

Only a holder of the job's key can make a piece. The coordinator can hold back the end of an attempt that signed no
result, and reorder such attempts. It cannot change, reorder or skip anything within an attempt.
"""

from __future__ import annotations

import asyncio
import hashlib
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Final

from keyquorum.cluster.connection import Connection
from keyquorum.jobs.outcomes.results import JobFailedError, Result
from keyquorum_core.derivation import DerivedKey
from keyquorum_core.errors import Reason, RefusedError, StateError, UnavailableError
from keyquorum_core.job.interim import open_piece
from keyquorum_core.times import duration
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.claimed import to_verify

__all__ = ["LogReader", "read_log"]

NEXT_ATTEMPT: Final = b"\n[keyquorum: the job was started again]\n"
UNFINISHED: Final = b"\n[keyquorum: no worker delivered the end of this log]\n"


class LogReader:
    """Decrypts and joins the pieces of one job. Its methods raise :class:`RefusedError` (``ARTIFACT``)."""

    def __init__(self, job_id: str) -> None:
        self.pieces = 0
        self._job_id = job_id
        self._signers: list[str] = []
        self._size = 0
        self._digest = hashlib.sha256()

    def take(self, key: bytes, piece: pb.LogPiece) -> bytes:
        """The text of the next piece."""
        marker = self._enter(piece.signer)
        if piece.offset != self._size:
            raise self._refused("a piece is missing or repeated")
        text = open_piece(key, self._job_id, piece.signer, piece.offset, piece.content)
        self.pieces += 1
        self._size += len(text)
        self._digest.update(text)
        return marker + text

    def finish(self, signer: str, log: bytes) -> bytes:
        """The part of the signed log that did not come in pieces."""
        marker = self._enter(signer)
        if hashlib.sha256(log[: self._size]).digest() != self._digest.digest():
            raise self._refused("it differs from the log that the worker signed")
        return marker + log[self._size :]

    def _enter(self, signer: str) -> bytes:
        if self._signers[-1:] == [signer]:
            return b""
        if signer in self._signers:
            raise self._refused("its attempts are mixed")
        self._signers.append(signer)
        self._size, self._digest = 0, hashlib.sha256()
        return NEXT_ATTEMPT if len(self._signers) > 1 else b""

    def _refused(self, why: str) -> RefusedError:
        return RefusedError(Reason.ARTIFACT, f"the live log is invalid: {why}", details={"job": self._job_id})


async def read_log(
    connection: Connection,
    job_id: str,
    job_key: Callable[[], Awaitable[DerivedKey]],
    result: Callable[[], Awaitable[Result]],
    *,
    follow: bool,
    seconds: float,
) -> AsyncGenerator[bytes]:
    """The log in parts, until the job has ended. Without ``follow``, the job must have ended already.

    Raises :class:`UnavailableError` (``TIMEOUT``) if a followed job has not ended after ``seconds``."""
    until = time.time() + seconds
    reader, key, ended = LogReader(job_id), b"", False
    while not ended:
        request = pb.ReadLogRequest(job_id=job_id, after=reader.pieces)
        try:
            async with asyncio.timeout(until - time.time() if follow else None):
                with connection.waiting(until):
                    page = to_verify(await connection.unary(connection.jobs.ReadLog, request))
        except TimeoutError:
            raise UnavailableError(
                Reason.TIMEOUT, f"job {job_id} has not ended yet", expected=f"within {duration(seconds)}"
            ) from None
        except UnavailableError as error:
            if follow or error.reason is not Reason.UNSUPPORTED:
                raise
            break  # an older coordinator has only the signed log
        for piece in page.pieces:
            key = key or (await job_key()).purpose_key("telemetry")
            yield reader.take(key, piece)
        ended = page.ended
    try:
        found = await result()
    except JobFailedError as error:
        found = error.result
    except StateError:
        if not reader.pieces:
            raise
        yield UNFINISHED
        return
    with found:
        if rest := reader.finish(found.statement.worker, found.log):
            yield rest
