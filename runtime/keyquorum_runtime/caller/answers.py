"""Reads the custodians' answers from the coordinator's messages. :class:`Answers` verifies them."""

from __future__ import annotations

from keyquorum_core.release.answers import Answers
from keyquorum_core.release.protocol import CustodianAnswer
from keyquorum_protos.v1.coordinator_pb2 import AnswerEvent
from keyquorum_protos.v1.custodian_pb2 import ReleaseAnswer
from keyquorum_runtime.rpc.errors import from_status
from keyquorum_runtime.rpc.unverified import UnverifiedValue, to_verify


def share_in(message: ReleaseAnswer, custodian: str) -> CustodianAnswer:
    """The sealed share in a message of ``custodian``, NOT VERIFIED."""
    share = message.share
    return CustodianAnswer(custodian, share.key_id, share.epoch, share.window, share.sealed, share.signature)


def take_event(answers: Answers, claimed: UnverifiedValue[AnswerEvent]) -> bool:
    """Give ``answers`` the event's leaf, and its shares and refusals. Returns whether it had a share."""
    event = to_verify(claimed)
    shares = [_take(answers, each) for each in (event, *event.more)]
    return any(shares)


def _take(answers: Answers, event: AnswerEvent) -> bool:
    if event.leaf:
        answers.take_entry(event.leaf, event.leaf_proof)
    outcome = event.answer.WhichOneof("outcome")
    if outcome == "share":
        answers.take(share_in(event.answer, event.answer.custodian), event.window_statement)
    elif outcome == "refusal":
        answers.take_refusal(event.answer.custodian, from_status(event.answer.refusal))
    return outcome == "share"
