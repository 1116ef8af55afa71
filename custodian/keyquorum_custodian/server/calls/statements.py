"""Answers a question about the ledger's changes with a signed statement (docs/spec/changes.md, "Statements")."""

from __future__ import annotations

from itertools import islice

from keyquorum_core.changes.rules import NO_HISTORY
from keyquorum_core.changes.statement import MAX_ASKED, MAX_OWNERS, LedgerStatement, Question
from keyquorum_core.errors import RefusedError
from keyquorum_custodian.node import CustodianNode
from keyquorum_custodian.server.calls.subjects import subjects


def state(node: CustodianNode, question: Question) -> LedgerStatement:
    """Raises an error whenever this custodian would not cosign."""
    changes, witness = node.changes, node.witness
    node.restore_state.require_proved()
    witness.require_quiet()
    node.reader.require_complete()
    indexes = {each: index for each in question.changes if (index := changes.index_of(each)) is not None}
    history, decided_time = changes.before(changes.committed_size)
    held_back = {digest for each in changes.held_back for digest in each()}
    # A caller must learn about the changes that it asked for, however many others wait.
    shown = sorted(held_back, key=lambda digest: digest not in indexes)[:MAX_ASKED]
    keys = {each: held for each in question.keys if (held := node.older_epochs.stated(each)) is not None}
    fingerprint, owners = _owner(node, question.owner) if question.owner else ("", ())
    return LedgerStatement(
        cluster_id=changes.cluster_id,
        nonce=question.nonce,
        roster=node.roster_digest,
        ledger_roster="" if changes.roster is None else changes.roster.digest,
        size=node.reader.read,
        decided_size=changes.committed_size,
        time=int(node.clock()),
        decided_at=witness.decided_at,
        max_decision_age=node.config.max_decision_age,
        ledger_time=changes.time,
        decided_time=decided_time,
        history=history,
        knows=question.history if changes.knows(question.history) else "",
        knows_decided=changes.knows(question.history or NO_HISTORY, changes.committed_size),
        topics=changes.states_of(question.topics),
        asked=question.changes,
        applied=tuple(indexes),
        decided=tuple(each for each, index in indexes.items() if index < changes.committed_size),
        held_back=tuple(sorted(shown)),
        leaving=changes.leaving(),
        subject=question.subject,
        subjects=subjects(node, question.subject),
        owner=question.owner,
        owner_fingerprint=fingerprint,
        owners=owners,
        passed_on=_passed_on(node, question) if fingerprint else "",
        waiting=node.waiting.ends(indexes),
        keys=keys,
        holds=tuple(each for each in keys if node.older_epochs.has_seeds(each)),
    )


def _passed_on(node: CustodianNode, question: Question) -> str:
    return node.gate.checks.rights.passed_on(question.owner, question.topics, node.revocations.current())


def _owner(node: CustodianNode, name: str) -> tuple[str, tuple[str, ...]]:
    """The fingerprint of this owner, or else the names of some that exist."""
    # Callers encrypt to this identity, and a revoked one may be stolen.
    revocations = node.revocations.current()

    def present(name: str) -> str:
        try:
            fingerprint = node.control.identity(name).fingerprint
        except RefusedError:
            return ""
        return "" if node.owners.for_drills(name) or revocations.find("owner", fingerprint) else fingerprint

    if found := present(name):
        return found, ()
    return "", tuple(islice(filter(present, sorted(node.owners.all())), MAX_OWNERS))
