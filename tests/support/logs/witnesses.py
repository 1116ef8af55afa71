"""A committee with an independent witness, and the outcomes of a release."""

from __future__ import annotations

from keyquorum_protos.v1 import coordinator_pb2 as pb
from tests.support.scenes.transitions import add_witness, next_roster, vouch


def outcomes(events: list[pb.AnswerEvent]) -> dict[str, str]:
    return {event.answer.custodian: event.answer.WhichOneof("outcome") or "" for event in events}


def with_witness(committee):
    witnesses = (add_witness(committee),)
    next_roster(committee, witnesses=witnesses)
    vouch(committee, keys=["w1"])
    return witnesses


def reopen(committee):
    for name in committee.ids:
        committee.open(name, shown=False)
