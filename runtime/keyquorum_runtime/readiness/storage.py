"""What the coordinator reports about its databases and its object store, and which operations that stops."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from keyquorum_protos.v1 import coordinator_pb2 as pb

DATABASE: Final = "database"
LEDGER_DATABASE: Final = "ledger database"
STORE: Final = "artifact store"
TILES: Final = "ledger tiles"
REBUILDING: Final = "rebuilding"
MAX_UNUSABLE: Final = 10_000
_MAX_PROBLEMS: Final = 16


def data_tag(digest: str) -> str:
    """Names a data set to those who know its digest, so that owners learn nothing about each other's data."""
    return hashlib.sha256(f"unusable data set {digest}".encode()).hexdigest()[:32]


@dataclass(frozen=True, slots=True)
class StorageFaults:
    """``problems`` has the reason for each part that does not work, and ``unusable_data`` the reason for each stored
    data set that cannot be pulled, by its :func:`data_tag`. ``unfinished_data`` has the tags of those whose push or
    removal was interrupted."""

    problems: Mapping[str, str] = field(default_factory=dict)
    is_store_unreadable: bool = False
    unusable_data: Mapping[str, str] = field(default_factory=dict)
    unfinished_data: Collection[str] = frozenset()

    @staticmethod
    def read(message: pb.ClusterStatusResponse) -> StorageFaults:
        problems = {part[:32]: why[:768] for part, why in islice(message.storage_problems.items(), _MAX_PROBLEMS)}
        unusable = {tag: why[:300] for tag, why in islice(message.unusable_data.items(), MAX_UNUSABLE)}
        return StorageFaults(
            problems, message.store_unreadable, unusable, frozenset(message.unfinished_data[:MAX_UNUSABLE])
        )

    def has_unfinished(self, data: Sequence[str]) -> bool:
        """Whether the owner of one of these data sets, which are named by their digests, has left it unfinished."""
        return bool(self.unfinished_data) and any(data_tag(digest) in self.unfinished_data for digest in data)

    def obstacle(self, *, runs_job: bool, data: Sequence[str]) -> str:
        """Why an operation would fail, or an empty string. ``data`` has the digests of the data sets that it opens.

        Every release is recorded in both databases. Only jobs write to the store."""
        for part in (DATABASE, LEDGER_DATABASE):
            if part in self.problems:
                return f"the coordinator's {part} does not work"
        if STORE in self.problems and (runs_job or (data and self.is_store_unreadable)):
            return f"the coordinator's {STORE} does not work"
        reasons = (self.unusable_data.get(data_tag(digest), "") for digest in data) if self.unusable_data else ()
        return next(filter(None, reasons), "")
