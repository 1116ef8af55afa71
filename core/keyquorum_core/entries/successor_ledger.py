"""Follows a log that continues another one (docs/spec/ledger.md, "Successor ledgers").

If a log has lost leaves permanently, the operators sign a roster that names a new log. The new log's first leaf names
the last cosigned checkpoint of the old one. A reader that followed the old log compares this with what it saw.
"""

from __future__ import annotations

from keyquorum_core.entries.types import SuccessorLedgerEntry
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.ledger.checkpoints import Checkpoint
from keyquorum_core.ledger.log_keys import LogKeys, log_name, origin_digest


def continue_from(log: LogKeys, last: Checkpoint, now: int) -> SuccessorLedgerEntry:
    """The first leaf of a log that continues ``log`` after its last cosigned checkpoint. ``now`` is in unix seconds."""
    return SuccessorLedgerEntry(
        origin_sha256=origin_digest(log.origin),
        keys_sha256=log_name(log),
        size=last.size,
        root_sha256=last.root.hex(),
        time=now,
    )


def follow_successor_ledger(first_leaf: bytes, seen: Checkpoint) -> SuccessorLedgerEntry:
    """Check that the log with this first leaf continues the log of ``seen``, the newest checkpoint that a reader saw.

    If ``size`` in the leaf is larger than that of ``seen``, the old log had more leaves than the reader saw, and only a
    copy of them could show that they are consistent. Raises :class:`RefusedError`: ``LEDGER_ORIGIN`` if this is no
    continuation of that log, ``LEDGER_ROLLBACK`` if it leaves out leaves that the reader saw, and ``LEDGER_FORK`` if it
    names another root.
    """
    try:
        leaf = SuccessorLedgerEntry.parse(first_leaf)
    except KeyquorumError:
        raise RefusedError(
            Reason.LEDGER_ORIGIN,
            f"this log does not continue {seen.origin}",
            expected="a first entry of the type `continuation`",
            actual="another entry",
            next_step="Ask the operators why the roster names a new log. Keep your copies of the old one.",
        ) from None
    if leaf.origin_sha256 != origin_digest(seen.origin):
        raise RefusedError(
            Reason.LEDGER_ORIGIN,
            f"this log continues another log than {seen.origin}",
            expected=f"origin_sha256 {origin_digest(seen.origin)}",
            actual=leaf.origin_sha256,
            next_step="Ask the operators for the log in between.",
        )
    if leaf.size < seen.size:
        raise RefusedError(
            Reason.LEDGER_ROLLBACK,
            f"the new log leaves out {seen.size - leaf.size} entries of {seen.origin} that you saw",
            expected=f"{seen.size} entries or more",
            actual=f"{leaf.size} entries",
            next_step="Keep both checkpoints, and your copy of the entries if you have one. Ask the operators.",
        )
    if leaf.size == seen.size and leaf.root_sha256 != seen.root.hex():
        raise RefusedError(
            Reason.LEDGER_FORK,
            f"the new log continues another history of {seen.origin} than you saw",
            expected=f"root {seen.root.hex()} at {seen.size}",
            actual=f"root {leaf.root_sha256}",
            next_step="Keep both checkpoints: together they prove the fork. Ask the operators.",
        )
    return leaf
