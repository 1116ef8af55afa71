"""Answers the steps of a ceremony that come over a release stream, where they cost half as much as calls of their own.

The methods of the service ``Ceremonies`` do the work. A step that must wait does not delay the releases behind it.
"""

from __future__ import annotations

import secrets
from typing import Any, Final

from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, UnavailableError
from keyquorum_custodian.metrics import Metrics
from keyquorum_custodian.server.calls.release_stream import MAX_GROUP
from keyquorum_protos.v1 import custodian_pb2 as pb
from keyquorum_runtime.rpc.errors import from_status, to_status
from keyquorum_runtime.system.logs import report

__all__ = ["answer_step", "count", "take_steps", "together", "too_many"]

_METHODS: Final = frozenset({"propose", "share", "deliver", "confirm", "activate"})


def take_steps(request: pb.ReleaseRequest) -> tuple[pb.ReleaseRequest | None, list[pb.ReleaseRequest]]:
    """Split a message into its other requests and its steps."""
    if not request.group:
        return (None, [request]) if request.HasField("step") else (request, [])
    steps = [each for each in request.group if each.HasField("step")]
    if not steps or len(request.group) > MAX_GROUP:
        return request, []
    others = [each for each in request.group if not each.HasField("step")]
    return pb.ReleaseRequest(group=others) if others else None, steps


def together(answers: list[pb.ReleaseAnswer]) -> pb.ReleaseAnswer:
    """One message with these answers."""
    if len(answers) == 1:
        return answers[0]
    return pb.ReleaseAnswer(group=[each for answer in answers for each in answer.group or [answer]])


async def answer_step(ceremonies: Any, custodian: str, request: pb.ReleaseRequest) -> pb.ReleaseAnswer:
    """``ceremonies`` is the service. This never raises: the answer then contains a refusal."""
    answer = pb.ReleaseAnswer(request_id=request.request_id, custodian=custodian)
    name = request.step.WhichOneof("request") or ""
    try:
        if name not in _METHODS:
            raise MalformedError(Reason.UNSUPPORTED, "this custodian takes no such step over a release stream")
        response = await getattr(ceremonies, name.title())(getattr(request.step, name), None)
        answer.step = response.SerializeToString()
    except KeyquorumError as error:
        answer.refusal.CopyFrom(to_status(error))
    except Exception as error:  # it could contain secrets
        reference = secrets.token_hex(8)
        report(_method(name), reference, error)
        answer.refusal.CopyFrom(to_status(KeyquorumError(Reason.INTERNAL, f"see log entry {reference}")))
    return answer


def too_many(custodian: str, request: pb.ReleaseRequest) -> pb.ReleaseAnswer:
    """The refusal of a step for which there is no room."""
    error = UnavailableError(Reason.QUOTA, "too many steps of ceremonies are running")
    return pb.ReleaseAnswer(request_id=request.request_id, custodian=custodian, refusal=to_status(error))


def count(metrics: Metrics, request: pb.ReleaseRequest, answer: pb.ReleaseAnswer) -> None:
    """Count a step as the call of the same name."""
    if (name := request.step.WhichOneof("request")) in _METHODS:
        reason = str(from_status(answer.refusal).reason) if answer.HasField("refusal") else "OK"
        metrics.calls.labels(_method(str(name)), reason).inc()


def _method(step: str) -> str:
    return f"/keyquorum.v1.Ceremonies/{step.title()}"
