"""Stores the ledger's size at the end of each retired epoch's grace period.

:mod:`keyquorum_custodian.decide.release.job_starts` has the rule that uses it.
"""

from __future__ import annotations

from keyquorum_custodian.decide.release.job_starts import LATE, START_GRACE, StartRule
from keyquorum_custodian.keys.epochs import EpochsInUse
from keyquorum_custodian.keystore.database import number
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.ledger.changes import LedgerChanges
from keyquorum_custodian.ledger.witness import Witness


class JobStarts(StartRule):
    """Checks when jobs began, with the data of one custodian. Use it from the keystore's thread only."""

    def __init__(self, keystore: Keystore, epochs: EpochsInUse, witness: Witness, changes: LedgerChanges) -> None:
        StartRule.__init__(self, changes, witness)
        self._keystore = keystore
        self._epochs = epochs
        self._closed = {
            (str(key_id), number(epoch)): (str(log), number(size))
            for key_id, epoch, log, size in keystore.select("SELECT key_id, epoch, log, size FROM closed_epochs")
        }
        late = keystore.select("SELECT key_id, epoch FROM closed_epochs WHERE late")
        self._closed_late = {(str(key_id), number(epoch)) for key_id, epoch in late}
        self._version = -1
        self._open: dict[tuple[str, int], int] = {}
        """The retired epochs that are not in ``_closed``, with the ends of their grace periods."""
        witness.on_vouched.append(self._close)

    def _answered(self, job_id: str, deadline: int) -> bool:
        return bool(
            self._keystore.select("SELECT 1 FROM leases WHERE job_id = ? AND granted_at <= ? LIMIT 1", job_id, deadline)
        ) or self._keystore.released_to_owner(job_id, deadline)

    def _close(self, size: int, time: int) -> None:
        """Store ``size`` for each epoch whose grace period was over when a quorum cosigned a tree of that size."""
        if self._version != self._epochs.version:
            self._version = self._epochs.version
            self._open = {
                (held.key_id, held.epoch): held.retired_at + START_GRACE
                for held in self._epochs.all()
                if held.retired_at is not None and (held.key_id, held.epoch) not in self._closed
            }
        over = [where for where, end in self._open.items() if time > end]
        if not over:
            return
        closed = self._witness.log, size
        # A coordinator could cut this custodian off after the rotation, and enter jobs with false times meanwhile.
        # It can still withhold the leaves here, so only a release looks for the certificate.
        late = {where for where in over if time > self._open[where] + LATE}
        with self._keystore.transaction():
            for where in over:
                row = *where, *closed, int(where in late)
                self._keystore.change("INSERT OR IGNORE INTO closed_epochs VALUES (?, ?, ?, ?, ?)", *row)
        self._closed |= dict.fromkeys(over, closed)
        self._closed_late |= late
        for where in over:
            del self._open[where]
