"""The entries that are derived from the operators' lists: what is revoked, and which names were reassigned.

Other rules read them to reject the changes of a revoked owner, and the certificates and erasures of a revoked roster.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Final

from keyquorum_core.changes.state import LedgerState, roster_in_force, value_of_topic
from keyquorum_core.changes.topics import Topic
from keyquorum_core.errors import Reason, RefusedError


class Standing(StrEnum):
    """What the operators' lists last said about an owner or a roster."""

    UNLISTED = ""
    REVOKED = "revoked"
    LIFTED = "lifted"


REVOKED_POLICIES: Final[Topic[str]] = Topic("revoked-policy", "all")
"""The value of this derived entry is a digest of all revoked policy bundles. It is empty if there are none."""


def revoked(fingerprint: str) -> Topic[Standing]:
    """Return the derived entry of the last list that revoked or reinstated this owner."""
    return Topic("revoked-owner", fingerprint, parse=Standing)


def revoked_roster(digest: str) -> Topic[Standing]:
    """Return the derived entry of the last list that revoked or reinstated this roster."""
    return Topic("revoked-roster", digest, parse=Standing)


def first_named(name: str) -> Topic[str]:
    """Return the derived entry whose value is the digest of the first join request that got this name."""
    return Topic("named", name)


def renamed(name: str) -> Topic[str]:
    """Return the derived entry whose value is the digest of the join request to which the name was last reassigned.

    The name can return to its first request.
    """
    return Topic("renamed", name)


def require_not_revoked(fingerprint: str, state: LedgerState) -> None:
    """Raises :class:`RefusedError` (``REVOKED``)."""
    # Someone who has left, or a thief, still has the owner's key.
    if value_of_topic(revoked(fingerprint), state) is Standing.REVOKED:
        raise RefusedError(Reason.REVOKED, "the operators revoked this owner", actual=fingerprint)


def require_roster_not_revoked(state: LedgerState) -> None:
    """Raises :class:`RefusedError` (``REVOKED``) if the ledger's newest roster is revoked."""
    digest = roster_in_force(state).digest
    # The coordinator could keep what its custodians have signed, and withhold the next roster.
    if value_of_topic(revoked_roster(digest), state) is Standing.REVOKED:
        raise RefusedError(Reason.REVOKED, "the operators revoked the ledger's roster", actual=digest)
