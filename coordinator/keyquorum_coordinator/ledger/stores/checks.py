"""Checks of the log's stores against each other, and their errors."""

from __future__ import annotations

from keyquorum_coordinator.ledger.stores.entry_store import StoredEntries
from keyquorum_core.errors import Reason, RefusedError, StateError, UnavailableError
from keyquorum_core.ledger.log_keys import SignedCheckpoint
from keyquorum_core.ledger.tile_tree import TileTree
from keyquorum_core.ledger.tiles import Tile


def check_sizes(size: int, stored: StoredEntries) -> None:
    """Raises :class:`StateError` if the leaf store or the checkpoint store was rolled back."""
    if stored.head < size:
        raise StateError(
            Reason.STATE,
            "the ledger's database was rolled back: it has fewer entries than the latest checkpoint",
            expected=f"at least {size} entries",
            actual=f"{stored.head} entries",
            next_step="Restore the database's newest backup. Serving this version would fork the log",
        )
    known = max(stored.checkpointed, stored.tiled)
    if size < known:
        raise StateError(
            Reason.STATE,
            "the ledger's checkpoint store was rolled back: the ledger's database knows a later checkpoint",
            expected=f"a checkpoint of at least {known} entries",
            actual=f"a checkpoint of {size} entries",
            next_step="Restore the newest backup of ledger_checkpoint. Serving this version would fork the log",
        )


def check_root(signed: SignedCheckpoint, tree: TileTree) -> None:
    """Raises :class:`RefusedError` (``LEDGER_FORK``) unless the tree has the root in the checkpoint."""
    size = signed.checkpoint.size
    root = tree.root(size) if size <= tree.size else b""
    if root != signed.checkpoint.root:
        raise RefusedError(
            Reason.LEDGER_FORK,
            "the stored log does not match a checkpoint that it signed",
            expected=f"root {signed.checkpoint.root.hex()} at {size} entries",
            actual=f"root {root.hex()}" if root else f"{tree.size} entries",
            next_step="Restore an older backup of the ledger's database and its checkpoint. If none helps, run"
            " `keyquorum-coordinator ledger continue`; see docs/guides/coordinator/ledger.md",
        )


def busy() -> UnavailableError:
    return UnavailableError(
        Reason.UNAVAILABLE,
        "can't follow the other coordinators: they write to the ledger too fast",
        next_step="Ask again with the same request id",
    )


def tiles_ahead(size: int, tile: Tile) -> StateError:
    """The error if the object store has this tile, which is beyond the latest checkpoint."""
    return StateError(
        Reason.STATE,
        "the ledger's database and its checkpoint were rolled back: the object store is ahead of them",
        expected=f"no tile after the first {size} entries",
        actual=f"a full tile {tile.path}",
        next_step="Restore the newest backups of both. Serving these versions would fork the log",
    )


def not_confirmed() -> UnavailableError:
    """The error while it is not known whether the stores are the newest."""
    return UnavailableError(
        Reason.UNAVAILABLE,
        "the ledger's database was replaced or restarted, so the coordinator first asks the custodians what they know",
        next_step="Try again in a moment with the same request id",
    )


def used_before(number: int, known: bytes, value: bytes) -> StateError:
    """The error if the request id of leaf ``number`` comes with another leaf. Both hashes are leaf hashes."""
    return StateError(
        Reason.EXISTS,
        "this request id was already used for another entry",
        expected=f"the entry at {number}, hash {known.hex()}",
        actual=f"hash {value.hex()}",
        next_step="Use a new request id for each entry",
    )
