"""Decides whether a change is valid or rejected, using only the ledger entries before it (docs/spec/changes.md).

A custodian's own signers, thresholds and review determine what it releases, but never whether a change is valid.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from keyquorum_core.ceremony.make import CERTIFICATE_TYPE
from keyquorum_core.changes import (
    cancellations,
    commit_declarations,
    epochs,
    handover,
    operators_lists,
    owners,
    transfers,
    waiting,
)
from keyquorum_core.changes.state import Effect, LedgerState, require_in_time, require_predecessor, roster_in_force
from keyquorum_core.changes.topics import ROSTER, UPGRADED, Topic, document_topic
from keyquorum_core.crypto.signing import peek_type
from keyquorum_core.encoding.transcript import H
from keyquorum_core.entries.types import ChangeEntry
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError
from keyquorum_core.migration import epoch_lists, revocation_lists
from keyquorum_core.operators.bulletin import (
    CHANGE_TYPE,
    MAX_BULLETIN_ENVELOPE,
    Bulletin,
    peek_bulletin,
    verify_bulletin,
)
from keyquorum_core.operators.roster import ROSTER_TYPE_3, peek_roster, peek_roster_payload
from keyquorum_core.operators.succession import open_successor, require_consent

MAX_CONTENT: Final = MAX_BULLETIN_ENVELOPE
NO_HISTORY: Final = H("keyquorum/v1/change-history").hex()
"""The history of a ledger without changes."""
WAITING_KINDS: Final = frozenset({transfers.KIND, epochs.EPOCH})
"""The kinds of ledger entry whose changes can have a waiting period."""
WHEN_OVER: Final[dict[str, waiting.Ending]] = {
    transfers.KIND: transfers.end_period,
    owners.Notice.KIND: lambda change, state: owners.Notice.read(change).end_period(state),
}
"""For each kind of change, the function that gives its effect at the end of its waiting period."""


@dataclass(frozen=True, slots=True)
class Named:
    """The topic and the payload's digest of a change, NOT VERIFIED."""

    topic: Topic
    digest: str


def next_history(history: str, leaf: bytes) -> str:
    """Return the running hash of all changes after one more entry. It is the same in a log that enters them again."""
    return H("keyquorum/v1/change-history", bytes.fromhex(history), leaf).hex()


def name_of(content: bytes) -> Named:
    """Return the unverified topic and digest of a document. Raises :class:`MalformedError` if it cannot be a change."""
    return _rule(content).name(content)


def ledger_entry_of(content: bytes, now: int) -> ChangeEntry:
    """Return the ledger entry for a document. Raises :class:`MalformedError`."""
    topic = name_of(content).topic
    return ChangeEntry(
        kind=topic.kind, topic_sha256=topic.tag, content_sha256=hashlib.sha256(content).hexdigest(), time=now
    )


def judge(leaf: ChangeEntry, content: bytes, state: LedgerState) -> Effect:
    """Return the effect of a change. ``content`` must match the entry's digest, and ``state.time`` must include the
    entry's time.

    Raises a :class:`KeyquorumError` with the reason if the change is rejected.
    """
    effect = _rule(content).judge(content, state)
    # Otherwise a coordinator could hide from auditors what was changed.
    if (leaf.kind, leaf.topic_sha256) != (effect.topic.kind, effect.topic.tag):
        raise RefusedError(Reason.LEAF, "the entry names another topic than its change")
    return effect


def effect_of(
    leaf: ChangeEntry, content: bytes, state: LedgerState, has_change: Callable[[str], bool]
) -> Effect | KeyquorumError:
    """Return the effect of the next change, or the reason for its rejection. Custodians and the coordinator both use
    this.

    ``has_change`` says whether an earlier valid change has this digest. Raises only ``STORAGE``.
    """
    try:
        effect = judge(leaf, content, state)
    except KeyquorumError as error:
        if error.reason is Reason.STORAGE:  # a storage failure says nothing about the change
            raise
        return error
    # A change that needs no predecessor could be replayed.
    if has_change(effect.digest):
        return RefusedError(Reason.EXISTS, "the ledger has this change already")
    return effect


# -- rosters -----------------------------------------------------------------------------------------------------------


def _name_roster(content: bytes) -> Named:
    return Named(ROSTER, peek_roster(content).digest)


def _judge_roster(content: bytes, state: LedgerState) -> Effect:
    if state.roster is not None:
        # An invented quorum rule can take a second to parse, and each new custodian would have to.
        require_consent(content, state.roster)
        roster = open_successor(content, state.roster)
        return Effect(ROSTER, roster.digest, str(roster.version))
    digest = hashlib.sha256(peek_roster_payload(content)).hexdigest()
    # Each custodian's own roster names this digest, so the first roster needs no signature.
    if digest != state.cluster_id:
        raise RefusedError(
            Reason.ROSTER, "this is not the cluster's first roster", expected=state.cluster_id, actual=digest
        )
    roster = peek_roster(content)
    return Effect(ROSTER, roster.digest, str(roster.version), {UPGRADED: ""} if roster.version > 1 else {})


