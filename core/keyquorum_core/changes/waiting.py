"""Changes that take effect only after a public waiting period (docs/spec/changes.md, "Waiting periods").

The coordinator chooses the ledger's time, so that time cannot end a period. Each custodian counts the period by its own
clock, and then says so in a change of its own. The period is over when the ledger has those of a quorum. So its end has
one position in the ledger, before or after any cancellation, and is the same at a new or restored custodian.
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
"""Returns the marks that a change sets when its period is over, or None if it can no longer take effect. Raises
an error if the period cannot end yet."""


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
        """Whether the change has taken effect."""
        return self.state == OVER

    @property
    def is_cancelled(self) -> bool:
        return self.state == CANCELLED


def topic(digest: str) -> Topic[Period]:
    """The mark with the waiting period of the change with this digest."""
    return Topic(_WAITING, digest, parse=Period.parse)


def begin(digest: str, *fingerprints: str) -> dict[Topic, str]:
    """The marks with which a change begins to wait. Revoking one of these owners, at most three, cancels it."""
    return {topic(digest): str(Period(_WAITING, fingerprints))}


def cancel(digest: str, state: LedgerState) -> dict[Topic, str]:
    """The marks that cancel a change. There are none unless it waits."""
    return {} if waiting(digest, state) is None else {topic(digest): CANCELLED}


def waiting(digest: str, state: LedgerState) -> InForce | None:
    """The change with this digest, if it still waits."""
    mark = state.newest(topic(digest))
    if mark is None:
        return None
    period = topic(digest).read(mark)
    # A thief's change must stay cancelled, also when the revocation is lifted.
    revocations = (state.newest(revoked(each)) for each in period.owners)
    is_stopped = any(each is not None and each.index > mark.index for each in revocations)
    return mark if period.state == _WAITING and not is_stopped else None


@dataclass(frozen=True, slots=True)
class Waited:
    """The custodian with the fingerprint ``custodian`` has counted the whole period of the change ``change``."""

    change: Sha256
    custodian: Sha256

    def __post_init__(self) -> None:
        check_members(self, KIND)

    @property
    def topic(self) -> Topic:
        return Topic(KIND, f"{self.change}/{self.custodian}")

    @staticmethod
    def read(change: Bulletin) -> Waited:
        """Does not verify signatures. Raises :class:`MalformedError`."""
        return read_members(Waited, Fields(dict(change.body), KIND))

    def sign(self, custodian: Identity, roster: Roster, now: int) -> bytes:
        """A DSSE envelope."""
        change = Bulletin(roster.cluster, KIND, 1, now, now + 1, write_members(self), cluster_id=roster.cluster_id)
        return sign_bulletin(change, [custodian])


def judge_waited(content: bytes, state: LedgerState, endings: Mapping[str, Ending]) -> Effect:
    """The rule for these changes. ``endings`` has an entry for each kind that sets marks at the end of its period."""
    roster, said = roster_in_force(state), Waited.read(peek_bulletin(content))
    change = verify_signed_declaration(content, KIND, said.custodian, state)
    mark = waiting(said.change, state)
    # The coordinator could keep what custodians have signed, and enter it after a cancellation.
    if mark is None:
        raise StateError(Reason.STATE, "this change does not wait", actual=said.change)
    words = {each.id: Waited(said.change, each.identity.fingerprint) for each in roster.custodians}
    counted = {name for name, word in words.items() if word == said or state.newest(word.topic)}
    # Custodians that are no quorum could lie about their clocks.
    if not roster.quorum_of().is_qualified(counted):  # check
        return Effect(said.topic, change.digest)
    waited = peek_bulletin(mark.content)
    marks = endings[waited.kind](waited, state) if waited.kind in endings else {}
    outcome = CANCELLED if marks is None else OVER
    return Effect(said.topic, change.digest, marks={**(marks or {}), topic(said.change): outcome})
