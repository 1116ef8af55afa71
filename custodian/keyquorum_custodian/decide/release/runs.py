"""Decides whether a grant that limits its runs has a run left (docs/spec/grant.md, "Runs").

Invariants:

- Runs are counted in the ledger, which gives all custodians the same order. With counts of their own, a coordinator
  would ask another quorum for each run.
- A run gets a share only if its ledger entry is committed, and is among the first that the grant allows.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Protocol

from keyquorum_core.datasets.grant import OLDER_THAN_LEDGER, Grant
from keyquorum_core.errors import Reason, RefusedError


class ReadingProgress(Protocol):
    """How many ledger entries are read, and how many of them are committed.

    ``since`` is when the log replaced another.
    """

    @property
    def read(self) -> int: ...

    @property
    def committed_size(self) -> int: ...

    @property
    def since(self) -> int: ...


class RunRule(ABC):
    """The rule, without the storage of runs."""

    _progress: ReadingProgress

    @abstractmethod
    def _index(self, grant: Grant, job_id: str, recipient_sha256: str) -> int | None:
        """Return the index of this run's first ledger entry."""

    @abstractmethod
    def _count_before(self, grant: Grant, leaf: int) -> int: ...

    def can_count(self, grant: Grant) -> bool:
        """Return whether this ledger has all runs of the grant."""
        return grant.issued_at >= self._progress.since

    def require_left(self, grant: Grant, job_id: str, recipient_sha256: str) -> None:
        """Raises :class:`RefusedError` (``GRANT``) unless this run is, or can be, among the first ``grant.runs``."""
        # A coordinator could continue the ledger without the runs so far.
        if not self.can_count(grant):
            raise RefusedError(
                Reason.GRANT,
                f"grant {grant.id} {OLDER_THAN_LEDGER}",
                next_step="It needs a new signature: the data's owner creates it again, or approves a new request, or"
                " revokes it.",
            )
        index = self._index(grant, job_id, recipient_sha256)
        if self._count_before(grant, self._progress.read if index is None else index) >= grant.runs:
            message = f"grant {grant.id} has no runs left: it allows {grant.runs}"
            raise RefusedError(Reason.GRANT, message, next_step="Ask the data's owner for another grant.")

    def require_committed(self, grant: Grant, job_id: str, recipient_sha256: str) -> None:
        """Raises :class:`RefusedError` (``LEDGER_UNWITNESSED``) unless a committed checkpoint contains this run."""
        index = self._index(grant, job_id, recipient_sha256)
        # A run that is in no ledger entry would not be counted.
        if index is None:
            raise RefusedError(
                Reason.LEDGER_UNWITNESSED,
                f"the ledger does not show this run of grant {grant.id} yet",
                next_step="Try again. If this repeats while all custodians serve, the coordinator must be upgraded.",
            )
        # Each fork of the ledger would allow all runs again.
        if index >= self._progress.committed_size:
            raise RefusedError(
                Reason.LEDGER_UNWITNESSED,
                f"too few custodians or witnesses have cosigned this run of grant {grant.id}",
                next_step="A new run needs a commit quorum. See who is missing with `keyquorum status`.",
            )
