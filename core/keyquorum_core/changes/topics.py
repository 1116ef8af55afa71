"""Topics. Each change belongs to one, and at most one change is in force in each."""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from typing import Final

from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.encoding.transcript import H

__all__ = ["ROSTER", "UPGRADED", "Topic"]


@dataclass(frozen=True, slots=True)
class Topic:
    """A ``kind`` of thing, and its ``name`` if there are several. Only ``owner`` may change an owner's topic."""

    kind: str
    name: str = ""
    owner: PublicIdentity | None = None

    @property
    def tag(self) -> str:
        """The topic's name in leaves and statements, in hex. The public knows only digests of owners' identities, so
        it cannot guess the names in their topics."""
        return _tag(self.kind, self.name, b"" if self.owner is None else self.owner.to_bytes())


@lru_cache(maxsize=256)  # each release and each call asks about the same topics of its owner
def _tag(kind: str, name: str, owner: bytes) -> str:
    return H("keyquorum/v1/topic", kind.encode(), name.encode(), owner).hex()


ROSTER: Final = Topic("roster")
UPGRADED: Final = Topic("upgraded", "roster")
"""The mark of a cluster that began before its ledger decided. Only there can something exist without a change."""
