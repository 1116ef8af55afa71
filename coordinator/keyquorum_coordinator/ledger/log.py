"""The log: puts leaves under signed checkpoints, makes proofs, and moves full tiles to the object store. Blocking.

This module keeps the order of writes that :mod:`keyquorum_coordinator.ledger.sequencer` promises. It checks the stores
before it signs anything: no leaf is missing, the latest checkpoint has the tree's root and a valid signature, and the
object store contains nothing newer than that checkpoint.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections import ChainMap
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from keyquorum_coordinator.ledger.stores.checkpoint_store import CheckpointStore
from keyquorum_coordinator.ledger.stores.checks import (
    busy,
    check_root,
    check_sizes,
    not_confirmed,
    tiles_ahead,
    used_before,
)
from keyquorum_coordinator.ledger.stores.edge import Addition, Edge
from keyquorum_coordinator.ledger.stores.entry_store import EntryStore, MovedError
from keyquorum_coordinator.ledger.stores.tile_store import TileStore
from keyquorum_core.cache import Cache
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError, StateError
from keyquorum_core.ledger import merkle
from keyquorum_core.ledger.log_keys import LogKeys, LogSigner, SignedCheckpoint, bare, open_checkpoint
from keyquorum_core.ledger.notes import NoteSignature
from keyquorum_core.ledger.proofs import consistency_proof, inclusion_proof, reader_of
from keyquorum_core.ledger.segments import Segment, cut_segment
from keyquorum_core.ledger.tile_tree import TileTree
from keyquorum_core.ledger.tiles import (
    TILE_WIDTH,
    EntryBundle,
    Tile,
    check_bundle,
    decode_bundle,
    decode_tile,
    encode_bundle,
    tiles_between,
)

_ATTEMPTS = 16
_SEALED_AT_ONCE = 16
_KEPT_PROOFS = 256


@dataclass(frozen=True, slots=True)
class LogPosition:
    """A leaf's place in the log. ``proof`` is the inclusion proof of ``leaf_hash`` at ``index`` under
    ``checkpoint``."""

    index: int
    leaf_hash: bytes
    checkpoint: SignedCheckpoint
    proof: tuple[bytes, ...]


class TransparencyLog:
    """A log and its stores. One thread may call :meth:`add`, one :meth:`seal`, and any thread may read.

    The constructor checks the stores and continues at their latest state. It raises ``NOT_FOUND`` if the checkpoint or
    the database is missing, and ``STATE`` or ``LEDGER_FORK`` if one of them was rolled back or belongs to another log.
    The log must not be served then. ``clock`` returns unix seconds.

    All stores can be old together, and then only others can tell. With ``unconfirmed``, the log writes nothing until
    :meth:`confirm`, and a missing part is in :attr:`gap` instead of an error.
    """

    def __init__(
        self,
        signer: LogSigner,
        leaves: EntryStore,
        checkpoints: CheckpointStore,
        tiles: TileStore,
        *,
        clock: Callable[[], float] = time.time,
        read_only: bool = False,
        unconfirmed: bool = False,
    ) -> None:
        """``read_only``: write nothing, because a running coordinator uses the same stores."""
        self._signer = signer
        self._leaves = leaves
        self._checkpoints = checkpoints
        self._tiles = tiles
        self._clock = clock
        self._writing = threading.Lock()  # held while reading the stores' latest state, or writing to them
        self._state = threading.Lock()  # held briefly: edge, latest and witnessed change together
        self._reading = threading.Lock()  # for the tree, which is not thread-safe
        self._witnessing = threading.Lock()
        self._steps: Cache[tuple[int, int], tuple[bytes, ...]] = Cache(_KEPT_PROOFS)
        self._last_added: tuple[tuple[int, int, dict[tuple[int, int], bytes]], ...] = ()
        """For each of the last two batches: the sizes before and after it, and the subtrees for its proofs."""
        self._failure: KeyquorumError | None = None
        self.confirmed = not unconfirmed
        """Whether the log may write."""
        self.gap: StateError | None = None
        """The error about the missing part in the stores of an unconfirmed log. None if they fit together."""
        self._doubting = unconfirmed
        self._server = ""
        self._edge = Edge(0, {})
        self._latest, self._witnessed = self._signed()
        self.newest = self._latest
        """The newest checkpoint that this process has ever seen in the stores. They can be older now."""
        with self._writing:
            self._take_up()
            self._check_tiles()
            if not (read_only or unconfirmed):
                with self._leaves.exclusive() as self._server:
                    self._commit_rest()

    # -- what is stored -----------------------------------------------------------------------------------------------

    def _signed(self) -> tuple[SignedCheckpoint, SignedCheckpoint | None]:
        note, witnessed = self._checkpoints.read()
        return open_checkpoint(note, self.keys), open_checkpoint(witnessed, self.keys) if witnessed else None

    def _take_up(self) -> None:
        """Load the latest state of the stores. The caller holds ``_writing``."""
        for _ in range(_ATTEMPTS):
            latest, witnessed = self._signed()
            stored, gap = self._leaves.stored(), None
            try:
                check_sizes(latest.checkpoint.size, stored)
            except StateError as error:
                if self._signed()[0].checkpoint != latest.checkpoint:
                    continue  # another coordinator has written between the two reads
                if self.confirmed:
                    raise
                if stored.head < latest.checkpoint.size:  # otherwise only a checkpoint is missing, not a leaf
                    gap = error
            edge = self._edge
            # After a failover, the store can have other leaves than those that were read from it before.
            is_doubtful = not self.confirmed or edge.size > self._latest.checkpoint.size
            if is_doubtful or edge.tiled != stored.tiled or edge.size > stored.head:
                edge = Edge(stored.tiled, stored.edge)
            leaves = self._leaves.leaves(edge.size, stored.head)
            if len(leaves) == stored.head - edge.size:
                break
        else:  # another coordinator seals tiles faster than this one can read
            raise busy()
        with self._state:
            edge.extend(Addition(edge.range, leaves))
        try:
            tree = TileTree(edge.size, lambda tile: self._read_hashes(tile, edge))
            for signed in (self.newest, latest):
                if self.confirmed or signed.checkpoint.size <= edge.size:
                    check_root(signed, tree)
        except (RefusedError, MalformedError) as error:
            # A reader can be the first to meet a replica that lacks leaves. These can come back, so this is no fork.
            if self.confirmed and self._is_replaced(self.server()):
                self.confirmed = False
                raise not_confirmed() from None
            self._failure = error
            raise
        with self._state:
            self._edge, self._latest, self._witnessed, self.gap = edge, latest, witnessed, gap
            self.newest = max(self.newest, latest, key=lambda each: each.checkpoint.size)
        with self._reading:
            self._tree = TileTree(edge.size, self._read_hashes)

    def _check_tiles(self) -> None:
        """Check that there is no tile beyond the checkpoint. Tiles are written after the checkpoint that covers them,
        so such a tile shows that the database and the checkpoint were rolled back."""
        size = self.latest.checkpoint.size
        following = Tile(0, size // TILE_WIDTH)
        if not self._tiles.holds(following):
            return
        self._take_up()  # another coordinator may have just written more
        if self.latest.checkpoint.size // TILE_WIDTH == following.index:
            error = tiles_ahead(size, following)
            if self.confirmed:
                raise error
            self.gap = self.gap or error

    # -- what it knows ------------------------------------------------------------------------------------------------

    @property
    def keys(self) -> LogKeys:
        return self._signer.keys

    @property
    def latest(self) -> SignedCheckpoint:
        """The newest checkpoint, with its cosignatures so far."""
        with self._state:
            if self._witnessed is not None and self._witnessed.checkpoint == self._latest.checkpoint:
                return self._witnessed
            return self._latest

    @property
    def witnessed(self) -> SignedCheckpoint | None:
        """The newest checkpoint for which :meth:`add_cosignatures` was called."""
        with self._state:
            return self._witnessed

    @property
    def tiles(self) -> TileStore:
        """The object store. It can have more than the other stores, if these are old."""
        return self._tiles

    @property
    def size(self) -> int:
        """The number of stored leaves."""
        with self._state:
            return self._edge.size

    @property
    def unsealed(self) -> int:
        """The number of leaves that are not in tiles yet."""
        with self._state:
            return self._edge.size - self._edge.tiled

    # -- old stores ---------------------------------------------------------------------------------------------------

    def server(self) -> str:
        """Identifies the running database server. Another value means that the database can be another version."""
        return self._leaves.server()

    def _is_replaced(self, server: str) -> bool:
        """Whether there was a restart, a failover or a restore since :meth:`confirm`."""
        return self._doubting and server != self._server

    def doubt(self) -> None:
        """Write nothing until the next :meth:`confirm`."""
        with self._writing:
            self.confirmed = False

    def agrees(self, signed: SignedCheckpoint) -> bool:
        """Whether the log has the leaves of this checkpoint."""
        size = signed.checkpoint.size
        return size <= self.size and self.root(size) == signed.checkpoint.root

    def confirm(self, server: str) -> None:
        """Allow writes, because the stores are known to be the newest.

        ``server`` is the value of :meth:`server` before that was checked. Raises :attr:`gap`, and
        :class:`UnavailableError` if the database was replaced meanwhile."""
        with self._writing, self._leaves.exclusive() as current:
            if current != server:
                raise not_confirmed()
            self._take_up()
            self._check_tiles()
            if self.gap is not None:
                raise self.gap
            self._commit_rest()
            self._server, self.confirmed = server, True

    def adopt(
        self, first: int, leaves: Sequence[bytes], request_ids: Sequence[bytes | None], target: SignedCheckpoint
    ) -> None:
        """Add lost leaves from a copy: from number ``first``, which is the log's size, to the end of ``target``.

        Raises :class:`RefusedError` (``LEDGER_PROOF``), and changes nothing, unless they give the root in ``target``.
        """
        with self._writing, self._leaves.exclusive():
            self._take_up()
            addition = Addition(self._edge.range, leaves)
            end, root = addition.range.end, addition.range.root()
            if first != addition.start.end or (end, root) != (target.checkpoint.size, target.checkpoint.root):
                raise RefusedError(
                    Reason.LEDGER_PROOF,
                    "the copied entries do not complete this log",
                    expected=f"root {target.checkpoint.root.hex()} at {target.checkpoint.size} entries",
                    actual=f"root {root.hex()} at {end}",
                    next_step="Use another copy. If none fits, restore an older backup: this one has wrong entries",
                )
            try:
                self._leaves.adopt(first, leaves, request_ids)
            except MovedError:
                raise busy() from None
            if end > self._latest.checkpoint.size:
                self._checkpoints.swap(self._latest.encode(), bare(target))
            self._take_up()

    # -- writing ------------------------------------------------------------------------------------------------------

    def add(self, requests: Sequence[tuple[bytes, bytes]]) -> list[LogPosition | KeyquorumError]:
        """Add leaves, given as (request id, leaf), under one new checkpoint. Returns an entry or an error for each.

        The checkpoint is durable when this returns. The error is :class:`StateError` (``EXISTS``) if a request id was
        used for another leaf before. Raises :class:`UnavailableError` if the stores fail. The leaves may be written or
        not then. Repeat the same requests: no leaf is written twice.
        """
        if self._failure is not None:
            raise self._failure
        with self._writing, self._leaves.exclusive() as server:
            if self._is_replaced(server):
                self.confirmed = False
            if not self.confirmed:
                raise not_confirmed()
            for _ in range(_ATTEMPTS):
                size = self._latest.checkpoint.size
                try:
                    numbers = self._leaves.append(self._edge.size, size, requests)
                except MovedError:
                    self._take_up()
                    continue
                begin = self._edge.size
                new: dict[int, bytes] = {}
                for number, (_, leaf) in zip(numbers, requests, strict=True):
                    if number >= begin:
                        new.setdefault(number, leaf)  # of two leaves with one request id, the store keeps the first
                addition = Addition(self._edge.range, [new[number] for number in sorted(new)])
                if self._commit(addition):
                    return self._entries(requests, numbers, addition)
                self._take_up()
        raise busy()

    def check_writable(self) -> None:
        """Raises the error that :meth:`add` would get from the stores. Call it on the thread of :meth:`add`."""
        if self._failure is not None:
            raise self._failure
        self._leaves.check_writable()
        self._checkpoints.check_writable()

    def _commit(self, addition: Addition) -> bool:
        """Sign and store the checkpoint with ``addition``, whose leaves are already durable. False if another
        coordinator stored a checkpoint first."""
        old, size = self._latest, addition.range.end
        if size > old.checkpoint.size:
            signed = self._signer.sign(size, addition.range.root(), max(int(self._clock()), 1))
            if not self._checkpoints.swap(old.encode(), signed):
                return False
        else:
            signed = old
        with self._state:
            self._edge.extend(addition)
            self._latest = self.newest = signed
        return True

    def _commit_rest(self) -> None:
        """Put leaves under a checkpoint that were written just before a kill."""
        for _ in range(_ATTEMPTS):
            if self._commit(Addition(self._edge.range, [])):
                return
            self._take_up()
        raise busy()

    def _entries(
        self, requests: Sequence[tuple[bytes, bytes]], numbers: Sequence[int], addition: Addition
    ) -> list[LogPosition | KeyquorumError]:
        signed, begin, size = self._latest, addition.start.end, addition.range.end
        nodes = addition.nodes()
        node = reader_of(nodes)
        if 0 < begin < size:
            self._last_added = (*self._last_added[-1:], (begin, size, nodes))
            self._keep((begin, size), consistency_proof(begin, size, node))
        out: list[LogPosition | KeyquorumError] = []
        for number, (_, leaf) in zip(numbers, requests, strict=True):
            value = merkle.leaf_hash(leaf)
            if number >= begin:
                known, proof = addition.hashes[number - begin], inclusion_proof(number, size, node)
            else:
                known, proof = self.leaf_hash(number), self.inclusion(number, size)
            if known != value:
                out.append(used_before(number, known, value))
            else:
                out.append(LogPosition(number, value, signed, proof))
        return out

    def add_cosignatures(self, checkpoint: SignedCheckpoint, signatures: Sequence[NoteSignature]) -> SignedCheckpoint:
        """Store ``checkpoint`` with these cosignatures as the latest witnessed one. Returns the latest witnessed one,
        which can be newer. Cosignatures for the same checkpoint are added to those it has.

        The caller must have verified the cosignatures, and that they are from enough witnesses. Raises
        :class:`RefusedError` (``LEDGER_FORK``) for a checkpoint of another log.
        """
        with self._witnessing:
            with self._reading:
                self._grow()
                check_root(checkpoint, self._tree)
            for _ in range(_ATTEMPTS):
                present = self.witnessed
                if present is not None and present.checkpoint.size > checkpoint.checkpoint.size:
                    return present
                same = present is not None and present.checkpoint == checkpoint.checkpoint
                new = checkpoint.with_signatures(*signatures)
                if same and present is not None:
                    # A note has limited room. If the old and new lines don't all fit, the new ones are enough.
                    with contextlib.suppress(MalformedError):
                        new = present.with_signatures(*signatures)
                if self._checkpoints.set_witnessed(b"" if present is None else present.encode(), new):
                    with self._state:
                        self._witnessed = new
                    return new
                _, witnessed = self._signed()
                with self._state:
                    self._witnessed = witnessed
        raise busy()

    def follow(self) -> SignedCheckpoint:
        """Load what other coordinators have written and had cosigned. Returns the newest checkpoint."""
        with self._writing:
            latest, witnessed = self._signed()
            if latest.checkpoint != self._latest.checkpoint or not self.confirmed:
                self._take_up()
                if not self.confirmed:
                    self._check_tiles()
            elif witnessed is not None:
                with self._state:
                    present = self._witnessed
                    if present is None or present.checkpoint.size < witnessed.checkpoint.size:
                        self._witnessed = witnessed
        return self.latest

    # -- sealing ------------------------------------------------------------------------------------------------------

    def seal(self) -> bool:
        """Move leaves under a checkpoint to full tiles in the object store. Returns whether there is more to move.

        Raises :class:`UnavailableError` if a store fails. The leaves then stay in the leaf store, and are served from
        there.
        """
        with self._state:
            edge, tiled, size = self._edge, self._edge.tiled, self._latest.checkpoint.size
            end = min(size // TILE_WIDTH * TILE_WIDTH, tiled + _SEALED_AT_ONCE * TILE_WIDTH)
            if end == tiled:
                return False
            full = [tile for tile in tiles_between(tiled, end) if tile.width == TILE_WIDTH]
            tiles: list[tuple[Tile | EntryBundle, bytes]] = [(tile, edge.tile(tile)) for tile in full]
            partial = edge.partial(end)
        try:
            self._tiles.write([(bundle, self._full_bundle(bundle, hashes)) for bundle, hashes in _bundles(tiles)])
            self._tiles.write(tiles)
            self._leaves.retire(tiled, end, partial)
        except MovedError:  # another coordinator has done it
            with self._writing:
                self._take_up()
            return True
        with self._state:
            if self._edge is edge:
                edge.retire(end)
        return size - end >= TILE_WIDTH

    def _full_bundle(self, bundle: EntryBundle, hashes: Sequence[bytes]) -> bytes:
        first = bundle.index * TILE_WIDTH
        leaves = self._leaves.leaves(first, first + TILE_WIDTH)
        if len(leaves) != TILE_WIDTH:
            raise MovedError
        check_bundle(leaves, hashes, first)
        return encode_bundle(leaves)

    # -- reading ------------------------------------------------------------------------------------------------------

    def inclusion(self, index: int, size: int) -> tuple[bytes, ...]:
        """The inclusion proof of leaf ``index`` in the tree of the first ``size`` leaves. Raises
        :class:`MalformedError`."""
        with self._reading:
            self._grow()
            return self._tree.inclusion_proof(index, size)

    def retained_consistency(self, old: int, new: int) -> tuple[bytes, ...] | None:
        """A consistency proof that is in memory because both checkpoints are recent, or None."""
        kept = () if old in (0, new) else self._steps.get((old, new))
        # Custodians often lack the checkpoint before too, because nothing has waited for its leaves.
        if kept is None and len(last := self._last_added) == 2:
            (first, middle, earlier), (begin, end, later) = last
            if (first, middle, end) == (old, begin, new):
                return consistency_proof(old, new, reader_of(ChainMap(later, earlier)))
        return kept

    def consistency(self, old: int, new: int) -> tuple[bytes, ...]:
        """The consistency proof from size ``old`` to size ``new``. Raises :class:`MalformedError`."""
        with self._reading:
            self._grow()
            proof = self._tree.consistency_proof(old, new)
            self._keep((old, new), proof)
            return proof

    def segment(self, first: int, end: int, size: int) -> Segment:
        """The leaves from ``first`` up to, but without, ``end``, with the proof of their place in the first ``size``
        leaves."""
        leaves = list(self._leaves.leaves(first, end))
        if len(leaves) != end - first:  # some have moved into tiles
            leaves = []
            while (at := first + len(leaves)) < end:
                index, offset = divmod(at, TILE_WIDTH)
                width = min(TILE_WIDTH, end - index * TILE_WIDTH)
                leaves += decode_bundle(self._read_bundle(EntryBundle(index, width)), width)[offset:]
        with self._reading:
            self._grow()
            return cut_segment(first, leaves, size, self._tree.node)

    def tile(self, name: Tile | EntryBundle) -> bytes:
        """A full or partial tile or entry bundle. Raises :class:`StateError` (``NOT_FOUND``) after the last leaf."""
        size = self.latest.checkpoint.size
        level = name.level if isinstance(name, Tile) else 0
        if name.index * TILE_WIDTH + name.width > size >> (8 * level):
            raise StateError(
                Reason.NOT_FOUND,
                "the log has no such tile",
                expected=f"a tile of the first {size} entries",
                actual=name.path,
            )
        return self._read_hashes(name) if isinstance(name, Tile) else self._read_bundle(name)

    def find(self, request_id: bytes) -> tuple[int, bytes] | None:
        """Index and bytes of the leaf with this request id. None if there is none under a checkpoint."""
        index, size = self._leaves.number_of(request_id), self.latest.checkpoint.size
        if index is None or index >= size:
            return None
        bundle = EntryBundle(index // TILE_WIDTH, min(TILE_WIDTH, size - index // TILE_WIDTH * TILE_WIDTH))
        return index, decode_bundle(self._read_bundle(bundle), bundle.width)[index % TILE_WIDTH]

    def _read_hashes(self, tile: Tile, edge: Edge | None = None) -> bytes:
        with self._state:
            edge = edge or self._edge
            if edge.holds(tile):
                return edge.tile(tile)
        whole = decode_tile(self._tiles.read(Tile(tile.level, tile.index)), TILE_WIDTH)
        return b"".join(whole[: tile.width])

    def _read_bundle(self, bundle: EntryBundle) -> bytes:
        first = bundle.index * TILE_WIDTH
        with self._state:
            sealed = first < self._edge.tiled
        if not sealed:
            leaves = self._leaves.leaves(first, first + bundle.width)
            if len(leaves) == bundle.width:
                return encode_bundle(leaves)
        whole = self._tiles.read(EntryBundle(bundle.index))
        return whole if bundle.width == TILE_WIDTH else encode_bundle(decode_bundle(whole, TILE_WIDTH)[: bundle.width])

    def leaf_hash(self, index: int) -> bytes:
        """The hash of leaf ``index``. Raises :class:`MalformedError` after the last leaf."""
        with self._reading:
            self._grow()
            return self._tree.node(0, index)

    def root(self, size: int) -> bytes:
        """The root of the first ``size`` leaves. Raises :class:`MalformedError` if there are fewer."""
        with self._reading:
            self._grow()
            return self._tree.root(size)

    def _grow(self) -> None:
        """Extend the tree to the current size. The caller holds ``_reading``."""
        with self._state:
            size = self._edge.size
        if size > self._tree.size:
            self._tree.grow(size)

    def _keep(self, sizes: tuple[int, int], proof: tuple[bytes, ...]) -> None:
        with self._state:
            self._steps[sizes] = proof

    def close(self) -> None:
        self._leaves.close()
        self._checkpoints.close()


def _bundles(tiles: Sequence[tuple[Tile | EntryBundle, bytes]]) -> list[tuple[EntryBundle, tuple[bytes, ...]]]:
    """The entry bundle that belongs to each tile of level 0, with the hashes of its leaves."""
    return [
        (EntryBundle(name.index), decode_tile(data, TILE_WIDTH))
        for name, data in tiles
        if isinstance(name, Tile) and name.level == 0
    ]
