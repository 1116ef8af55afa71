"""The lies that many tests tell on ``scene.wire``. Each lasts until the end of its ``with`` block, or of the test."""

import asyncio
import hashlib
from contextlib import ExitStack
from dataclasses import replace

from keyquorum_core.changes.statement import LedgerStatement
from keyquorum_protos.v1.changes_pb2 import EpochList


def together(*rules):
    """Joins rules, so that one ``with`` block ends them all."""
    stack = ExitStack()
    for rule in rules:
        stack.enter_context(rule)
    return stack


def rewrite_statements(scene, edit):
    """The coordinator edits every answer that has the custodians' statements."""
    return together(*(scene.wire.rewrite(rpc, edit) for rpc in ("Changes/State", "Changes/Enter")))


def is_about_status(answer):
    """Whether an answer of ``Changes/State`` has the statements from which a client builds the cluster's status."""
    return any(LedgerStatement.peek(statement).epochs for statement in answer.statements.values())


def rewrite_status_statements(scene, edit):
    return scene.wire.rewrite("Changes/State", lambda answer: is_about_status(answer) and edit(answer))


def withhold_statements(scene, *names):
    """The coordinator passes on no statement of these custodians."""

    def edit(answer):
        for name in names:
            answer.statements.pop(name, None)

    return rewrite_statements(scene, edit)


def rewrite_stored_data_sets(scene, edit):
    """The coordinator edits every answer that describes one stored data set."""
    return together(*(scene.wire.rewrite(f"DataStore/{rpc}", edit) for rpc in ("Announce", "Complete", "Get")))


def rewrite_epoch_list(scene, name, edit):
    """A malicious custodian edits the list of its epochs, and signs the result."""

    def sign_false_list(signed):
        statement = LedgerStatement.peek(signed.statement)
        if not statement.epochs:
            return
        listed = EpochList.FromString(signed.attachments[1])
        edit(listed)
        signed.attachments[1] = listed.SerializeToString()
        false = replace(statement, epochs=hashlib.sha256(signed.attachments[1]).hexdigest())
        signed.statement = false.sign(scene.committee.nodes[name].identity)

    return together(
        # A custodian does not attach a list that the caller already has.
        scene.wire.rewrite_requests("LedgerCopies/State", lambda question: question.ClearField("known_lists"), at=name),
        scene.wire.rewrite("LedgerCopies/State", sign_false_list, at=name),
    )


def hold_outcome(scene):
    """The coordinator delays the last event of the next ceremony. It sets the first event, and waits for the second."""
    held, release = asyncio.Event(), asyncio.Event()

    async def delay(event):
        if event.step == "done" and not held.is_set():
            held.set()
            await release.wait()

    scene.wire.rewrite("Keys/RunCeremony", delay)
    return held, release
