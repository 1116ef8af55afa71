"""Tells a caller who waits what the job waits for. All of it is the coordinator's word."""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from keyquorum.cluster.connection import ClientConnection
from keyquorum.cluster.progress import WAITING, Progress, ProgressCallback
from keyquorum_core.errors import KeyquorumError, printable
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.retry import Backoff
from keyquorum_runtime.rpc.unverified import shown

_LOG = logging.getLogger("keyquorum")
FIRST_SECONDS = 10.0
"""Most jobs start sooner, and then nothing is asked or logged."""
_LONGEST_SECONDS: Final = 60.0
_ANSWER_SECONDS: Final = 2.0


async def reason_of(connection: ClientConnection, job_id: str) -> str:
    """What the job waits for. Empty if it runs, or if the coordinator does not answer at once."""
    try:
        job = await connection.once(connection.jobs.Get, pb.GetJobRequest(job_id=job_id), timeout=_ANSWER_SECONDS)
    except KeyquorumError:
        return ""
    return printable(shown(job).waits_for[:2048])


async def log_reasons(connection: ClientConnection, job_id: str) -> None:
    """Warns of each new reason. Runs until it is cancelled."""
    backoff = Backoff(first=FIRST_SECONDS, longest=_LONGEST_SECONDS)
    logged = ""
    while True:
        await asyncio.sleep(backoff.next_pause())
        reason = await reason_of(connection, job_id)
        if reason not in ("", logged):
            _LOG.warning("job %s waits for %s", job_id, reason)
            logged = reason


def logged_waits() -> ProgressCallback:
    """The callback of a submit whose caller gives none. It warns of each new reason to wait."""
    logged = ""

    def report(progress: Progress) -> None:
        nonlocal logged
        if progress.detail.startswith(WAITING) and progress.detail != logged:
            logged = progress.detail
            _LOG.warning("a submit is %s", printable(logged))

    return report
