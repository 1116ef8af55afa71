"""What this custodian's folder says about owners. The ledger has only digests of their requests to join.

Invariant: a file gives a name to one identity. It counts only while no view has removed that owner (:mod:`.members`).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple, Protocol

from keyquorum_core.changes.rules import NO_HISTORY
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.encoding.names import MAX_INTEGER


class OwnerFiles(Protocol):
    """The owners whom the admin has added, or whose keys have come from the board."""

    def identity(self, name: str) -> PublicIdentity:
        """Raises ``UNKNOWN_OWNER`` unless the file counts."""

    def in_file(self, name: str) -> PublicIdentity | None:
        """Also if the file no longer counts, as in the next two methods."""

    def in_files(self) -> Mapping[str, PublicIdentity]: ...
    def fingerprint_in_file(self, name: str) -> str: ...

    def request_of(self, name: str) -> str:
        """The digest of the owner's request to join. Empty if the admin has added it."""

    def requests(self) -> Mapping[str, str]: ...
    def for_drills(self, name: str) -> bool: ...


class JoinRequests(Protocol):
    """The requests to join that this custodian has seen, by their digests."""

    def is_known(self, digest: str) -> bool: ...

    def of(self, digest: str) -> str:
        """The fingerprint in it. For an unknown request it is a text that no other request has."""

    def added(self, name: str) -> tuple[str, str]:
        """The digests of the list of members at the last ``owner add``, and of the name's request in it."""

    def by_admin(self, request: str) -> str:
        """The fingerprint that the admin has added while this request was listed."""


class Added(NamedTuple):
    """This identity could use the epochs in the ledger's decided ``history``, and perhaps others with dates up to
    ``until``. There is no end while its file is there."""

    fingerprint: str
    until: int = MAX_INTEGER
    history: str = NO_HISTORY


class AddedByAdmin(Protocol):
    """The identity to which the admin has last given each name."""

    def of(self, name: str) -> Added | None: ...

    def confirm(self, name: str, fingerprint: str) -> None:
        """Records it, before it gets a key."""
