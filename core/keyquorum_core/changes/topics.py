"""Topics are the keys of the key-value state that the ledger's changes build.

Invariants:

- Each change belongs to one topic, and at most one change is in force in each.
- A value is stored and stated as a short string, which only its topic parses. The empty string is the value of a topic
  without a change.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, Final, Protocol, cast

from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.encoding.transcript import H


class _Entry(Protocol):
    @property
    def value(self) -> str: ...


@dataclass(frozen=True, slots=True)
class Topic[T = Any]:
    """A key of the ledger's state: a ``kind``, and a ``name`` if the kind has several.

    Only ``owner`` may change an owner's topic.
    """

    kind: str
    name: str = ""
    owner: PublicIdentity | None = None
    parse: Callable[[str], T] = field(default=cast("Callable[[str], T]", str), kw_only=True, compare=False, repr=False)
    """Parses the value that a rule wrote, or that a quorum states. Digests and fingerprints remain strings."""

    @property
    def tag(self) -> str:
        """The topic's name in ledger entries and statements, in hex.

        The public knows only digests of owners' identities, so it cannot guess the names in their topics.
        """
        return _tag(self.kind, self.name, b"" if self.owner is None else self.owner.to_bytes())

    def read(self, entry: _Entry | None) -> T:
        """Return the value in an entry of this topic."""
        return self.parse("" if entry is None else entry.value)


@lru_cache(maxsize=256)  # each release and each call asks about the same topics of its owner
def _tag(kind: str, name: str, owner: bytes) -> str:
    return H("keyquorum/v1/topic", kind.encode(), name.encode(), owner).hex()


def number(text: str) -> int:
    """Parse a version, an epoch or a unix time. A topic without a change has the value 0."""
    return int(text or 0)


def document_topic(kind: str, name: str = "") -> Topic[int]:
    """Return the topic of a document that operators sign. Its value is the document's version."""
    return Topic(kind, name, parse=number)


ROSTER: Final = document_topic("roster")
UPGRADED: Final = Topic("upgraded", "roster")
"""This derived entry is set in a cluster that began before its ledger recorded changes.

Only in such a cluster can something exist without a change.
"""
