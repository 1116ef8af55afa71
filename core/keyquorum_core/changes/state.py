"""Defines what a rule may read of the ledger before a change, and the effect that a valid change has.

A rule has no clock and no settings, so all honest custodians reach the same verdict.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Final, Protocol

from keyquorum_core.changes.topics import Topic
from keyquorum_core.errors import MalformedError, Reason, RefusedError, StateError
from keyquorum_core.operators.bulletin import Bulletin, verify_bulletin
from keyquorum_core.operators.roster import Roster
from keyquorum_core.times import moment

_MAX_DECLARATION: Final = 16 << 10
"""The limit is small because a custodian's declaration needs only one signature."""


@dataclass(frozen=True, slots=True)
class Effect:
    """The effect of a valid change: it becomes the newest change of its topic, and sets derived entries."""

    topic: Topic
    digest: str
    """SHA-256 of its payload, in hex. The next change names it."""
    value: str = ""
    """The stored text of its value, which :meth:`Topic.read` reads. Statements repeat it for callers that must not
    get the whole change."""
    derived_entries: Mapping[Topic, str] = field(default_factory=dict)
    """The derived entries: other topics whose newest change this becomes, each with its value there.

    They record facts that outlast the change, such as the revocation of a grant.
    """


@dataclass(frozen=True, slots=True)
class InForce:
    """A valid change as an entry of a topic.

    ``index`` is its position in the ledger, and :meth:`Topic.read` gives its value.
    """

    digest: str
    value: str
    index: int
    load: Callable[[], bytes] = field(repr=False, compare=False)

    @property
    def content(self) -> bytes:
        """The change's envelope. It can be large, so it is loaded on demand."""
        return self.load()


class LedgerState(Protocol):
    """The ledger's state up to one entry. It has no clock and no settings, so all honest custodians judge alike."""

    @property
    def cluster_id(self) -> str: ...

    @property
    def roster(self) -> Roster | None:
        """The newest roster in the ledger, or None before the first roster."""

    @property
    def time(self) -> int:
        """The highest time in the ledger entry of any change so far, in unix seconds."""

    def newest(self, topic: Topic) -> InForce | None: ...


def value_of_topic[T](topic: Topic[T], state: LedgerState) -> T:
    """Return the topic's newest value."""
    return topic.read(state.newest(topic))


def roster_in_force(state: LedgerState) -> Roster:
    """Raises :class:`RefusedError` (``ROSTER``) while the ledger has no roster."""
    if state.roster is None:
        raise RefusedError(Reason.ROSTER, "the ledger has no roster yet")
    return state.roster


def verify_signed_declaration(content: bytes, kind: str, fingerprint: str, state: LedgerState) -> Bulletin:
    """Verify that this custodian of the ledger's newest roster has signed a declaration.

    Raises ``TOO_LARGE``, ``ROSTER``, and as :func:`verify_bulletin`.
    """
    if len(content) > _MAX_DECLARATION:
        raise MalformedError(Reason.TOO_LARGE, "the change is too large", expected=f"{_MAX_DECLARATION} bytes")
    roster = roster_in_force(state)
    signers = {
        custodian.id: custodian.identity
        for custodian in roster.custodians
        if custodian.identity.fingerprint == fingerprint
    }
    # The keys of a custodian that has left may be stolen.
    if not signers:
        raise StateError(Reason.ROSTER, "the ledger's newest roster has no such custodian", actual=fingerprint)
    # One custodian could speak for all others.
    return verify_bulletin(content, kind, signers, 1, cluster=roster.cluster)


def require_predecessor(change: Bulletin, before: InForce | None) -> None:
    """Raises :class:`RefusedError` (``ROLLBACK``) unless the change replaces the one in force."""
    expected = "" if before is None else before.digest
    # Otherwise a signer could be shown an old value, and undo what it never saw.
    if change.replaces != expected:
        raise RefusedError(
            Reason.ROLLBACK,
            f"{change.name} does not replace the change that is in force",
            expected=expected or "none",
            actual=change.replaces or "none",
            next_step="Make the change again, from what is in force now.",
        )


def require_in_time(change: Bulletin, state: LedgerState) -> None:
    """Raises :class:`RefusedError` (``EXPIRED``) if the change's deadline has passed."""
    # Otherwise a coordinator could keep a change that was reported as failed, and enter it later.
    if change.last_moment and state.time > change.last_moment:
        raise RefusedError(
            Reason.EXPIRED,
            f"{change.name} entered the ledger too late",
            expected=f"until {moment(change.last_moment)}",
            actual=moment(state.time),
        )
