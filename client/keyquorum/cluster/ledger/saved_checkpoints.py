"""Checkpoints that an auditor saved after verifying them. A new log may have continued their log since then."""

from __future__ import annotations

from dataclasses import dataclass

from keyquorum_core.entries.successor_ledger import follow_successor_ledger
from keyquorum_core.entries.types import SuccessorLedgerEntry
from keyquorum_core.ledger.checkpoints import Checkpoint
from keyquorum_core.ledger.log_trust import LogTrust
from keyquorum_core.ledger.notes import parse_note


@dataclass(frozen=True, slots=True)
class Saved:
    """A saved checkpoint. ``continued``: it is from another log than the one that the roster names now."""

    checkpoint: Checkpoint
    continued: bool

    @property
    def past(self) -> Checkpoint | None:
        """The checkpoint, if the roster's log must extend it."""
        return None if self.continued else self.checkpoint

    def follow(self, first_leaf: bytes) -> SuccessorLedgerEntry | None:
        """Check that the log with this first leaf continues the saved one. Returns None if it is the same log. Raises
        the errors of :func:`follow_successor_ledger`."""
        return follow_successor_ledger(first_leaf, self.checkpoint) if self.continued else None


def open_saved(data: bytes, trust: LogTrust) -> Saved:
    """Read a saved checkpoint, and verify the log's signatures if it is the roster's log.

    The roster does not have the keys of a log before that. The auditor verified that checkpoint when it saved it.
    Raises the errors of :meth:`LogTrust.open`.
    """
    checkpoint = Checkpoint.parse(parse_note(data, "a saved checkpoint").text)
    if checkpoint.origin != trust.log.origin:
        return Saved(checkpoint, continued=True)
    return Saved(trust.open(data).checkpoint, continued=False)
