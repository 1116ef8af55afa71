"""One open question of a kind to this custodian's admin. A new question replaces the one before it."""

from __future__ import annotations

from collections.abc import Sequence

from keyquorum_core.encoding.transcript import H
from keyquorum_custodian.decide.ceremonies.approval import APPROVED
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.trust.approvals import AdminApprovals


class AdminRequests:
    """Used from the keystore's thread, outside a transaction. Its methods raise ``STORAGE``."""

    def __init__(self, keystore: Keystore, approvals: AdminApprovals, kind: str) -> None:
        self._keystore = keystore
        self._approvals = approvals
        self._kind = kind
        pending = (each for each in keystore.approvals() if each.kind == kind and not each.decision)
        self.open = next((each.request_id for each in pending), "")
        """The id of the last request, until it is withdrawn."""

    def approved(self, about: Sequence[str], lines: Sequence[str]) -> bool:
        """Whether the operator has approved the request that ``about`` identifies. Asks with ``lines`` if it is new."""
        subject = H("keyquorum/v1/transition", self._kind.encode(), *(each.encode() for each in about)).hex()
        request_id = subject[:32]
        if request_id != self.open:
            self.withdraw()
        self.open = request_id
        row = self._keystore.approval_of(request_id, subject)
        if row is None:
            with self._keystore.transaction():
                self._approvals.ask(request_id, self._kind, subject, "the ledger", lines)
        return row is not None and row.decision == APPROVED

    def withdraw(self) -> None:
        """End the open request. It is asked anew if its cause returns. Only the admin's decision stays on record."""
        if self.open:
            with self._keystore.transaction():
                self._approvals.forget(self.open)
            self.open = ""
