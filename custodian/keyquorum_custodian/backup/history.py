"""The part of a backup that brings the ledger back if the coordinator has lost it too (docs/spec/backup.md)."""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Iterator
from pathlib import Path

from keyquorum_core.backup.records import Record, pack_leaves, unpack_leaves
from keyquorum_core.errors import UnavailableError
from keyquorum_core.leaves.types import Change
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.ledger.changes import Changes
from keyquorum_custodian.ledger.copies import FILE, LeafCopies
from keyquorum_custodian.ledger.from_backup import keep_change, note_loss


class History:
    """The changes that a custodian has read until now, and its copies of the first ``size`` leaves. Both are read in
    pieces. ``folder`` is the custodian's."""

    def __init__(self, changes: Changes, folder: Path, size: int) -> None:
        self._changes = changes
        self._copies = folder / FILE
        self._size = size
        self._source = changes.reported_log()
        self._count = changes.count_in(self._source)
        self._decided = changes.decided_count()

    def records(self) -> Iterator[Record]:
        """In the order of the format."""
        if self._changes.lost_before:
            yield Record("loss", {"before": self._changes.lost_before})
        yield from self._change_records()
        # The seeds matter more than a damaged file of copies.
        with contextlib.suppress(UnavailableError):
            yield from self._leaf_records()

    def has_all_leaves(self) -> bool:
        """Whether the copies reach the checkpoint. They follow it by up to a second."""
        with contextlib.suppress(UnavailableError), contextlib.closing(LeafCopies(self._copies)) as copies:
            return copies.range(self._changes.log)[1] >= self._size
        return False

    def _change_records(self) -> Iterator[Record]:
        position = 0
        while leaves := self._changes.leaves(position, self._source)[: self._count - position]:
            for leaf in leaves:
                yield Record("change", {"decided": int(position < self._decided), "position": position}, leaf)
                yield Record("content", {}, self._changes.content_of_leaf(Change.parse(leaf).content_sha256))
                position += 1

    def _leaf_records(self) -> Iterator[Record]:
        if not self._copies.exists():
            return
        log = self._changes.log
        with contextlib.closing(LeafCopies(self._copies)) as copies:
            first = 0
            # The oldest copies can be deleted meanwhile.
            while (first := max(first, copies.range(log)[0])) < self._size:
                leaves = copies.read(log, first)[: self._size - first]
                if not leaves:
                    return
                yield Record("leaves", {"first": first, "log": log}, pack_leaves(leaves))
                first += len(leaves)


def restore_history(store: Keystore, folder: Path, record: Record) -> None:
    """Store a checked record, if it is one of :class:`History`. Call this inside the transaction."""
    match record.kind:
        case "loss":
            note_loss(store, record.number("before"))
        case "change":
            keep_change(store, record.number("position"), record.data, is_decided=bool(record.number("decided")))
        case "content":
            sha256 = hashlib.sha256(record.data).hexdigest()
            store.change("INSERT OR IGNORE INTO change_contents VALUES (?, ?)", sha256, record.data)
        case "leaves":
            with contextlib.closing(LeafCopies(folder / FILE)) as copies:
                copies.keep(record.text("log"), record.number("first"), unpack_leaves(record.data))
