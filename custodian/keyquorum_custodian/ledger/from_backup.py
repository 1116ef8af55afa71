"""What a restored custodian knows of the ledger from its backup (docs/spec/backup.md).

It judges all changes again when it reads the ledger. Until then it keeps those of its backup as a log of their own, so
that a coordinator which has lost them gets them back, and a new log cannot leave out the decided ones.
"""

from __future__ import annotations

from typing import Final

from keyquorum_core.changes.rules import NO_HISTORY, next_history
from keyquorum_core.entries.types import ChangeEntry
from keyquorum_custodian.keystore.database import blob
from keyquorum_custodian.keystore.store import Keystore

BACKUP_LOG: Final = "backup"
"""The name of that log in the table ``changes``. Its leaves are numbered without gaps."""
_DECIDED: Final = "backup-decided"
_LOST_BEFORE: Final = "history-lost-before"
_LAST: Final = "SELECT history FROM changes WHERE log = ? AND leaf_index < ? ORDER BY leaf_index DESC LIMIT 1"


def keep_change(keystore: Keystore, position: int, leaf: bytes, *, is_committed: bool) -> None:
    """Store the backup's next change leaf. Call this inside a transaction."""
    change = ChangeEntry.parse(leaf)
    history = next_history(_history(keystore, position), leaf)
    row = BACKUP_LOG, position, leaf, change.content_sha256, history, change.time
    keystore.change("INSERT INTO changes VALUES (?, ?, ?, ?, '', ?, ?)", *row)
    if is_committed:
        _put(keystore, _DECIDED, position + 1)


def committed_in_backup(keystore: Keystore) -> tuple[int, str]:
    """How many of the backup's changes were decided, and their history."""
    count = _get(keystore, _DECIDED)
    return count, _history(keystore, count)


def lost_before(keystore: Keystore) -> int:
    """The unix time before which the ledger can lack changes, because they were lost with all who knew them. Or 0."""
    return _get(keystore, _LOST_BEFORE)


def note_loss(keystore: Keystore, before: int) -> None:
    """Raise :func:`lost_before`. Call this inside a transaction."""
    _put(keystore, _LOST_BEFORE, max(before, lost_before(keystore)))


def _history(keystore: Keystore, count: int) -> str:
    rows = keystore.select(_LAST, BACKUP_LOG, count)
    return str(rows[0][0]) if rows else NO_HISTORY


def _get(keystore: Keystore, name: str) -> int:
    rows = keystore.select("SELECT value FROM meta WHERE name = ?", name)
    return int.from_bytes(blob(rows[0][0]), "big") if rows else 0


def _put(keystore: Keystore, name: str, value: int) -> None:
    keystore.put_meta(name, value.to_bytes(8, "big"))
