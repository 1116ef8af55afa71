"""Finds out who has had an owner's name, and when (docs/spec/transfer.md, "What operators can pass on").

The ledger's marks name requests to join. An owner that joins again has another request, but is the same holder.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Final, NamedTuple

from keyquorum_core.changes.standing import first_named, renamed
from keyquorum_core.changes.state import InForce
from keyquorum_core.encoding.names import MAX_INTEGER, SHA256_HEX
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.joining.request import JoinRequest
from keyquorum_custodian.ledger.changes import Changes
from keyquorum_custodian.trust.bulletins import replace_file
from keyquorum_runtime.disk.files import read_bytes

__all__ = ["REQUESTS", "Holder", "RequestIdentities", "holders_of", "possible_entry"]

REQUESTS: Final = "requests"
"""A folder in the custodian's folder. It is in backups, because a board forgets the requests of former members."""


class RequestIdentities:
    """The fingerprint in each owner's request, in a file with the request's digest as its name. The digest covers the
    identity, so it does not matter who has shown the request.

    ``NAME.by-hand`` has the digest of a list of members whose owner of this name the admin has also added by hand.
    ``NAME.added`` is from the last ``owner add``: it has the name's request in the accepted list, or else that list's
    digest."""

    def __init__(self, directory: Path) -> None:
        self._folder = directory / REQUESTS

    def note(self, request: JoinRequest) -> None:
        """Raises ``STORAGE``."""
        if self.of(request.digest) != (fingerprint := request.person[1].fingerprint):
            replace_file(self._folder / request.digest, fingerprint.encode())

    def of(self, digest: str) -> str:
        """The fingerprint. For an unknown request it is a text that no other request has."""
        return self._read(digest) or f"request {digest}"

    def is_known(self, digest: str) -> bool:
        return bool(self._read(digest))

    def note_added(self, name: str, digest: str) -> None:
        """Raises ``STORAGE``."""
        replace_file(self._folder / f"{name}.added", digest.encode())

    def added(self, name: str) -> str:
        """The digest of that request or list, or an empty text."""
        return self._read(f"{name}.added")

    def note_by_hand(self, name: str, members: str) -> None:
        """Raises ``STORAGE``."""
        replace_file(self._folder / f"{name}.by-hand", members.encode())

    def by_hand(self, name: str) -> str:
        """The digest of that list, or an empty text."""
        return self._read(f"{name}.by-hand")

    def _read(self, file: str) -> str:
        with suppress(KeyquorumError):
            found = read_bytes(self._folder / file, "a note about an owner", 64).decode("ascii", "replace")
            # Two damaged files must not make two owners one.
            if SHA256_HEX.fullmatch(found):
                return found
        return ""


class Holder(NamedTuple):
    """One identity has had the name from leaf ``since`` on, by these requests."""

    since: int
    requests: frozenset[str]


def holders_of(name: str, changes: Changes, identities: RequestIdentities) -> list[Holder]:
    """The holders of a name in the lists of members, the first one first."""
    marks = _marks(name, changes)
    if len(marks) < 2:  # the usual case needs no file
        return [Holder(mark.index, frozenset({mark.means})) for mark in marks]
    found = [(mark.index, mark.means, identities.of(mark.means)) for mark in marks]
    # While an owner that was added by hand had the name here, operators could have listed a first holder of their own.
    if (listed := changes.index_of(identities.by_hand(name))) is not None:
        found = found[max((index for index, each in enumerate(found) if each[0] <= listed), default=0) :]
    return [
        Holder(since, frozenset(request for _, request, other in found if other == who))
        for index, (since, _, who) in enumerate(found)
        if index == 0 or found[index - 1][2] != who
    ]


def possible_entry(name: str, fingerprint: str, changes: Changes, identities: RequestIdentities) -> InForce | None:
    """The mark of the first request that may have this identity, and was listed at or after the last ``owner add``."""
    # A continuation could leave out both the list with the entry and the one that has ended it.
    kept = (changes.kept(each.tag, changes.decided_size) for each in (first_named(name), renamed(name)))
    marks = [*_marks(name, changes), *chain.from_iterable(kept)]
    if marks and (added := identities.added(name)):
        unlisted_at = changes.index_of(added)
        if unlisted_at is None:
            marks = marks[next((at for at, each in enumerate(marks) if each.means == added), 0) :]
        else:
            marks = [each for each in marks if each.index > unlisted_at]
    for mark in marks:
        if not identities.is_known(mark.means) or identities.of(mark.means) == fingerprint:
            return mark
    return None


def _marks(name: str, log: Changes) -> list[InForce]:
    found, size = list[InForce](), MAX_INTEGER
    while (mark := log.at(renamed(name).tag, size)) is not None:
        found.append(mark)
        size = mark.index
    first = log.at(first_named(name).tag, size)
    return [] if first is None else [first, *reversed(found)]
