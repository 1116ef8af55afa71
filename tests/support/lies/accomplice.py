"""A corrupt custodian of a stage. It signs whatever supports the lie of the coordinator."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from keyquorum_core.changes.statement import LedgerStatement
from keyquorum_core.crypto.signing import Identity
from keyquorum_protos.v1.changes_pb2 import StateResponse

ACCOMPLICE = "ch-1"


def forge(answer: StateResponse, recorded: Sequence[StateResponse], identity: Identity) -> None:
    """The accomplice repeats its oldest state of each topic, and calls each change in the question decided.

    Only one honest statement stays beside it, so that the two would be a quorum if they agreed."""
    answer.statements.pop("is-1", None)
    if ACCOMPLICE not in answer.statements:
        return
    true, old = LedgerStatement.peek(answer.statements[ACCOMPLICE]), {}
    for each in reversed(recorded):
        answer.contents.update(each.contents)
        if ACCOMPLICE in each.statements:
            old |= {state.tag: state for state in LedgerStatement.peek(each.statements[ACCOMPLICE]).topics}
    topics = [old.get(each.tag, each) for each in true.topics]
    for index, digest in enumerate(true.asked[: len(topics)]):
        topics[index] = replace(topics[index], newest=digest, decided=digest)
    false = replace(true, topics=tuple(topics), applied=true.asked, decided=true.asked, held_back=())
    answer.statements[ACCOMPLICE] = false.sign(identity)
