"""The list of the ledger entries that a custodian must read, which lets a new one skip the releases.

See docs/spec/ledger.md, "Skipping old releases".
"""

from __future__ import annotations

import hashlib
import struct
from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Annotated, ClassVar, Final

from keyquorum_core.crypto.signed_record import SignedRecord
from keyquorum_core.encoding.record_fields import Count, JsonRecord, Sha256, check_members, string
from keyquorum_core.errors import MalformedError, Reason

MAX_INDEXED: Final = 1 << 20
_POSITION: Final = struct.Struct(">Q")


@dataclass(frozen=True, slots=True)
class EntryIndex:
    """Among the first ``size`` entries, only those at ``positions`` are the first entry, a change or a run."""

    size: int
    positions: Sequence[int]

    @staticmethod
    def parse(size: int, packed: bytes) -> EntryIndex:
        """Raises :class:`MalformedError`."""
        if not packed or len(packed) % _POSITION.size or len(packed) > MAX_INDEXED * _POSITION.size:
            raise MalformedError(Reason.MALFORMED, "bad length of an index of entries", actual=len(packed))
        positions = [position for (position,) in _POSITION.iter_unpack(packed)]
        if positions[0] or positions[-1] >= size or any(first >= second for first, second in pairwise(positions)):
            raise MalformedError(Reason.MALFORMED, "bad index of entries", expected=f"rising from 0, below {size}")
        return EntryIndex(size, positions)

    def packed(self) -> bytes:
        return b"".join(map(_POSITION.pack, self.positions))

    def digest(self) -> str:
        return hashlib.sha256(self.packed()).hexdigest()

    def next_from(self, position: int) -> int:
        """The first entry from this one on that a custodian must read."""
        place = bisect_left(self.positions, position)
        return self.positions[place] if place < len(self.positions) else max(position, self.size)


@dataclass(frozen=True, slots=True, kw_only=True)
class IndexStatement(JsonRecord, SignedRecord):
    """One custodian states the :class:`EntryIndex` of the tree with this size and root."""

    NAME: ClassVar[str] = "statement about an index of entries"
    PAYLOAD_TYPES: ClassVar[tuple[str, ...]] = ("application/vnd.keyquorum.entry-index.v1+json",)
    MAX_BYTES: ClassVar[int] = 1024

    cluster_id: Sha256
    custodian: Annotated[str, string(64)]
    size: Count
    root: Sha256
    index_sha256: Sha256

    def __post_init__(self) -> None:
        check_members(self, self.NAME)
