"""Decides whether the operators' list of members has an owner. The list is a bulletin like any other."""

from __future__ import annotations

from contextlib import suppress

from keyquorum_core.changes.standing import first_named, renamed
from keyquorum_core.changes.transfers import Transfer
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.encoding.names import MAX_INTEGER
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.joining.documents import ADMITTED, MEMBERS
from keyquorum_custodian.ledger.changes import Changes
from keyquorum_custodian.trust.bulletins import Bulletins
from keyquorum_custodian.trust.holders import RequestIdentities, possible_entries
from keyquorum_custodian.trust.owners import Owners

__all__ = ["require_listed", "require_member", "require_no_listed_third", "require_not_removed"]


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
    with suppress(KeyquorumError):
        bulletins.find(ADMITTED)  # reads a file that the admin has put there
    # A list that is kept from a lost log has no leaf, and restricts whatever its version.
    lists = [
        (leaf := changes.index_of(each.digest), MAX_INTEGER if leaf is None else each.version, each.value)
        for each in bulletins.upcoming(ADMITTED)
    ]
    if (accepted := bulletins.last(ADMITTED)) is not None:
        lists.append((changes.index_of(bulletins.digest(MEMBERS)), bulletins.last_version(ADMITTED), accepted))
    entries = possible_entries(name, identity.fingerprint, changes, identities) if lists else []
    passed_on = changes.at(renamed(name).tag, MAX_INTEGER) if entries else None
    # If its entry returned, the file would get the keys of the holders in between.
    was_replaced = passed_on is not None and any(0 < each.leaf < passed_on.index for each in entries)
    # The coordinator could withhold the request, so that the owner's file never comes under the list.
    if was_replaced or any(
        (name, entry.request) not in owners and entry.is_before(leaf, version)
        for entry in entries
        for leaf, version, owners in lists
    ):
        raise RefusedError(
            Reason.UNKNOWN_OWNER,
            "the operators have removed or replaced the owner with this name in the list of members",
            actual=name,
            next_step="To keep this owner, the custodian's admin runs `keyquorum-custodian owner add` again.",
        )


def require_no_listed_third(
    bulletins: Bulletins, changes: Changes, owners: Owners, identities: RequestIdentities, transfer: Transfer
) -> None:
    """Raises :class:`RefusedError` (``UNKNOWN_OWNER``) unless each listed request with the name of an owner's own
    transfer is known as the giver's or the heir's. The operators' transfer gives only recoverable keys."""
    if transfer.by_operators:
        return
    name, lists = transfer.owner, (bulletins.last(ADMITTED), *(each.value for each in bulletins.upcoming(ADMITTED)))
    requests = {request for each in lists for listed, request in each or () if listed == name}
    # The name's last request can be listed again without a new mark, so its return would not cancel the transfer.
    marks = changes.restricting(renamed(name))
    if changes.newest(renamed(name)) is None:  # a mark from a lost fork must not hide the log's own
        marks += changes.restricting(first_named(name))
    requests.update(each.means for each in marks)
    for request in requests:
        if identities.is_known(request):
            fingerprint = identities.of(request)
        elif owners.requests().get(name) == request:
            fingerprint = owners.fingerprint_in_file(name)
        else:
            fingerprint = identities.by_admin(request)
        # The coordinator could withhold the present owner's request, and have a former owner give the name away.
        if fingerprint not in (transfer.identity.fingerprint, transfer.heir_fingerprint):
            raise RefusedError(Reason.UNKNOWN_OWNER, f"the last listed {name} may be another identity")


def _require_staying(bulletins: Bulletins, name: str, request: str) -> None:
    # A removal must not wait for a review, or for a decision that the coordinator delays.
    for upcoming in bulletins.upcoming(ADMITTED):
        if (name, request) not in upcoming.value:
            raise RefusedError(
                Reason.UNKNOWN_OWNER,
                "the operators have removed the manifest's owner from the list of members",
                actual=f"version {upcoming.version}",
            )
