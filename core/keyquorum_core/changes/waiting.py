"""Changes that take effect only after a public waiting period (docs/spec/changes.md, "Waiting periods").

The coordinator chooses the ledger's time, so that time cannot end a period. Each custodian measures the period with its
own clock, and then signs a declaration that it has passed. The period is over when the ledger contains the declarations
of a quorum. So its end has one position in the ledger, before or after any cancellation, and is the same at a new or
restored custodian.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from keyquorum_core.changes.derived_entries import revoked
from keyquorum_core.changes.state import Effect, InForce, LedgerState, roster_in_force, verify_signed_declaration
from keyquorum_core.changes.topics import Topic
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.encoding.record_fields import Sha256, check_members, read_members, write_members
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import Reason, StateError
from keyquorum_core.operators.bulletin import Bulletin, peek_bulletin, sign_bulletin
from keyquorum_core.operators.roster import Roster

KIND: Final = "waited"
OVER: Final = "over"
CANCELLED: Final = "cancelled"
_WAITING: Final = "waiting"

Ending = Callable[[Bulletin, LedgerState], Mapping[Topic, str] | None]
"""Returns the derived entries that a change sets when its period is over, or None if it can no longer take effect.

Raises an error if the period cannot end yet.
"""


class Period(NamedTuple):
    """The state of a waiting period. While it runs, revoking one of the ``owners`` (fingerprints) cancels it."""

    state: str = ""
    owners: tuple[str, ...] = ()

    def __str__(self) -> str:
        return " ".join((self.state, *self.owners))

    @staticmethod
    def parse(text: str) -> Period:
        state, *owners = text.split(" ")
        return Period(state, tuple(owners))

    @property
    def is_over(self) -> bool:
        """Return whether the change has taken effect."""
        return self.state == OVER

    @property
    def is_cancelled(self) -> bool:
        return self.state == CANCELLED


def topic(digest: str) -> Topic[Period]:
    """Return the derived entry with the waiting period of the change with this digest."""
    return Topic(_WAITING, digest, parse=Period.parse)


def begin(digest: str, *fingerprints: str) -> dict[Topic, str]:
    """Return the derived entries with which a change begins to wait.

    Revoking one of these owners, at most three, cancels it.
    """
    return {topic(digest): str(Period(_WAITING, fingerprints))}


def cancel(digest: str, state: LedgerState) -> dict[Topic, str]:
    """Return the derived entries that cancel a change. There are none unless it waits."""
    return {} if waiting(digest, state) is None else {topic(digest): CANCELLED}


def waiting(digest: str, state: LedgerState) -> InForce | None:
    """Return the change with this digest, if it still waits."""
    entry = state.newest(topic(digest))
    if entry is None:
        return None
    period = topic(digest).read(entry)
    # A thief's change must stay cancelled, even after the owner is reinstated.
    revocations = (state.newest(revoked(owner)) for owner in period.owners)
    is_stopped = any(revocation is not None and revocation.index > entry.index for revocation in revocations)
    return entry if period.state == _WAITING and not is_stopped else None


@dataclass(frozen=True, slots=True)
class Waited:
    """The custodian with the fingerprint ``custodian`` declares that the whole waiting period of ``change`` has
    passed."""

    change: Sha256
    custodian: Sha256

    def __post_init__(self) -> None:
        check_members(self, KIND)

    @property
    def topic(self) -> Topic:
        return Topic(KIND, f"{self.change}/{self.custodian}")

    @staticmethod
    def read(change: Bulletin) -> Waited:
        """Parse the body without verifying its signatures. Raises :class:`MalformedError`."""
        return read_members(Waited, Fields(dict(change.body), KIND))

    def sign(self, custodian: Identity, roster: Roster, now: int) -> bytes:
        """Return the signed change as a DSSE envelope."""
        change = Bulletin(roster.cluster, KIND, 1, now, now + 1, write_members(self), cluster_id=roster.cluster_id)
        return sign_bulletin(change, [custodian])


def judge_waited(content: bytes, state: LedgerState, endings: Mapping[str, Ending]) -> Effect:
    """A declaration is valid while its change waits, and the one that completes a quorum ends the period.

    ``endings`` has a function for each kind of change that sets derived entries at that point.
    """
    roster = roster_in_force(state)
    declaration = Waited.read(peek_bulletin(content))
    change = verify_signed_declaration(content, KIND, declaration.custodian, state)
    waiting_entry = waiting(declaration.change, state)
    # The coordinator could keep what custodians have signed, and enter it after a cancellation.
    if waiting_entry is None:
        raise StateError(Reason.STATE, "this change does not wait", actual=declaration.change)
    declarations = {
        custodian.id: Waited(declaration.change, custodian.identity.fingerprint) for custodian in roster.custodians
    }
    declared_by = {
        name for name, expected in declarations.items() if expected == declaration or state.newest(expected.topic)
    }
    # Custodians that are no quorum could lie about their clocks.
    if not roster.quorum_of().is_qualified(declared_by):  # check
        return Effect(declaration.topic, change.digest)
    waited = peek_bulletin(waiting_entry.content)
    derived = endings[waited.kind](waited, state) if waited.kind in endings else {}
    outcome = CANCELLED if derived is None else OVER
    return Effect(
        declaration.topic, change.digest, derived_entries={**(derived or {}), topic(declaration.change): outcome}
    )
