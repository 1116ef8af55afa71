"""Follows a job's events. It waits for an unreachable coordinator without a time limit, and then continues."""

from __future__ import annotations

import math
from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import replace

import grpc.aio

from keyquorum.cluster.connection import ClientConnection
from keyquorum.jobs.job import JobEvent, event_from_wire
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.retry import Backoff, may_pass

_SILENT_SECONDS = 60.0


async def events_of(connection: ClientConnection, job_id: str, after: int) -> AsyncGenerator[JobEvent]:
    """The job's events after the sequence number ``after``, up to its end."""
    skipped = read = after
    backoff, silent = connection.backoff(until=math.inf), Backoff(_SILENT_SECONDS)
    while True:
        try:
            request = pb.WatchRequest(job_id=job_id, after=read)
            async with aclosing(connection.stream(connection.jobs.Watch, request)) as events:
                async for message in events:
                    backoff.reset()
                    event = event_from_wire(message, read)
                    read = event.sequence
                    if read > after or (event.final and after > skipped):
                        after = max(read, after + 1)
                        yield replace(event, sequence=after)
                    if event.final:
                        return
        except grpc.aio.AioRpcError as error:
            meant = connection.error(error)
            if not ((connection.transient(error) or may_pass(meant)) and await backoff.wait(meant.retry_after)):
                raise meant from None
            continue
        # Either the caller has skipped the end, or the coordinator was restored and has a shorter history.
        read = 0
        if not await silent.wait():
            raise UnavailableError(Reason.UNAVAILABLE, "the coordinator stopped reporting before the job ended")
