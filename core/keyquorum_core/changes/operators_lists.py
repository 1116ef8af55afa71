"""The rules for the operators' lists of revocations and of members.

A list of revocations must contain or reinstate every entry of its predecessor. Both kinds of list set the entries of
:mod:`.derived_entries`.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from contextlib import suppress

from keyquorum_core.changes.derived_entries import (
    REVOKED_POLICIES,
    Standing,
    first_named,
    renamed,
    revoked,
    revoked_roster,
)
from keyquorum_core.changes.state import InForce, LedgerState, value_of_topic
from keyquorum_core.changes.topics import Topic
from keyquorum_core.errors import MalformedError
from keyquorum_core.joining.documents import MEMBERS, listed_owners
from keyquorum_core.operators.bulletin import Bulletin, peek_bulletin
from keyquorum_core.revocations import REVOCATIONS, Revocations, check_follows


def require_entries_retained(change: Bulletin, state: LedgerState) -> None:
    """Raises :class:`RefusedError` (``ROLLBACK``) for a list of revocations that drops an entry of the one in force."""
    predecessor = state.newest(Topic(REVOCATIONS.name)) if change.kind == REVOCATIONS.name else None
    if predecessor is None:
        return
    # A new or restored custodian takes only the newest list, so it would not see what is missing.
    with suppress(MalformedError):
        check_follows(Revocations.read(peek_bulletin(predecessor.content)), Revocations.read(change))


def lists_revoking_more(newest_first: Iterable[InForce]) -> list[InForce]:
    """Return the lists of revocations that revoke something that no newer list does.

    Together they contain every entry.
    """
    lists = list[InForce]()
    seen = set[tuple[str, str]]()
    for change in newest_first:
        with suppress(MalformedError):
            names = Revocations.read(peek_bulletin(change.content)).revoked.keys()
            if not seen.issuperset(names):
                lists.append(change)
                seen.update(names)
    return lists


def derived_entries_of(change: Bulletin, state: LedgerState) -> dict[Topic, str]:
    """Return the derived entries of a valid change of the operators. A malformed body sets none."""
    with suppress(MalformedError):
        if change.kind == REVOCATIONS.name:
            return _of_revocations(Revocations.read(change), state)
        if change.kind == MEMBERS:
            return _of_members(change, state)
    return {}


def _of_revocations(listed: Revocations, state: LedgerState) -> dict[Topic, str]:
    derived: dict[Topic, str] = {}
    topics = {"owner": revoked, "roster": revoked_roster}
    for standing, entries in ((Standing.REVOKED, listed.revoked), (Standing.LIFTED, listed.lifted)):
        for topic in (topics[target](subject) for target, subject in entries if target in topics):
            if (value_of_topic(topic, state) or Standing.LIFTED) is not standing:
                derived[topic] = str(standing)
    policies = "".join(sorted(subject for target, subject in listed.revoked if target == "policy"))
    if (digest := policies and hashlib.sha256(policies.encode()).hexdigest()) != value_of_topic(
        REVOKED_POLICIES, state
    ):
        derived[REVOKED_POLICIES] = digest
    return derived


def _of_members(change: Bulletin, state: LedgerState) -> dict[Topic, str]:
    derived = {}
    for name, request in sorted(listed_owners(change.body)):
        first_request = value_of_topic(first_named(name), state)
        if not first_request:
            derived[first_named(name)] = request
        elif request != (value_of_topic(renamed(name), state) or first_request):
            derived[renamed(name)] = request
    return derived
