"""Finds out who has had an owner's name, and when (docs/spec/transfer.md, "What operators can pass on").

The ledger's marks name requests to join. An owner that joins again has another request, but is the same holder.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from keyquorum_core.changes.standing import first_named, renamed
from keyquorum_core.changes.state import InForce
from keyquorum_core.changes.topics import Topic
from keyquorum_core.encoding.names import MAX_INTEGER, SHA256_HEX
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.joining.documents import MEMBERS
from keyquorum_core.joining.request import JoinRequest
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_custodian.ledger.changes import Changes
from keyquorum_custodian.trust.bulletins import replace_file
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.joining.install import content_of

__all__ = ["REQUESTS", "Entry", "Holder", "RequestIdentities", "holders_of", "possible_entries"]

REQUESTS: Final = "requests"
"""A folder in the custodian's folder. It is in backups, because a board forgets the requests of former members."""


class RequestIdentities:
    """The fingerprint in each owner's request, in a file with the request's digest as its name. The digest covers the
    identity, so it does not matter who has shown the request.

    ``NAME.by-hand`` has the digest of a list of members whose owner of this name the admin has also added by hand.
    ``NAME.added`` has the digest of the list at the last ``owner add``, and ``NAME.listed`` the name's request in it.
    ``REQUEST.by-admin`` has the fingerprint that was added then.
    ``copied`` has the listed requests whose keys have come from the board."""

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

    def note_added(self, name: str, members: str, request: str, fingerprint: str) -> None:
        """Raises ``STORAGE``."""
        if request:
            replace_file(self._folder / f"{request}.by-admin", fingerprint.encode())
        replace_file(self._folder / f"{name}.listed", request.encode())
        replace_file(self._folder / f"{name}.added", members.encode())

    def added(self, name: str) -> tuple[str, str]:
        """The digests of that list and that request. Each can be empty."""
        return self._read(f"{name}.added"), self._read(f"{name}.listed")

    def by_admin(self, request: str) -> str:
        """The fingerprint that the admin has added while this request was listed, or an empty text."""
        return self._read(f"{request}.by-admin")

    def note_copied(self, requests: set[str]) -> None:
        """Raises ``STORAGE``."""
        if requests != self.copied():
            replace_file(self._folder / "copied", "\n".join(sorted(requests)).encode())

    def copied(self) -> set[str] | None:
        """None if it was never noted."""
        file = self._folder / "copied"
        return set(content_of(file).decode("ascii", "replace").split()) if file.exists() else None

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
        # The coordinator could withhold that owner's first request, so that a later holder is left out too.
        who = next((each[2] for each in reversed(found) if each[0] <= listed), "")
        listed = min([listed, *(each.leaf for each in possible_entries(name, who, changes, identities) if each.leaf)])
        found = found[max((index for index, each in enumerate(found) if each[0] <= listed), default=0) :]
        # That request could also be a decoy. So no one gets the epochs between it and the owner's known request.
        known = next((index for index, each in enumerate(found) if each[2] == who), 0)
        found[:known] = [(each[0], "", "no one" if index else who) for index, each in enumerate(found[:known])]
    return [
        Holder(since, frozenset(request for _, request, other in found if other == who and request))
        for index, (since, _, who) in enumerate(found)
        if index == 0 or found[index - 1][2] != who
    ]


class Entry(NamedTuple):
    """A request got a name from the list with this leaf and version. In a lost log the leaf is 0."""

    request: str
    leaf: int
    version: int

    def is_before(self, leaf: int | None, version: int) -> bool:
        """Whether a list with this leaf and version is the entry's own, or a later one. None is no leaf."""
        return self.leaf <= leaf if self.leaf and leaf is not None else self.version <= version


def possible_entries(name: str, fingerprint: str, changes: Changes, identities: RequestIdentities) -> list[Entry]:
    """The name's entries that may have this identity, without those that had ended at the last ``owner add``."""
    entries = [Entry(each.means, each.index, _version_at(each.index, changes)) for each in _marks(name, changes)]
    # A continuation could leave out both the list with the entry and the one that has ended it.
    for topic in (first_named(name), renamed(name)):
        kept = changes.kept(topic.tag, changes.decided_size)
        entries += [Entry(each.means, 0, peek_bulletin(each.content).version) for each in kept]
    if not entries:
        return []
    members, request = identities.added(name)
    leaf = changes.index_of(members)
    if leaf is not None:
        version = _version_at(leaf, changes)
        entries = [each for each in entries if not each.is_before(leaf, version)]
        entries = [Entry(request, leaf, version), *entries] if request else entries
    return [e for e in entries if not identities.is_known(e.request) or identities.of(e.request) == fingerprint]


def _version_at(leaf: int, log: Changes) -> int:
    members = log.at(Topic(MEMBERS).tag, leaf + 1)
    return 0 if members is None else int(members.means)


def _marks(name: str, log: Changes) -> list[InForce]:
    found, size = list[InForce](), MAX_INTEGER
    while (mark := log.at(renamed(name).tag, size)) is not None:
        found.append(mark)
        size = mark.index
    first = log.at(first_named(name).tag, size)
    return [] if first is None else [first, *reversed(found)]
