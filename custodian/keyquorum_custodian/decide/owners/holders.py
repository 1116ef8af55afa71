"""Which requests to join have had an owner's name, and when (docs/spec/transfer.md, "Keys of a name").

Invariants:

- The ledger's marks name requests. An owner that joins again has another request, but is the same holder.
- A request that this custodian has never seen may be anyone's.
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
    """A request got a name from the list with this leaf and version. In a lost log the leaf is 0."""

    request: str
    leaf: int
    version: int

    def is_before(self, leaf: int | None, version: int) -> bool:
        """Whether a list with this leaf and version is the entry's own, or a later one. None is no leaf."""
        return self.leaf <= leaf if self.leaf and leaf is not None else self.version <= version


def listings(view: View, name: str) -> list[InForce]:
    """The marks of the lists that have given this name to another request, in order."""
    return [*view.history(first_named(name)), *view.history(renamed(name))]


def possible_entries(view: View, name: str, fingerprint: str, requests: JoinRequests) -> list[NameHolding]:
    """The name's entries that may have this identity, without those that had ended at the last ``owner add``."""
    marks = listings(view, name)
    marks += [each for each in map(view.entry, (first_named(name), renamed(name))) if each and each not in marks]
    entries = [NameHolding(renamed(name).read(each), each.index, _version_of(view, each)) for each in marks]
    if not entries:
        return []
    members, request = requests.added(name)
    leaf = view.log.index_of(members)
    if leaf is not None:
        version = _version_at(view, leaf)
        entries = [each for each in entries if not each.is_before(leaf, version)]
        entries = [NameHolding(request, leaf, version), *entries] if request else entries
    return [each for each in entries if not requests.is_known(each.request) or requests.of(each.request) == fingerprint]


def _version_of(view: View, mark: InForce) -> int:
    return _version_at(view, mark.index) if mark.index else peek_bulletin(mark.content).version


def _version_at(view: View, leaf: int) -> int:
    members = document_topic(MEMBERS)
    return members.read(view.log.at(members.tag, leaf + 1))