# -- bulletins ---------------------------------------------------------------------------------------------------------


def operators_topic(change: Bulletin) -> Topic[int]:
    """Return the topic of a change that operators sign."""
    if change.kind == "policy" and change.body.get("seat") == "coordinator":
        return document_topic(change.kind, "coordinator")
    return document_topic(change.kind)


def _name_bulletin(content: bytes) -> Named:
    change = peek_bulletin(content)
    if change.kind in owners.KINDS:
        return Named(owners.KINDS[change.kind].read(change).topic, change.digest)
    if change.kind == revocation_lists.KIND:
        return Named(revocation_lists.RevocationList.read(change).topic, change.digest)
    if change.kind == epoch_lists.KIND:
        return Named(epoch_lists.OldEpochs.read(change).topic, change.digest)
    if change.kind == epochs.ERASURE:
        return Named(epochs.Erasure.read(change).topic, change.digest)
    if change.kind == cancellations.KIND:
        return Named(cancellations.Cancellation.read(change).topic, change.digest)
    if change.kind == handover.KIND:
        return Named(handover.topic_of(change), change.digest)
    if change.kind == transfers.KIND:
        return Named(transfers.OwnerTransfer.read(change).topic, change.digest)
    if change.kind == transfers.ACCEPTANCE:
        return Named(transfers.Acceptance.read(change).topic, change.digest)
    if change.kind == waiting.KIND:
        return Named(waiting.Waited.read(change).topic, change.digest)
    if change.kind == commit_declarations.KIND:
        return Named(commit_declarations.CommitDeclaration.read(change).topic, change.digest)
    return Named(operators_topic(change), change.digest)


def _judge_bulletin(content: bytes, state: LedgerState) -> Effect:
    change = peek_bulletin(content)
    # A pilot cluster can have the same name, operators and owners.
    if change.cluster_id != state.cluster_id:
        raise RefusedError(
            Reason.BULLETIN, "the change is for another cluster", expected=state.cluster_id, actual=change.cluster_id
        )
    if change.kind in owners.KINDS:
        return owners.judge_owners(content, state)
    if change.kind == revocation_lists.KIND:
        return revocation_lists.judge_list(content, state)
    if change.kind == epoch_lists.KIND:
        return epoch_lists.judge_list(content, state)
    if change.kind == epochs.ERASURE:
        return epochs.judge_erasure(content, state)
    if change.kind == cancellations.KIND:
        return cancellations.judge_cancellation(content, state)
    if change.kind == handover.KIND:
        return handover.judge_handover(content)
    if change.kind == transfers.KIND:
        return transfers.judge_transfer(content, state)
    if change.kind == transfers.ACCEPTANCE:
        return transfers.judge_acceptance(content, state)
    if change.kind == waiting.KIND:
        return waiting.judge_waited(content, state, WHEN_OVER)
    if change.kind == commit_declarations.KIND:
        return commit_declarations.judge_committed(content, state)
    return _judge_operators(content, change, state)


def _judge_operators(content: bytes, change: Bulletin, state: LedgerState) -> Effect:
    # These topics have documents and rules of their own.
    if change.kind in _RESERVED:
        raise RefusedError(Reason.BULLETIN, f"a {change.kind} is not a bulletin")
    roster = roster_in_force(state)
    topic = operators_topic(change)
    # The operators of an earlier roster have no authority any more.
    verify_bulletin(
        content, change.kind, roster.operator_identities(), roster.operator_threshold, cluster=roster.cluster
    )
    require_predecessor(change, state.newest(topic))
    require_in_time(change, state)
    operators_lists.require_entries_retained(change, state)
    return Effect(topic, change.digest, str(change.version), operators_lists.derived_entries_of(change, state))


# -- the table ---------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class _Rule:
    name: Callable[[bytes], Named]
    judge: Callable[[bytes, LedgerState], Effect]


_RULES: Final = {
    ROSTER_TYPE_3: _Rule(_name_roster, _judge_roster),
    CERTIFICATE_TYPE: _Rule(lambda content: Named(*epochs.name_certificate(content)), epochs.judge_certificate),
    CHANGE_TYPE: _Rule(_name_bulletin, _judge_bulletin),
}
_RESERVED: Final = frozenset({epochs.KEY, epochs.EPOCH, ROSTER.kind})


def _rule(content: bytes) -> _Rule:
    payload_type = peek_type(content, "change", MAX_CONTENT)
    if payload_type not in _RULES:
        raise MalformedError(Reason.UNSUPPORTED, "this document cannot be a change", actual=ascii(payload_type))
    return _RULES[payload_type]
