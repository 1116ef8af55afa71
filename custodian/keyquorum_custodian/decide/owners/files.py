"""What this custodian's folder says about owners. The ledger has only the digests of their join requests.

Invariant: a file gives a name to one identity. It is valid only while no view has removed that owner (:mod:`.members`).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple, Protocol

from keyquorum_core.changes.rules import NO_HISTORY
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.encoding.names import MAX_INTEGER


class OwnerFiles(Protocol):
    """The owners whom the admin has added, or whose keys have come from the coordinator's board of join requests."""

    def identity(self, name: str) -> PublicIdentity:
        """Return the owner's identity. Raises ``UNKNOWN_OWNER`` unless its file is valid."""

    def in_file(self, name: str) -> PublicIdentity | None:
        """Return the identity in the owner's file even if the file is no longer valid.

        The next two methods do the same.
        """

    def in_files(self) -> Mapping[str, PublicIdentity]: ...
    def fingerprint_in_file(self, name: str) -> str: ...

    def request_of(self, name: str) -> str:
        """Return the digest of the owner's join request, or an empty string if the admin has added the owner."""

    def requests(self) -> Mapping[str, str]: ...
    def for_drills(self, name: str) -> bool: ...


class JoinRequests(Protocol):
    """The requests to join that this custodian has seen, by their digests."""

    def is_known(self, digest: str) -> bool: ...

    def of(self, digest: str) -> str:
        """Return the fingerprint in the request. For an unknown request, return a string that no other request has."""

    def added(self, name: str) -> tuple[str, str]:
        """Return the digests of the list of members at the last ``owner add``, and of the name's request in it."""

    def by_admin(self, request: str) -> str:
        """Return the fingerprint that the admin has added while this request was listed."""


class Added(NamedTuple):
    """An identity that the admin has added.

    It could use the epochs in the ledger's committed ``history``, and perhaps others with dates up to ``until``, which
    is unlimited while its file exists.
    """

    fingerprint: str
    until: int = MAX_INTEGER
    history: str = NO_HISTORY


class AddedByAdmin(Protocol):
    """The identity to which the admin has last given each name."""

    def of(self, name: str) -> Added | None: ...

    def confirm(self, name: str, fingerprint: str) -> None:
        """Record that this identity has the name. Call this before it gets a key."""
