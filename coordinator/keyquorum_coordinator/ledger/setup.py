"""Creates, opens, verifies and restores the log in the stores that the configuration names.

Only ``ledger init`` creates a log. If it is killed, it can be run again: the checkpoint is written last. Without a
checkpoint the log can't be served, and with one it can't be created again.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator, Sequence

from keyquorum_coordinator.config import CoordinatorConfig
from keyquorum_coordinator.ledger.log import TransparencyLog
from keyquorum_coordinator.ledger.restoring.auditors_copy import AuditorsCopy
from keyquorum_coordinator.ledger.signing_key import LOG_VKEY, load_log_key
from keyquorum_coordinator.ledger.stores.checkpoint_store import CheckpointStore
from keyquorum_coordinator.ledger.stores.checks import check_root, check_sizes
from keyquorum_coordinator.ledger.stores.edge import Addition, Edge
from keyquorum_coordinator.ledger.stores.entry_store import EntryStore
from keyquorum_coordinator.ledger.stores.tile_store import TileObjects, TileStore
from keyquorum_coordinator.storage.objects import open_objects
from keyquorum_core.errors import Reason, RefusedError, StateError
from keyquorum_core.ledger.compact import CompactRange
from keyquorum_core.ledger.log_keys import LogKeys, LogSigner, SignedCheckpoint, bare, open_checkpoint
from keyquorum_core.ledger.replay import Replay
from keyquorum_core.ledger.tile_tree import TileTree
from keyquorum_core.ledger.tiles import Tile

RequestIds = Callable[[Sequence[bytes]], list[bytes | None]]
"""Finds the request ids of recovered leaves, so that none is written twice. Blocking."""


def create_ledger(config: CoordinatorConfig, signer: LogSigner, *, now: int) -> None:
    """Create an empty log with these keys. Raises :class:`StateError`: ``EXISTS`` if it has a checkpoint, ``STATE`` if
    it had one and lost it."""
    with _stores(config, signer.origin) as (leaves, checkpoints, _):
        if checkpoints.exists():
            raise _exists(signer.origin)
        if not leaves.create() and (head := leaves.stored().head):
            raise _lost(f"{head} entries in ledger_database")
        if TileStore(open_objects(config.ledger_tiles_place)).holds(Tile(0, 0)):
            raise _lost("tiles in ledger_tiles")
        checkpoints.create(signer.sign(0, CompactRange().root(), now))


def recreate_ledger(config: CoordinatorConfig, signer: LogSigner, *, now: int) -> None:
    """Create the databases of a log that exists elsewhere, unless they exist. Such a log is old, as after any restore:
    it takes no leaf until custodians have confirmed it."""
    with _stores(config, signer.origin) as (leaves, checkpoints, _):
        leaves.create()
        if not checkpoints.exists():
            checkpoints.create(signer.sign(0, CompactRange().root(), now))


def _lost(actual: str) -> StateError:
    return StateError(
        Reason.STATE,
        "this log has lost its checkpoint; a new one would fork the log",
        expected="a log that never had an entry",
        actual=actual,
        next_step="Restore the checkpoint from its newest backup, or from a witness's copy with "
        "`keyquorum-coordinator ledger restore`",
    )


def open_log(
    config: CoordinatorConfig,
    *,
    clock: Callable[[], float] = time.time,
    objects: TileObjects | None = None,
    read_only: bool = False,
    unconfirmed: bool = False,
) -> TransparencyLog:
    """Open the log and check it. The options are those of :class:`TransparencyLog`. Blocking. Raises as
    :class:`TransparencyLog`, and as :func:`load_log_key`."""
    signer = load_log_key(config.path(config.log_key))
    with _stores(config, signer.origin) as (leaves, checkpoints, keep):
        tiles = TileStore(objects or open_objects(config.ledger_tiles_place))
        log = TransparencyLog(
            signer, leaves, checkpoints, tiles, clock=clock, read_only=read_only, unconfirmed=unconfirmed
        )
        keep()
    return log


def stored_checkpoint(config: CoordinatorConfig, keys: LogKeys) -> SignedCheckpoint:
    """The last cosigned checkpoint in the store, or else the latest one. It is not compared with the leaves.

    Raises as :meth:`CheckpointStore.read` and :func:`open_checkpoint`."""
    with _stores(config, keys.origin) as (_, checkpoints, _):
        latest, witnessed = checkpoints.read()
    return open_checkpoint(witnessed or latest, keys)


def verify_log(
    config: CoordinatorConfig, progress: Callable[[int, int], None], *, may_be_old: bool = False
) -> SignedCheckpoint:
    """Hash all leaves again, and compare all tiles and the root with the latest checkpoint, which is returned.

    This also works while the coordinator runs. ``progress`` is called with the number of verified leaves and of all
    leaves. With ``may_be_old``, the object store can have later tiles, as it does after a restore.

    Raises as :func:`open_log`, and as :class:`Replay`."""
    log = open_log(config, read_only=True, unconfirmed=may_be_old)
    try:
        signed = log.latest
        replay = Replay(signed.checkpoint.size)
        while (name := replay.expected) is not None:
            replay.accept(name, log.tile(name))
            progress(replay.leaves, signed.checkpoint.size)
        replay.finish(signed.checkpoint.root)
    finally:
        log.close()
    return signed


def restore_checkpoint(config: CoordinatorConfig, note: bytes) -> SignedCheckpoint:
    """Restore a lost checkpoint from a copy, for example a custodian's or an auditor's. Use the newest one there is.

    It must be signed by this log and match the stored leaves. The next start signs a checkpoint for any later leaves.
    Raises ``EXISTS`` if there is a checkpoint, ``STATE`` if this one is too old or too new for the ledger's database,
    ``LEDGER_FORK`` if it is of another tree, and as :func:`open_checkpoint`.
    """
    signer = load_log_key(config.path(config.log_key))
    signed = open_checkpoint(note, signer.keys)
    with _stores(config, signer.origin) as (leaves, checkpoints, _):
        leaves.check()
        if checkpoints.exists():
            raise _exists(signer.origin)
        stored = leaves.stored()
        check_sizes(signed.checkpoint.size, stored)
        edge = Edge(stored.tiled, stored.edge)
        edge.extend(Addition(edge.range, leaves.leaves(stored.tiled, stored.head)))
        check_root(signed, TileTree(edge.size, edge.tile))
        checkpoints.create(signed)
    return signed


def restore_entries(config: CoordinatorConfig, place: str, request_ids: RequestIds) -> tuple[SignedCheckpoint, int]:
    """Add the leaves that this log lacks from an auditor's copy, a folder or URL.

    Returns the copy's checkpoint, and the number of leaves that were added.

    This also works while the coordinator waits for them. If the log's checkpoint is missing, that of the copy replaces
    it. Raises as :class:`AuditorsCopy` and :meth:`TransparencyLog.adopt`.
    """
    signer = load_log_key(config.path(config.log_key))
    copy = AuditorsCopy(place, signer.keys)
    with _stores(config, signer.origin) as (leaves, checkpoints, _):
        leaves.check()
        if not checkpoints.exists():
            checkpoints.create(bare(copy.checkpoint))
    log = open_log(config, unconfirmed=True)
    try:
        first, end = log.size, copy.checkpoint.checkpoint.size
        if end > first:
            found = copy.leaves(first, end)
            log.adopt(first, found, request_ids(found), copy.checkpoint)
    finally:
        log.close()
    return copy.checkpoint, max(0, end - first)


@contextlib.contextmanager
def _stores(
    config: CoordinatorConfig, origin: str
) -> Iterator[tuple[EntryStore, CheckpointStore, Callable[[], object]]]:
    """Open both databases. They are closed at the end, unless the third value was called."""
    leaves = EntryStore(config.ledger_database_url, origin)
    checkpoints = CheckpointStore(config.ledger_checkpoint_url, origin)
    with contextlib.ExitStack() as stack:
        stack.callback(leaves.close)
        stack.callback(checkpoints.close)
        yield leaves, checkpoints, stack.pop_all


def _exists(origin: str) -> StateError:
    return StateError(
        Reason.EXISTS,
        f"log {origin} already has a checkpoint; nothing was changed",
        next_step="Use this log, or set other places in coordinator.toml for a new one",
    )


def check_log_key(keys: LogKeys, roster: LogKeys | None) -> None:
    """Raises :class:`RefusedError` (``ROSTER``) unless the roster names this log's keys. Custodians refuse other
    logs."""
    if roster != keys:
        raise RefusedError(
            Reason.ROSTER,
            "the roster names another log key than this coordinator's",
            expected=keys.encode()[:100],
            actual=roster.encode()[:100] if roster is not None else "none",
            next_step=f"Ask the operators for a roster with the log key in {LOG_VKEY}, or use the key that it names",
        )
