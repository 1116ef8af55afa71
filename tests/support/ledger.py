"""A log in memory with its witnesses. Signatures and proofs are real, but there is no coordinator.

:meth:`MemoryLog.fork` makes a malicious log: it has the same keys, but a different history after a given size.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache

from keyquorum_core.changes.rules import ledger_entry_of
from keyquorum_core.ledger.compact import CompactRange
from keyquorum_core.ledger.cosignatures import Cosigner
from keyquorum_core.ledger.log_keys import LogSigner, SignedCheckpoint
from keyquorum_core.ledger.merkle import leaf_hash
from keyquorum_core.ledger.proofs import consistency_proof, inclusion_proof, reader_of, tree_root
from keyquorum_core.ledger.tlog_proof import TlogProof
from keyquorum_custodian.decide.release.request import Inclusion
from keyquorum_custodian.ledger.witness import CheckpointUpdate, Tail, Witness
from keyquorum_protos.v1 import custodian_pb2 as pb

__all__ = ["MemoryLog", "update_message"]

# Each custodian gets the same signatures, as from a real coordinator.
_sign = lru_cache(maxsize=64)(lambda signer, *checkpoint: signer.sign(*checkpoint))
_cosign = lru_cache(maxsize=256)(lambda cosigner, checkpoint, now: cosigner.cosign(checkpoint, now))


class MemoryLog:
    """``clock`` gives unix seconds; ``witnesses`` are those whose cosignatures :meth:`cosigned` collects."""

    def __init__(self, signer: LogSigner, clock: Callable[[], float], witnesses: Mapping[str, Cosigner] = {}) -> None:
        self.signer = signer
        self.clock = clock
        self.witnesses = dict(witnesses)
        self._range = CompactRange()
        self._nodes: dict[tuple[int, int], bytes] = {}
        self._leaves: list[bytes] = []
        self.contents: dict[int, bytes] = {}

    @property
    def size(self) -> int:
        return self._range.end

    def append(self, leaf: bytes) -> Inclusion:
        """Append a leaf, and return its inclusion proof in the tree that ends with it."""
        self._leaves.append(leaf)
        self._range.append(leaf_hash(leaf), lambda level, index, value: self._nodes.update({(level, index): value}))
        return self.inclusion(self.size - 1)

    def enter(self, content: bytes, at: int = 0) -> None:
        """Append the leaf of a change. From the first one on, updates carry all leaves and contents."""
        self.contents[self.size] = content
        self.append(ledger_entry_of(content, at or int(self.clock())).to_bytes())

    def tail(self, size: int) -> Tail | None:
        return Tail(0, tuple(self._leaves[:size]), tuple(self.contents.values())) if self.contents else None

    def fill(self, count: int) -> None:
        for number in range(count):
            self.append(b"filler %d" % number)

    def inclusion(self, index: int, size: int = 0) -> Inclusion:
        size = size or self.size
        return Inclusion(index, size, inclusion_proof(index, size, reader_of(self._nodes)))

    def consistency(self, old: int, new: int = -1) -> tuple[bytes, ...]:
        return consistency_proof(old, self.size if new < 0 else new, reader_of(self._nodes))

    def root(self, size: int = -1) -> bytes:
        return tree_root(self.size if size < 0 else size, reader_of(self._nodes))

    def checkpoint(self, size: int = -1) -> SignedCheckpoint:
        """Signed by the log alone."""
        size = self.size if size < 0 else size
        return _sign(self.signer, size, self.root(size), int(self.clock()))

    def cosigned(self, size: int = -1, by: Iterable[str] | None = None, at: int = 0) -> SignedCheckpoint:
        """Cosigned by all its witnesses, or by those named."""
        signed = self.checkpoint(size)
        names = self.witnesses if by is None else by
        for name in names:
            signed = signed.with_signatures(*_cosign(self.witnesses[name], signed.checkpoint, at or int(self.clock())))
        return signed

    def update(self, old: int, *, size: int = -1, cosigned: SignedCheckpoint | None = None) -> CheckpointUpdate:
        """What an honest coordinator sends to a custodian that is at ``old``."""
        size = self.size if size < 0 else size
        checkpoint = self.checkpoint(size).encode()
        if cosigned is None:
            return CheckpointUpdate(old, self.consistency(old, size), checkpoint, tail=self.tail(size))
        proof = self.consistency(cosigned.checkpoint.size, size)
        return CheckpointUpdate(
            old, self.consistency(old, size), checkpoint, cosigned.encode(), proof, tail=self.tail(size)
        )

    def bring(self, *witnesses: Witness) -> None:
        """Show the newest checkpoint to these custodians' witnesses, and then show it again with all cosignatures."""
        for witness in witnesses:
            witness.update(self.update(witness.size))
        cosigned = self.cosigned()
        for witness in witnesses:
            witness.update(self.update(witness.size, cosigned=cosigned))

    def shown(self, leaf: bytes, *, cosigned: bool = False) -> bytes:
        """Return a C2SP tlog-proof of the leaf. The leaf is appended first if it is not in the log."""
        index = self._leaves.index(leaf) if leaf in self._leaves else self.append(leaf).index
        place = self.inclusion(index)
        checkpoint = self.cosigned() if cosigned else self.checkpoint()
        return TlogProof(index, place.proof, checkpoint.encode()).encode()

    def copy(self, clock: Callable[[], float]) -> MemoryLog:
        twin = MemoryLog(self.signer, clock, self.witnesses)
        for leaf in self._leaves:
            twin.append(leaf)
        twin.contents = dict(self.contents)
        return twin

    def fork(self, size: int) -> MemoryLog:
        """Another log under the same keys that shares the first ``size`` leaves."""
        twin = MemoryLog(self.signer, self.clock, self.witnesses)
        for leaf in self._leaves[:size]:
            twin.append(leaf)
        twin.contents = {index: each for index, each in self.contents.items() if index < size}
        twin.append(b"only in the fork")
        return twin


def update_message(update: CheckpointUpdate) -> pb.CheckpointUpdate:
    return pb.CheckpointUpdate(
        checkpoint=update.checkpoint,
        old_size=update.old_size,
        consistency_proof=update.proof,
        cosigned=update.cosigned,
        cosigned_proof=update.cosigned_proof,
        leaves=update.tail.leaves if update.tail else (),
        contents=update.tail.contents if update.tail else (),
    )
