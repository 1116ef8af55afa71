"""Reads a job's log: the live pieces of each attempt, then the rest of the log that the last worker signed.

Only a holder of the job's key can make a piece. The coordinator can hold back the end of an attempt that signed no
result, and reorder such attempts. It cannot change, reorder or skip anything within an attempt. After an invalid piece,
only the signed log counts.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import re
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from functools import partial
from typing import Final

from keyquorum.cluster.connection import ClientConnection
from keyquorum.jobs.outcomes.results import JobFailedError, Result
from keyquorum_core.derivation import DerivedKey
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError, StateError, UnavailableError
from keyquorum_core.job.live_artifacts import open_piece
from keyquorum_core.job.ranks import line_start
from keyquorum_core.times import duration
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.unverified import to_verify

NEXT_ATTEMPT: Final = b"\n[keyquorum: the job was started again]\n"
UNFINISHED: Final = b"\n[keyquorum: no worker delivered the end of this log]\n"
AGAIN: Final = b"\n[keyquorum: the live log was invalid. This is the whole signed log]\n"
_LOG = logging.getLogger("keyquorum")


class LogReader:
    """Decrypts and joins the pieces of one job. Its methods raise :class:`RefusedError` (``ARTIFACT``)."""

    def __init__(self, job_id: str) -> None:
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


class RanksLogReader:
    """As :class:`LogReader`, for a job on several machines. It mixes whole lines, which begin with their rank."""

    def __init__(self, job_id: str) -> None:
        self._job_id = job_id
        self._readers: dict[str, LogReader] = {}
        self._unfinished: dict[str, bytes] = {}
        self._ranks: set[bytes] = set()

    def take(self, key: bytes, piece: pb.LogPiece) -> bytes:
        """The lines that the next piece completes."""
        return self._lines(piece.signer, lambda reader: reader.take(key, piece))

    def finish(self, signers: Sequence[str], log: bytes) -> bytes:
        """The lines of the signed log that did not come in pieces. ``signers`` has the key of each rank."""
        rest = b""
        for rank, signer in enumerate(signers):
            own = b"".join(re.findall(b"^" + re.escape(line_start(rank)) + b".*\n", log, re.MULTILINE))
            rest += self._lines(signer, partial(LogReader.finish, signer=signer, log=own))
        return rest + self.rest()

    def rest(self) -> bytes:
        """The lines that no piece has completed."""
        lines, self._unfinished = self._unfinished.values(), {}
        return b"".join(each + b"\n" for each in lines if each)

    def _lines(self, signer: str, read: Callable[[LogReader], bytes]) -> bytes:
        new, marker = signer not in self._readers, b""
        text = self._unfinished.pop(signer, b"") + read(self._readers.setdefault(signer, LogReader(self._job_id)))
        if new and text:
            rank = text.partition(b"]")[0]
            if rank in self._ranks:
                marker, self._ranks = self.rest() + NEXT_ATTEMPT, set()
            self._ranks.add(rank)
        whole, end, self._unfinished[signer] = text.rpartition(b"\n")
        return marker + whole + end


async def read_log(
    connection: ClientConnection,
    job_id: str,
    job_key: Callable[[], Awaitable[tuple[int, DerivedKey]]],
    result: Callable[[], Awaitable[Result]],
    *,
    follow: bool,
    seconds: float,
) -> AsyncGenerator[bytes]:
    """The log in parts, until the job has ended. Without ``follow``, the job must have ended already.
    ``job_key`` gives the job's number of machines and its key.

    Raises :class:`UnavailableError` (``TIMEOUT``) if a followed job has not ended after ``seconds``."""
    until = time.time() + seconds
    reader: LogReader | RanksLogReader = LogReader(job_id)
    key, ended = b"", False
    count = 0
    has_shown = False
    invalid: KeyquorumError | None = None
    while not ended:
        request = pb.ReadLogRequest(job_id=job_id, after=count)
        try:
            async with asyncio.timeout(until - time.time() if follow else None):
                with connection.waiting(until):
                    page = to_verify(await connection.unary(connection.jobs.ReadLog, request))
        except TimeoutError:
            raise UnavailableError(
                Reason.TIMEOUT, f"job {job_id} has not finished yet", expected=f"within {duration(seconds)}"
            ) from None
        count += len(page.pieces)
        for piece in page.pieces if invalid is None else ():
            if not key:
                nodes, derived = await job_key()
                key, reader = derived.purpose_key("telemetry"), RanksLogReader(job_id) if nodes > 1 else reader
            try:
                text = reader.take(key, piece)
            except (MalformedError, RefusedError) as error:
                invalid = error
                _warn(job_id)
                break
            if text:
                has_shown = True
                yield text
        ended = page.ended
    try:
        found = await result()
    except JobFailedError as error:
        found = error.result
    except StateError:
        if invalid is not None:
            raise invalid from None
        if not count:
            raise
        yield (reader.rest() if isinstance(reader, RanksLogReader) else b"") + UNFINISHED
        return
    with found:
        rest = _rest(job_id, reader, found) if invalid is None else None
        if rest is None:
            rest = (AGAIN if has_shown else b"") + found.log
        if rest:
            yield rest


def _rest(job_id: str, reader: LogReader | RanksLogReader, result: Result) -> bytes | None:
    """What the pieces lack of the signed log. None if they differ from it."""
    try:
        if isinstance(reader, RanksLogReader):
            return reader.finish([each.worker for each in result.ranks], result.log)
        return reader.finish(result.statement.worker, result.log)
    except RefusedError:
        _warn(job_id)
        return None


def _warn(job_id: str) -> None:
    _LOG.warning(
        "warning: the live log of job %s is invalid. Only its signed log counts, and follows at its end", job_id
    )
