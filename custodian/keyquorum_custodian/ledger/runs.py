"""Stores the runs of grants that are in the ledger. :mod:`keyquorum_custodian.decide.release.runs` has the rule.

They are not in backups, because a custodian reads the ledger again.
"""

from __future__ import annotations

from keyquorum_core.datasets.grant import Grant
from keyquorum_core.entries.types import Run
from keyquorum_custodian.decide.release.runs import ReadingProgress, RunRule
from keyquorum_custodian.keystore.database import number
from keyquorum_custodian.keystore.store import Keystore


class Runs(RunRule):
    """The runs in one log. Used from one thread."""

    def __init__(self, keystore: Keystore, log: str, progress: ReadingProgress) -> None:
        self._keystore = keystore
        self._log = log
        self._progress = progress

    def count(self, index: int, run: Run) -> None:
        """Store a run, inside the caller's transaction."""
        row = self._log, run.grant_id, run.job_id, run.recipient_sha256, index
        self._keystore.change("INSERT OR IGNORE INTO grant_runs VALUES (?, ?, ?, ?, ?)", *row)

    def total(self) -> int:
        """The number of runs of all grants."""
        return number(self._keystore.select("SELECT count(*) FROM grant_runs WHERE log = ?", self._log)[0][0])

    def _count_before(self, grant: Grant, leaf: int) -> int:
        query = "SELECT count(*) FROM grant_runs WHERE log = ? AND grant_id = ? AND leaf_index < ?"
        return number(self._keystore.select(query, self._log, grant.id, leaf)[0][0])

    def _index(self, grant: Grant, job_id: str, recipient_sha256: str) -> int | None:
        query = "SELECT leaf_index FROM grant_runs WHERE log = ? AND grant_id = ? AND job_id = ? AND recipient = ?"
        rows = self._keystore.select(query, self._log, grant.id, job_id, recipient_sha256)
        return number(rows[0][0]) if rows else None
