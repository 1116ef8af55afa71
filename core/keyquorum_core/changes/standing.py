"""The marks that the operators' lists leave: what is revoked, and which owner's name has changed hands."""

from __future__ import annotations

import hashlib
from contextlib import suppress
from typing import Final

from keyquorum_core.changes.state import State, roster_in_force
from keyquorum_core.changes.topics import Topic
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.joining.documents import MEMBERS, listed_owners
from keyquorum_core.operators.bulletin import Bulletin, peek_bulletin
from keyquorum_core.revocations import REVOCATIONS, Revocations, check_follows

__all__ = [
    "REVOKED_POLICIES",
    "first_named",
    "marks_of",
    "renamed",
    "require_entries_kept",
    "require_not_revoked",
    "require_roster_not_revoked",
    "revoked",
    "revoked_roster",
]

_REVOKED: Final = "revoked"
_LIFTED: Final = "lifted"
REVOKED_POLICIES: Final = Topic("revoked-policy", "all")
"""The mark that means a digest of all revoked policy bundles. It means nothing if there are none."""


def revoked(fingerprint: str) -> Topic:
    """The mark of the last list that revoked this owner, or lifted its revocation."""
    return Topic("revoked-owner", fingerprint)


def revoked_roster(digest: str) -> Topic:
    """The same for a roster."""
    return Topic("revoked-roster", digest)


def first_named(name: str) -> Topic:
    """The mark that means the digest of the first request to join that got this owner's name."""
    return Topic("named", name)


def renamed(name: str) -> Topic:
    """The mark that means the digest of the request to which the name has passed last. That can be the first one."""
    return Topic("renamed", name)


def require_not_revoked(fingerprint: str, state: State) -> None:
    """Raises :class:`RefusedError` (``REVOKED``)."""
    # Someone who has left, or a thief, still has the owner's key.
    if _means(revoked(fingerprint), state) == _REVOKED:
        raise RefusedError(Reason.REVOKED, "the operators revoked this owner", actual=fingerprint)


def require_roster_not_revoked(state: State) -> None:
    """Raises :class:`RefusedError` (``REVOKED``) if the ledger's newest roster is revoked."""
    digest = roster_in_force(state).digest
    # The coordinator could keep what its custodians have signed, and withhold the next roster.
    if _means(revoked_roster(digest), state) == _REVOKED:
        raise RefusedError(Reason.REVOKED, "the operators revoked the ledger's roster", actual=digest)


def require_entries_kept(change: Bulletin, state: State) -> None:
    """Raises :class:`RefusedError` (``ROLLBACK``) for a list of revocations that drops an entry of the one in force."""
    before = state.newest(Topic(REVOCATIONS.name)) if change.kind == REVOCATIONS.name else None
    if before is None:
        return
    # A new or restored custodian takes only the newest list, so it would not see what is missing.
    with suppress(MalformedError):
        check_follows(Revocations.read(peek_bulletin(before.content)), Revocations.read(change))


def marks_of(change: Bulletin, state: State) -> dict[Topic, str]:
    """The marks of a valid change of the operators. A body that no custodian would accept leaves none."""
    with suppress(MalformedError):
        if change.kind == REVOCATIONS.name:
            return _of_revocations(Revocations.read(change), state)
        if change.kind == MEMBERS:
            return _of_members(change, state)
    return {}


def _of_revocations(listed: Revocations, state: State) -> dict[Topic, str]:
    marks, topics = {}, {"owner": revoked, "roster": revoked_roster}
    for means, entries in ((_REVOKED, listed.revoked), (_LIFTED, listed.lifted)):
        for mark in (topics[target](subject) for target, subject in entries if target in topics):
            if (_means(mark, state) or _LIFTED) != means:
                marks[mark] = means
    policies = "".join(sorted(subject for target, subject in listed.revoked if target == "policy"))
    if (digest := policies and hashlib.sha256(policies.encode()).hexdigest()) != _means(REVOKED_POLICIES, state):
        marks[REVOKED_POLICIES] = digest
    return marks


def _of_members(change: Bulletin, state: State) -> dict[Topic, str]:
    marks = {}
    for name, request in sorted(listed_owners(change.body)):
        first = _means(first_named(name), state)
        if not first:
            marks[first_named(name)] = request
        elif request != (_means(renamed(name), state) or first):
            marks[renamed(name)] = request
    return marks


def _means(topic: Topic, state: State) -> str:
    found = state.newest(topic)
    return "" if found is None else found.means
