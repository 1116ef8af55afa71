"""Requests to this custodian's own operator, and the operator's decisions.

A request has the digest of the plan or statement to approve, and a description of the changes. The operator's decision
names this digest, so that an operator can only approve what the request showed. Requests survive a restart. A decision
is final. Ceremonies, restores and returns of restored custodians use such requests.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable

from keyquorum_core.encoding.transcript import H
from keyquorum_core.errors import Reason, RefusedError, StateError
from keyquorum_custodian.config import AUTOMATIC
from keyquorum_custodian.decide.ceremonies.approval import APPROVED, REJECTED, require_approved
from keyquorum_custodian.decide.records import ApprovalRow
from keyquorum_custodian.decide.replacements import shared_sentence
from keyquorum_custodian.keystore.store import Keystore


class AdminApprovals:
    """The requests and decisions of one custodian.

    ``automatic`` are the categories that need no approval. ``clock`` returns unix seconds. ``as_of_now`` brings
    a request's description up to date.
    """

    def __init__(
        self,
        keystore: Keystore,
        automatic: Collection[str],
        clock: Callable[[], float],
        as_of_now: Callable[[ApprovalRow], ApprovalRow] = lambda row: row,
    ) -> None:
        self._as_of_now = as_of_now
        self._keystore = keystore
        self._automatic = frozenset(automatic)
        self._clock = clock
        self.postponed: set[str] = set()
        """The requests that are not listed, because a later one is going to include them."""

    def automatic(self, kind: str) -> bool:
        """Whether requests of this kind need no approval."""
        return kind in self._automatic and kind in AUTOMATIC

    def ask(self, request_id: str, kind: str, subject: str, asked_by: str, difference: Iterable[str]) -> None:
        """Store a request for the operator. Call this inside a transaction."""
        row = ApprovalRow(request_id, kind, subject, asked_by, tuple(difference), int(self._clock()))
        self._keystore.ask_approval(row)

    def require(self, request_id: str, subject: str) -> None:
        """See :func:`require_approved`."""
        require_approved(self._keystore.approval(request_id), request_id, subject)

    def pending(self) -> tuple[ApprovalRow, ...]:
        """The requests without a decision, oldest first."""
        rows = (row for row in self._keystore.approvals() if not row.decision and row.request_id not in self.postponed)
        return tuple(map(self._as_of_now, rows))

    def has_approved(self, line: str) -> bool:
        """Whether the admin has approved a request that showed exactly this line."""
        query = "SELECT 1 FROM approvals, json_each(difference) WHERE decision = ? AND value = ? LIMIT 1"
        return bool(self._keystore.select(query, APPROVED, line))

    def keep_approved(self, kind: str, asked_by: str, line: str) -> None:
        """Record that the admin has approved this line in another place. Raises ``STORAGE``."""
        if self.has_approved(line):
            return
        subject = H("keyquorum/v1/transition", kind.encode(), line.encode()).hex()
        with self._keystore.transaction():
            self.ask(subject[:32], kind, subject, asked_by, [line])
            self._keystore.decide_approval(subject[:32], APPROVED, int(self._clock()))

    def decide(self, request_id: str, subject: str, *, approve: bool) -> ApprovalRow:
        """Store the operator's decision. ``subject`` is the digest that the operator saw. The same decision can be
        repeated.

        Raises ``NOT_FOUND``, ``APPROVAL`` (the request has another subject, or already the opposite decision),
        ``STORAGE``.
        """
        row = self._keystore.approval(request_id)
        if row is None:
            raise StateError(
                Reason.NOT_FOUND, "unknown request", expected="a pending request", actual=ascii(request_id[:64])
            )
        if row.subject != subject:
            raise RefusedError(
                Reason.APPROVAL,
                "the request is not the one that the operator looked at",
                expected=row.subject,
                actual=ascii(subject[:64]),
                next_step="List the pending requests again.",
            )
        decision = APPROVED if approve else REJECTED
        if row.decision and row.decision != decision:
            raise StateError(
                Reason.APPROVAL, f"the request was already {row.decision}", expected="pending", actual=row.decision
            )
        if not row.decision:
            with self._keystore.transaction():
                for covered in self._covered_by(row) if approve else ():
                    self._keystore.decide_approval(covered, decision, int(self._clock()))
                self._keystore.decide_approval(request_id, decision, int(self._clock()))
        return row

    def _covered_by(self, approved: ApprovalRow) -> list[str]:
        """The ids of the other pending requests that need no decision after this one is approved."""
        sentence = shared_sentence(approved.kind, approved.difference)
        others = (row for row in self._keystore.approvals() if not row.decision and row != approved)
        return [row.request_id for row in others if sentence and shared_sentence(row.kind, row.difference) == sentence]

    def forget(self, request_id: str) -> None:
        """Delete a pending request, so that it can be asked again later. Call this inside a transaction."""
        self._keystore.change("DELETE FROM approvals WHERE request_id = ? AND decision = ''", request_id)

    def withdraw(self, request_id: str, subject: str) -> None:
        """Reject a pending request that can never be needed again. Call this inside a transaction."""
        row = self._keystore.approval_of(request_id, subject)
        if row is not None and not row.decision:
            self._keystore.decide_approval(request_id, REJECTED, int(self._clock()))
