"""Asks the custodians for a key, through the coordinator, and combines their answers."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Awaitable, Callable

import grpc.aio

from keyquorum.cluster.connection import ClientConnection
from keyquorum.cluster.progress import Progress, ProgressCallback, Stage
from keyquorum_core.datasets.parts import DataInput
from keyquorum_core.derivation import Combination
from keyquorum_core.encoding.names import PRINCIPAL
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.release.answers import Answers
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.caller.answers import take_event
from keyquorum_runtime.rpc.unverified import as_unverified

CLOCK_SKEW = 120  # how many seconds a custodian's clock may be behind the owner's
OPEN_SECONDS = 60.0


async def gather(
    connection: ClientConnection,
    answers: Answers,
    job: str,
    *,
    grace: float,
    progress: ProgressCallback,
    total: int,
    request: bytes = b"",
    checked: bool = False,
    submit: pb.SubmitRequest | None = None,
    waits: Callable[[KeyquorumError], None] = lambda error: None,
    job_request: Callable[[], Awaitable[bytes]] | None = None,
    ask_approvers: bool = True,
) -> Combination:
    """Get a key from the custodians through the coordinator: the job's key, or the key that ``request`` asks for.

    ``request`` is the envelope of a key request. A confirmed key is returned at once. If there are enough answers for
    an unconfirmed key, it is returned after ``grace`` more seconds, or when every custodian has answered. If there is
    no key in the end, this raises the error of :meth:`Answers.failure`. ``checked``: ``answers`` knows the check of a
    confirmed key, so any quorum is enough. With ``submit``, the same call hands the job in. ``waits`` gets the reason
    for each repetition of a call. ``job_request`` signs a current key request, for a manifest of version 2.
    Without ``ask_approvers``, a request that needs approvals fails at once.
    """

    def report(answered: int) -> None:
        progress(Progress(Stage.OPEN, answered, total))

    backoff, approvals = connection.backoff(), None
    while True:
        answers.ask()
        opening = pb.OpenRequest(job_id=job, submit=submit, key_request=await job_request() if job_request else b"")
        try:
            await _ask(connection, answers, opening, request, grace, report, checked=checked)
        except grpc.aio.AioRpcError as error:
            unheard = not (answers.answered or answers.refused or answers.rejected)
            if answers.combination(confirmed=False) is None and (unheard or connection.transient(error)):
                await connection.pause(error, backoff)
                waits(connection.error(error))
                continue
        found = answers.combination(confirmed=False)
        if found is not None:
            return found
        # The names are the coordinator's word. They only choose who is asked.
        wanted = (each.details.get("approvers", "") for each in answers.refused.values())
        people = sorted({name for each in wanted for name in each.split(",") if PRINCIPAL.fullmatch(name)})
        failure = answers.failure()
        if failure.reason is not Reason.APPROVAL or not people or not ask_approvers or connection.approvals is None:
            raise failure
        approvals = approvals or connection.approvals(job, request, people)
        if not await anext(approvals, False):
            raise failure
        backoff = connection.backoff()


async def _ask(
    connection: ClientConnection,
    answers: Answers,
    opening: pb.OpenRequest,
    request: bytes,
    grace: float,
    report: Callable[[int], None],
    *,
    checked: bool,
) -> None:
    name = opening.request_id = os.urandom(16).hex()
    data = DataInput(b"") if answers.parts is None else answers.parts.inputs[0]
    call = (
        connection.keys.Derive(
            pb.DeriveRequest(request=request, request_id=name, header=data.header, grant=data.grant, checked=checked),
            timeout=OPEN_SECONDS,
        )
        if request
        else connection.jobs.Open(opening, timeout=OPEN_SECONDS)
    )
    deadline: float | None = None
    try:
        while True:
            wait = None if deadline is None else max(0.0, deadline - time.monotonic())
            try:
                async with asyncio.timeout(wait):
                    event = await call.read()
            except TimeoutError:
                return
            if not isinstance(event, pb.AnswerEvent):  # the end of the stream
                return
            connection.reached()
            take_event(answers, as_unverified(event))
            report(len(answers.answered))
            if answers.combination(confirmed=True) is not None:
                return
            if deadline is None and answers.combination(confirmed=False) is not None:
                deadline = time.monotonic() + grace
    finally:
        call.cancel()
