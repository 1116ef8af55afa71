"""The base class of all changes that owners sign. :data:`~keyquorum_core.changes.owners.KINDS` lists their kinds.

By default, such a change must replace the newest change of its topic, and must enter the ledger before its deadline.
Each id that it drops from a list is revoked permanently.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Annotated, ClassVar, Final, Self, cast

from keyquorum_core.changes.state import Effect, LedgerState, require_in_time, require_predecessor
from keyquorum_core.changes.topics import Topic
from keyquorum_core.crypto.delegate import Delegate
from keyquorum_core.crypto.signing import IDENTITY_MEMBER, Identity, PublicIdentity
from keyquorum_core.encoding.names import PRINCIPAL
from keyquorum_core.encoding.record_fields import (
    check_members,
    optional,
    read_members,
    text,
    write_members,
)
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.operators.bulletin import Bulletin, peek_bulletin, sign_bulletin
from keyquorum_core.operators.roster import Roster
from keyquorum_core.times import moment

MISSING_HISTORY: Final = "the cluster was restored with missing history"
"""Clients recognise the refusal by these words, which custodians of release 0.4 use too."""
PATIENCE: Final = 600
"""The number of seconds within which a change must enter the ledger."""


def ended(owner: PublicIdentity, listed_id: str) -> Topic:
    """Return the derived entry that permanently revokes a grant, a service or a delegation."""
    return Topic("ended", listed_id, owner)


def from_lost_history(what: str, owner: str, lost_before: int) -> RefusedError:
    """Return the refusal of a right that was signed before the loss.

    Its revocation may be lost, so it counts as revoked.
    """
    return RefusedError(
        Reason.REVOKED,
        f"{what} counts as revoked, because {MISSING_HISTORY}",
        expected=f"one from {moment(lost_before)} or later",
        next_step=f"Ask {owner} to sign it again.",
        details={"target": "history"},  # the status shows a fault, as this may be unintended
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class OwnerValue:
    """The body of an owner's change. Raises :class:`MalformedError` for invalid values."""

    KIND: ClassVar[str]

    owner: Annotated[str, text(PRINCIPAL)]
    identity: Annotated[PublicIdentity, IDENTITY_MEMBER]
    signer: Annotated[PublicIdentity | None, optional(IDENTITY_MEMBER)] = None
    """The new owner that signs in place of ``identity`` (:mod:`keyquorum_core.changes.transfers`)."""

    def __post_init__(self) -> None:
        check_members(self, self.KIND)

    @property
    def topic(self) -> Topic:
        return Topic(self.KIND, "", self.identity)

    @property
    def follows(self) -> Topic:
        """The topic or derived entry whose newest change this one must replace, if it needs a predecessor."""
        return self.topic

    @property
    def acting(self) -> Delegate | None:
        """The delegate that signs for the owner. Only a kind whose :meth:`effect` checks the delegate may have one."""
        return None

    def body(self) -> dict[str, object]:
        return write_members(self)

    def signed(self, signer: Identity, roster: Roster, now: int, replaces: str = "", last_moment: int = 0) -> bytes:
        """Return the envelope of a change with this value.

        ``now`` and ``last_moment`` are unix seconds; 0 is no limit.
        """
        change = Bulletin(
            roster.cluster,
            self.KIND,
            version=1,
            issued_at=now,
            expires_at=now + PATIENCE,
            body=replace(self, signer=None if signer.public == self.identity or self.acting else signer.public).body(),
            cluster_id=roster.cluster_id,
            replaces=replaces,
            last_moment=last_moment if last_moment < 2**53 else 0,
        )
        return sign_bulletin(change, [signer])

    @classmethod
    def read(cls, change: Bulletin) -> Self:
        """Parse the body without verifying its signatures. Raises :class:`MalformedError`."""
        return read_members(cls, Fields(dict(change.body), cls.KIND))

    @classmethod
    def of(cls, content: bytes) -> Self:
        """Return the value of a change that is known to be valid."""
        cached = _value_of if len(content) <= _SMALL else _large_value_of
        return cast(Self, cached(cls.KIND, cls.read, content))

    def effect(self, change: Bulletin, state: LedgerState) -> Effect:
        """Return the effect of this change. Raises :class:`RefusedError` if the change is rejected."""
        predecessor = state.newest(self.topic)
        require_predecessor(change, predecessor)
        require_in_time(change, state)
        dropped = set() if predecessor is None else self.of(predecessor.content).ids - self.ids
        # What was dropped once stays revoked, even if it is listed again.
        return Effect(
            self.topic,
            change.digest,
            derived_entries={ended(self.identity, listed_id): "" for listed_id in sorted(dropped)},
        )

    @property
    def ids(self) -> set[str]:
        """The ids of the grants, services or delegations that the value lists."""
        return set()


def _read_value(kind: str, read: Callable[[Bulletin], OwnerValue], content: bytes) -> OwnerValue:
    change = peek_bulletin(content)
    if change.kind != kind:
        raise MalformedError(Reason.BULLETIN, "the change has another kind", expected=kind, actual=change.kind)
    return read(change)


_SMALL = 128 << 10
_value_of = lru_cache(maxsize=64)(_read_value)
_large_value_of = lru_cache(maxsize=8)(_read_value)  # a stranger's list of delegations can take 7 MB
