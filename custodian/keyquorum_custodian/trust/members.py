"""Decides whether the operators' list of members has an owner. The list is a bulletin like any other."""

from __future__ import annotations

from contextlib import suppress

from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.joining.documents import ADMITTED, MEMBERS
from keyquorum_custodian.ledger.changes import Changes
from keyquorum_custodian.trust.bulletins import Bulletins
from keyquorum_custodian.trust.holders import RequestIdentities, possible_entry

__all__ = ["require_listed", "require_member", "require_not_removed"]


def require_member(bulletins: Bulletins, name: str, request: str) -> None:
    """Raises :class:`RefusedError`: ``UNKNOWN_OWNER`` unless the list gives this name to this request, and the errors
    of :meth:`Bulletins.find`, such as ``EXPIRED``."""
    accepted = bulletins.find(ADMITTED)
    if accepted is None or (name, request) not in accepted.value:
        raise RefusedError(
            Reason.UNKNOWN_OWNER,
            "the manifest's owner is not in the list of members that this custodian has accepted",
            actual=f"version {accepted.version}" if accepted else "no list",
            next_step="Ask the custodian's admin to run `keyquorum-custodian status` and `review`.",
        )
    _require_staying(bulletins, name, request)


def require_listed(bulletins: Bulletins, name: str, request: str) -> None:
    """As :func:`require_member`, but the list need not be valid now. A change in the ledger is read only once."""
    with suppress(KeyquorumError):
        bulletins.find(ADMITTED)  # reads a file that the admin has put there
    if (name, request) not in (bulletins.last(ADMITTED) or ()):
        raise RefusedError(Reason.UNKNOWN_OWNER, "the signer is not in this custodian's last list of members")
    _require_staying(bulletins, name, request)


def require_not_removed(
    bulletins: Bulletins, changes: Changes, identities: RequestIdentities, name: str, identity: PublicIdentity
) -> None:
    """For an owner that the admin has added. Raises :class:`RefusedError` (``UNKNOWN_OWNER``) if a list has ended an
    entry that may be this owner's."""
    accepted, upcoming = bulletins.last(ADMITTED), bulletins.upcoming(ADMITTED)
    lists = [(changes.index_of(each.digest), each.value) for each in upcoming]
    if accepted is not None:
        index = changes.index_of(bulletins.digest(MEMBERS))
        if index is not None or not upcoming:  # otherwise it can be from before the ledger's first list
            lists.append((index, accepted))
    entry = possible_entry(name, identity.fingerprint, changes, identities) if lists else None
    if entry is None:
        return
    # What is kept from a lost log has no leaf: its mark has the index 0.
    later = (owners for leaf, owners in lists if leaf is None or 0 < entry.index <= leaf)
    # The coordinator could withhold the request, so that the owner's file never comes under the list.
    if any((name, entry.means) not in owners for owners in later):
        raise RefusedError(
            Reason.UNKNOWN_OWNER,
            "the operators have removed or replaced the owner with this name in the list of members",
            actual=name,
            next_step="To keep this owner, the custodian's admin runs `keyquorum-custodian owner add` again.",
        )


def _require_staying(bulletins: Bulletins, name: str, request: str) -> None:
    # A removal must not wait for a review, or for a decision that the coordinator delays.
    for upcoming in bulletins.upcoming(ADMITTED):
        if (name, request) not in upcoming.value:
            raise RefusedError(
                Reason.UNKNOWN_OWNER,
                "the operators have removed the manifest's owner from the list of members",
                actual=f"version {upcoming.version}",
            )
