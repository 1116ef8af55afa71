"""Makes inclusion proofs for single leaves of a log from its tiles, and verifies proof files."""

from __future__ import annotations

import itertools
from collections.abc import AsyncGenerator, Iterable
from dataclasses import dataclass
from typing import Final

from keyquorum.cluster.ledger.source import LogSource
from keyquorum.cluster.ledger.verification import fetch
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.ledger.checkpoints import Checkpoint
from keyquorum_core.ledger.log_trust import LogTrust, QuorumCheckpoint
from keyquorum_core.ledger.merkle import leaf_hash, verify_inclusion
from keyquorum_core.ledger.tile_tree import TileTree
from keyquorum_core.ledger.tiles import TILE_WIDTH, Tile, tile_width
from keyquorum_core.ledger.tlog_proof import TlogProof

_AT_ONCE: Final = 64
"""The number of leaves whose tiles are in memory at the same time. So memory does not grow with the log."""


@dataclass(frozen=True, slots=True)
class LoggedEntry:
    """A leaf and its index in the log."""

    index: int
    leaf: bytes


def _tiles(indices: Iterable[int], size: int) -> list[Tile]:
    """The tiles that the leaves' proofs need: those on the leaves' paths, and those at the tree's right edge."""
    wanted: dict[tuple[int, int], None] = {}
    for index in (*indices, size - 1):
        level = 0
        while count := size >> (8 * level):
            # At the right edge, the leaf's own subtree may be incomplete. Then the last complete one before it is used.
            at = min(index >> (8 * level), count - 1)
            wanted[level, at // TILE_WIDTH] = None
            level += 1
    return [Tile(level, index, tile_width(level, index, size)) for level, index in wanted]


async def prove(
    source: LogSource, checkpoint: Checkpoint, leaves: Iterable[LoggedEntry]
) -> AsyncGenerator[tuple[LoggedEntry, tuple[bytes, ...]]]:
    """Yield each leaf with its inclusion proof under ``checkpoint``. The fewest tiles are read if the leaves ascend.

    Each proof is verified. Raises the errors of :func:`verify_inclusion` and :meth:`LogSource.read`.
    """
    held: dict[Tile, bytes] = {}
    rest = iter(leaves)
    while chunk := list(itertools.islice(rest, _AT_ONCE)):
        names = _tiles((each.index for each in chunk), checkpoint.size)
        held = {name: data for name, data in held.items() if name in set(names)}
        async for name, data in fetch(source, [name for name in names if name not in held]):
            if isinstance(name, Tile):
                held[name] = data
        tree = TileTree(checkpoint.size, held.__getitem__, tiles_kept=len(names))
        for each in chunk:
            proof = tree.inclusion_proof(each.index)
            verify_inclusion(leaf_hash(each.leaf), each.index, checkpoint.size, proof, checkpoint.root)
            yield each, proof


def verify_proof_file(
    data: bytes, trust: LogTrust, now: int, leaf: bytes | None = None
) -> tuple[LoggedEntry, QuorumCheckpoint]:
    """Verify a ``.tlog-proof`` file. Returns its leaf, and its checkpoint, which a quorum must have cosigned.

    Without ``leaf``, the leaf is read from the proof's extra data. That data is not signed, but a wrong leaf does not
    match the proof. Raises the errors of :meth:`TlogProof.parse`, :meth:`TlogProof.verify` and :meth:`LogTrust.check`,
    and :class:`MalformedError` (``LEAF``) if there is no leaf.
    """
    proof = TlogProof.parse(data)
    content = proof.extra if leaf is None else leaf
    if content is None:
        raise MalformedError(
            Reason.LEAF, "the proof does not contain its entry", expected="a line extra <base64>", actual="none"
        )
    return LoggedEntry(proof.index, content), trust.check(proof.verify(leaf_hash(content), trust.log), now=now)


def proof_file(
    each: LoggedEntry, proof: tuple[bytes, ...], latest: QuorumCheckpoint, trust: LogTrust, now: int
) -> bytes:
    """Encode a ``.tlog-proof`` file with the leaf, its proof and the checkpoint. The finished file is verified
    again."""
    data = TlogProof(each.index, proof, latest.signed.encode(), each.leaf or None).encode()
    verify_proof_file(data, trust, now, each.leaf)
    return data
