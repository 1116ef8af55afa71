"""The part of a backup that brings the ledger back if the coordinator has lost it too (docs/spec/backup.md)."""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Iterator
from pathlib import Path

from keyquorum_core.backup.records import BackupBodyRecord, pack_entries, unpack_entries
from keyquorum_core.entries.types import ChangeEntry
from keyquorum_core.errors import UnavailableError
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.ledger.changes import LedgerChanges
from keyquorum_custodian.ledger.copies import FILE, EntryCopies
from keyquorum_custodian.ledger.from_backup import keep_change, note_loss


class History:
    """The changes that a custodian has read until now, and its copies of the first ``size`` leaves. Both are read in
    pieces. ``folder`` is the custodian's."""

    def __init__(self, changes: LedgerChanges, folder: Path, size: int) -> None:
        self._changes = changes
        self._copies = folder / FILE
        self._size = size
        self._source = changes.reported_log()
        self._count = changes.count_in(self._source)
        self._decided = changes.committed_count()

    def records(self) -> Iterator[BackupBodyRecord]:
        """In the order of the format."""
        if self._changes.lost_before:
            yield BackupBodyRecord("loss", {"before": self._changes.lost_before})
        yield from self._change_records()
        # The seeds matter more than a damaged file of copies.
        with contextlib.suppress(UnavailableError):
            yield from self._entry_records()

    def has_all_entries(self) -> bool:
        """Whether the copies reach the checkpoint. They follow it by up to a second."""
        with contextlib.suppress(UnavailableError), contextlib.closing(EntryCopies(self._copies)) as copies:
            return copies.range(self._changes.log)[1] >= self._size
        return False

    def _change_records(self) -> Iterator[BackupBodyRecord]:
        position = 0
        while leaves := self._changes.leaves(position, self._source)[: self._count - position]:
            for leaf in leaves:
                yield BackupBodyRecord("change", {"decided": int(position < self._decided), "position": position}, leaf)
                yield BackupBodyRecord(
                    "content", {}, self._changes.content_of_entry(ChangeEntry.parse(leaf).content_sha256)
                )
                position += 1

    def _entry_records(self) -> Iterator[BackupBodyRecord]:
        if not self._copies.exists():
            return
        log = self._changes.log
        with contextlib.closing(EntryCopies(self._copies)) as copies:
            first = 0
            # The oldest copies can be deleted meanwhile.
            while (first := max(first, copies.range(log)[0])) < self._size:
                leaves = copies.read(log, first)[: self._size - first]
                if not leaves:
                    return
                yield BackupBodyRecord("leaves", {"first": first, "log": log}, pack_entries(leaves))
                first += len(leaves)


def restore_history(store: Keystore, folder: Path, record: BackupBodyRecord) -> None:
    """Store a checked record, if it is one of :class:`History`. Call this inside the transaction."""
    match record.kind:
        case "loss":
            note_loss(store, record.number("before"))
        case "change":
            keep_change(store, record.number("position"), record.data, is_committed=bool(record.number("decided")))
        case "content":
            sha256 = hashlib.sha256(record.data).hexdigest()
            store.change("INSERT OR IGNORE INTO change_contents VALUES (?, ?)", sha256, record.data)
        case "leaves":
            with contextlib.closing(EntryCopies(folder / FILE)) as copies:
                copies.keep(record.text("log"), record.number("first"), unpack_entries(record.data))
