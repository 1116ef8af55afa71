"""Counts the runs of grants in the ledger (docs/spec/grant.md, "Runs").

Custodians cannot count their own releases instead: a coordinator would ask another quorum for each run. The ledger
gives all custodians the same order of runs. The count is not in backups, because a custodian reads the ledger again.
"""

from __future__ import annotations

from typing import Protocol

from keyquorum_core.datasets.grant import Grant
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.leaves.types import Run
from keyquorum_custodian.keystore.database import number
from keyquorum_custodian.keystore.store import Keystore

__all__ = ["Runs"]


class _Progress(Protocol):
    """How many leaves are read, and how many of these are decided. ``since`` is when the log replaced another."""

    @property
    def read(self) -> int: ...

    @property
    def decided(self) -> int: ...

    @property
    def since(self) -> int: ...


class Runs:
    """The runs in one log. Used from one thread."""

    def __init__(self, keystore: Keystore, log: str, progress: _Progress) -> None:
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

    def require_left(self, grant: Grant, job_id: str, recipient_sha256: str) -> None:
        """Raises :class:`RefusedError` (``GRANT``) unless this run is, or can be, among the first ``grant.runs``."""
        # A coordinator could continue the ledger without the runs so far.
        if grant.issued_at < self._progress.since:
            raise _refusal(grant, "is older than this ledger, so its runs cannot be counted")
        index = self._index(grant, job_id, recipient_sha256)
        query = "SELECT count(*) FROM grant_runs WHERE log = ? AND grant_id = ? AND leaf_index < ?"
        ((before,),) = self._keystore.select(
            query, self._log, grant.id, self._progress.read if index is None else index
        )
        if number(before) >= grant.runs:
            raise _refusal(grant, f"has no runs left: it allows {grant.runs}")

    def require_decided(self, grant: Grant, job_id: str, recipient_sha256: str) -> None:
        """Raises :class:`RefusedError` (``LEDGER_UNWITNESSED``) unless a decided checkpoint contains this run."""
        index = self._index(grant, job_id, recipient_sha256)
        # A run that is in no leaf would not be counted.
        if index is None:
            raise RefusedError(
                Reason.LEDGER_UNWITNESSED,
                f"the ledger does not show this run of grant {grant.id} yet",
                next_step="Try again. If this repeats while all custodians serve, the coordinator must be upgraded.",
            )
        # Each fork of the ledger would allow all runs again.
        if index >= self._progress.decided:
            raise RefusedError(
                Reason.LEDGER_UNWITNESSED,
                f"too few custodians or witnesses have cosigned this run of grant {grant.id}",
                next_step="A new run needs a deciding set. See who is missing with `keyquorum cluster status`.",
            )

    def _index(self, grant: Grant, job_id: str, recipient_sha256: str) -> int | None:
        """The index of the first leaf of this run."""
        query = "SELECT leaf_index FROM grant_runs WHERE log = ? AND grant_id = ? AND job_id = ? AND recipient = ?"
        rows = self._keystore.select(query, self._log, grant.id, job_id, recipient_sha256)
        return number(rows[0][0]) if rows else None


def _refusal(grant: Grant, why: str) -> RefusedError:
    return RefusedError(Reason.GRANT, f"grant {grant.id} {why}", next_step="Ask the data's owner for another grant.")
