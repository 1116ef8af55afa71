"""Keeps one open question of a kind for this custodian's admin. A new question replaces the one before it."""

from __future__ import annotations

from collections.abc import Sequence

from keyquorum_core.encoding.transcript import H
from keyquorum_custodian.decide.ceremonies.approval import APPROVED
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.trust.approvals import AdminApprovals


class AdminRequests:
    """Use it only from the keystore's thread, outside a transaction. Its methods raise ``STORAGE``."""

    def __init__(self, keystore: Keystore, approvals: AdminApprovals, kind: str) -> None:
        self._keystore = keystore
        self._approvals = approvals
        self._kind = kind
        pending = (request for request in keystore.approvals() if request.kind == kind and not request.decision)
        self.open = next((request.request_id for request in pending), "")
        """The id of the last request, until it is withdrawn."""

    def approved(self, about: Sequence[str], lines: Sequence[str]) -> bool:
        """Return whether the admin has approved the request that ``about`` identifies.

        Asks with ``lines`` if it is new.
        """
        subject = H("keyquorum/v1/transition", self._kind.encode(), *(part.encode() for part in about)).hex()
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
        """Withdraw the open request.

        The admin is asked again if its cause returns. Only the admin's decision stays on record.
        """
        if self.open:
            with self._keystore.transaction():
                self._approvals.forget(self.open)
            self.open = ""
