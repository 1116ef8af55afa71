"""Converts questions about the ledger's changes to and from their messages."""

from __future__ import annotations

from keyquorum_core.changes.statement import Question
from keyquorum_protos.v1 import changes_pb2 as pb


def question_message(question: Question) -> pb.Question:
    return pb.Question(
        nonce=question.nonce,
        topics=question.topics,
        changes=question.changes,
        history=question.history,
        keys=question.keys,
        subject=question.subject,
        owner=question.owner,
        status=question.status,
        outlook=question.outlook,
        known_lists=question.known_lists,
    )


def read_question(message: pb.Question) -> Question:
    """Raises :class:`MalformedError`."""
    return Question(
        message.nonce,
        tuple(message.topics),
        tuple(message.changes),
        message.history,
        keys=tuple(message.keys),
        status=message.status,
        outlook=message.outlook,
        subject=message.subject,
        owner=message.owner,
        known_lists=tuple(message.known_lists),
    )
