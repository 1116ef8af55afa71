"""Finds which join requests have had an owner's name, and when (docs/spec/transfer.md, "Keys of a name").

Invariants:

- The ledger records requests, not identities. An owner that joins again has another request, but is the same holder.
- A request that this custodian has never seen may belong to anyone.
"""

from __future__ import annotations

from typing import NamedTuple

from keyquorum_core.changes.derived_entries import first_named, renamed
from keyquorum_core.changes.state import InForce
from keyquorum_core.changes.topics import document_topic
from keyquorum_core.joining.documents import MEMBERS
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_custodian.decide.owners.files import JoinRequests
from keyquorum_custodian.decide.views import View


class NameHolding(NamedTuple):
    """A request got a name from the list of members with this ledger index and version.

    In a lost log, the index is 0.
    """

    request: str
    leaf: int
    version: int

    def is_before(self, leaf: int | None, version: int) -> bool:
        """Return whether the list with this index and version gave the name, or came later.

        A list outside the ledger has no index.
        """
        return self.leaf <= leaf if self.leaf and leaf is not None else self.version <= version


def listings(view: View, name: str) -> list[InForce]:
    """Return the derived entries of the lists that have given this name to another request, in order."""
    return [*view.history(first_named(name)), *view.history(renamed(name))]


def possible_entries(view: View, name: str, fingerprint: str, requests: JoinRequests) -> list[NameHolding]:
    """Return the holdings of the name that may belong to this identity, except those that were over at the last ``owner
    add``.
    """
    name_entries = listings(view, name)
    name_entries += [
        listing
        for listing in map(view.entry, (first_named(name), renamed(name)))
        if listing and listing not in name_entries
    ]
    holdings = [
        NameHolding(renamed(name).read(listing), listing.index, _version_of(view, listing)) for listing in name_entries
    ]
    if not holdings:
        return []
    members, request = requests.added(name)
    leaf = view.log.index_of(members)
    if leaf is not None:
        version = _version_at(view, leaf)
        holdings = [holding for holding in holdings if not holding.is_before(leaf, version)]
        holdings = [NameHolding(request, leaf, version), *holdings] if request else holdings
    return [
        holding
        for holding in holdings
        if not requests.is_known(holding.request) or requests.of(holding.request) == fingerprint
    ]


def _version_of(view: View, listing: InForce) -> int:
    return _version_at(view, listing.index) if listing.index else peek_bulletin(listing.content).version


def _version_at(view: View, leaf: int) -> int:
    members = document_topic(MEMBERS)
    return members.read(view.log.at(members.tag, leaf + 1))
