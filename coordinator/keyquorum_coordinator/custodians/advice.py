"""Asks custodians what their policies would refuse, so that owners learn of mistakes early (docs/spec/policy.md).

An unreachable custodian counts as one that would agree. So nothing is refused here that a
quorum could still release.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from copy import copy
from typing import TYPE_CHECKING, Final

import grpc.aio

from keyquorum_coordinator.custodians.fanout import Fanout
from keyquorum_core.encoding.names import check
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.quorum import Quorum
from keyquorum_protos.v1 import advice_pb2 as pb
from keyquorum_protos.v1.advice_pb2_grpc import PolicyAdviceStub
from keyquorum_runtime.rpc.errors import from_status

if TYPE_CHECKING:
    from keyquorum_protos.v1.advice_pb2_grpc import PolicyAdviceAsyncStub

_SECONDS: Final = 3.0
_CLASSIFICATION: Final = re.compile(r"[a-z0-9-]{1,32}", re.ASCII)


def decisive_refusal(refusals: Mapping[str, KeyquorumError], quorum: Quorum) -> KeyquorumError | None:
    """One of these refusals, if the other custodians are no quorum. It names all who refused."""
    if not refusals or quorum.is_qualified(set(quorum.ids) - set(refusals)):
        return None
    shown = copy(refusals[min(refusals)])
    shown.message = f"refused by {', '.join(sorted(refusals))}, so no quorum is left: {shown.message}"
    return shown


async def require_possible(fanout: Fanout, quorum: Quorum, manifest: bytes, headers: Sequence[bytes]) -> None:
    """Raises the custodians' refusal if no quorum would release this job or service to any worker."""
    request = pb.ForeseeRequest(manifest=manifest, headers=headers)

    def agreeing(answers: Mapping[str, pb.ForeseeResponse]) -> set[str]:
        return {name for name, each in answers.items() if not each.HasField("refusal")}

    answers = await _ask_all(fanout, quorum, lambda stub: stub.Foresee(request, timeout=_SECONDS), agreeing)
    refusals = {name: from_status(answers[name].refusal) for name in answers.keys() - agreeing(answers)}
    if (error := decisive_refusal(refusals, quorum)) is not None:
        raise error


async def check_classification(fanout: Fanout, classification: str) -> bool:
    """Whether a quorum knows the classification. Raises :class:`RefusedError` (``POLICY``) if none can."""
    check(_CLASSIFICATION, classification, "classification")
    quorum, request = fanout.quorum, pb.ListClassificationsRequest()

    def knowing(answers: Mapping[str, pb.ListClassificationsResponse], wanted: str = classification) -> set[str]:
        return {name for name, each in answers.items() if each.unlimited or wanted in each.names}

    answers = await _ask_all(fanout, quorum, lambda stub: stub.ListClassifications(request, timeout=_SECONDS), knowing)
    silent = set(quorum.ids) - set(answers)
    if quorum.is_qualified(silent | knowing(answers)):
        return quorum.is_qualified(knowing(answers))
    named = sorted({name for each in answers.values() for name in each.names})
    choices = [name for name in named if quorum.is_qualified(silent | knowing(answers, name))]
    raise RefusedError(
        Reason.POLICY,
        f"no quorum of custodians knows the classification {classification}, so no one could decrypt this data",
        expected=", ".join(choices)[:1000] or "a policy with at least one classification",
        actual=classification,
        next_step="Seal the data with one of these classifications, or ask the policy's signers to add yours.",
    )


async def try_header(fanout: Fanout, header: bytes) -> bool:
    """Whether a quorum has tried the header. Raises :class:`RefusedError` (``UNSEAL``) if no quorum can open it."""
    quorum = fanout.quorum
    request = pb.TryHeaderRequest(header=header)

    def agreeing(answers: Mapping[str, pb.TryHeaderResponse]) -> set[str]:
        return {name for name, answer in answers.items() if not answer.foreign}

    answers = await _ask_all(fanout, quorum, lambda stub: stub.TryHeader(request, timeout=_SECONDS), agreeing)
    foreign = RefusedError(
        Reason.UNSEAL,
        "the file is sealed to another cluster with the same names, or its header is faulty. It can never be"
        " decrypted here",
        next_step="Decrypt it in the cluster that it was sealed for. Then seal the data with this cluster's key.",
    )
    if (error := decisive_refusal(dict.fromkeys(answers.keys() - agreeing(answers), foreign), quorum)) is not None:
        raise error
    return quorum.is_qualified(agreeing(answers))


async def _ask_all[Answer](
    fanout: Fanout,
    quorum: Quorum,
    call: Callable[[PolicyAdviceAsyncStub], Awaitable[Answer]],
    agreeing: Callable[[Mapping[str, Answer]], set[str]],
) -> dict[str, Answer]:
    """The answers by custodian. It stops waiting when those who agree are a quorum."""
    answers: dict[str, Answer] = {}

    async def ask(name: str) -> None:
        with suppress(grpc.aio.AioRpcError, KeyquorumError):
            answers[name] = await call(PolicyAdviceStub(fanout.links[name].channel))

    waiting = {asyncio.create_task(ask(name)) for name in quorum.ids if name in fanout.links}
    try:
        while waiting and not quorum.is_qualified(agreeing(answers)):
            _, waiting = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in waiting:
            task.cancel()
    return dict(answers)
