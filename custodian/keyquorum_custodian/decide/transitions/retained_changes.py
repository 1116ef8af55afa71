"""When a restriction that a successor ledger has lost stops applying.

A custodian retains each pending change that a new log lacks. The retained change restricts beside the new log's own
change of the same topic, so a request needs both to allow it. It grants nothing, because it is never committed. This
module implements the table in docs/spec/changes.md, "Changes that a successor ledger leaves out".
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.ceremony.make import CERTIFICATE_TYPE
from keyquorum_core.changes.approvals import REFUSED, REPLACED, Approval
from keyquorum_core.changes.epochs import ERASED, ERASURE, Erasure
from keyquorum_core.changes.owners import DataSetValue
from keyquorum_core.changes.rules import name_of
from keyquorum_core.changes.state import InForce
from keyquorum_core.changes.topics import Topic
from keyquorum_core.crypto.signing import peek_type
from keyquorum_core.encoding.names import MAX_INTEGER
from keyquorum_core.errors import MalformedError, RefusedError
from keyquorum_core.operators.bulletin import CHANGE_TYPE, peek_bulletin
from keyquorum_core.revocations import NOTHING, REVOCATIONS, check_follows
from keyquorum_custodian.decide.records import DESTROYED
from keyquorum_custodian.decide.views import ChangeLog

REVOCATIONS_TAG: Final = Topic(REVOCATIONS.name).tag


@dataclass(frozen=True, slots=True)
class RetainedChange:
    tag: str
    """The topic in which it restricts. This is the change's own topic, or one in which it has set a derived entry."""
    change: InForce
    since: int
    """When the admin approved the log that lacks it, in unix seconds."""


@dataclass(frozen=True, slots=True)
class Recollection:
    """What this custodian knows apart from the log that is being examined. Changes are named by their digests."""

    is_in_another_log: Callable[[str], bool]
    came_before: Callable[[str, str], bool]
    """Whether another log has the first change in front of the second."""
    epoch_state: Callable[[str, int], str]
    """The state of a key's epoch at this custodian. It is empty if the custodian never had the epoch."""


def supersedes(change: InForce, retained: RetainedChange, log: ChangeLog, memory: Recollection) -> bool:
    """Return whether the log's change replaces the retained one. For revocations, see :func:`has_all_revocations`."""
    lost = retained.change
    # A later time revokes more grants, whenever its change was signed.
    if is_grant_time(lost):
        return int(change.value) >= int(lost.value)
    # The new log accepts an approval whose refusal it lacks, but a refusal is permanent.
    if lost.value.startswith(REFUSED):
        return change.value.startswith(REFUSED)
    # The new log accepts notices for an epoch whose erasure it lacks, but they do not bring the seeds back.
    if _state_of_erased_epoch(lost, memory) == DESTROYED:
        return change.value == ERASED
    # The new log accepts an erasure that a lost notice had invalidated. Clients must see that the seeds are still here.
    if lost.value != ERASED and (state := _state_of_erased_epoch(change, memory)) is not None:
        return state in ("", DESTROYED)
    # The coordinator could enter the replaced approval after the approval that has replaced it.
    if lost.value.startswith(REPLACED):
        return change.value.startswith((REPLACED, REFUSED)) or _is_newer(change, retained, memory)
    if (index := log.index_of(lost.digest)) is not None and index <= change.index:
        return True
    # Another change can set the same derived entry, and a completed transfer could never be repeated. Approvals are an
    # exception: all of them set the same entry, also a withheld one that the retained approval has invalidated.
    if (
        change.value == lost.value
        and name_of(lost.content).topic.tag != retained.tag
        and kind_of(lost) != Approval.KIND
    ):
        return True
    # The coordinator could enter an older change that it has held back.
    return _is_newer(change, retained, memory)


def has_all_revocations(newest: InForce, retained: RetainedChange, log: ChangeLog, memory: Recollection) -> bool:
    """Return whether this revocation list, or one before it, has taken over all entries of the retained list.

    A later list is not enough, because the operators could revoke something else without knowing what was lost.
    """
    signed = peek_bulletin(retained.change.content)
    try:
        lost = REVOCATIONS.read(signed)
    except MalformedError:
        lost = NOTHING
    change: InForce | None = newest
    while change is not None:
        if change.digest == retained.change.digest:
            return True
        if _is_newer(change, retained, memory):
            with suppress(MalformedError, RefusedError):
                check_follows(lost, later := REVOCATIONS.read(peek_bulletin(change.content)))
                # The coordinator could enter a withheld reinstatement that the retained list has invalidated. Each list
                # repeats the earlier reinstatements with their dates, and the operators' clocks can differ.
                after = max(retained.since, signed.issued_at)
                if all(reinstated.at > after for name, reinstated in later.lifted.items() if name in lost.revoked):
                    return True
        change = log.at(REVOCATIONS_TAG, change.index)
    return False


def _is_newer(change: InForce, retained: RetainedChange, memory: Recollection) -> bool:
    """Return whether the change was made after the retained one was lost."""
    lost = retained.change
    # Its date would not show this if its signer's clock was ahead.
    if memory.came_before(change.digest, lost.digest):  # check
        return False
    if _type_of(change) == CHANGE_TYPE:
        return peek_bulletin(change.content).issued_at > retained.since
    # The certificate of an abandoned ceremony is in no earlier log either, so certificates count by their numbers.
    if _type_of(change) == _type_of(lost) == CERTIFICATE_TYPE:
        return peek_certificate(change.content).plan.epoch > peek_certificate(lost.content).plan.epoch
    return not memory.is_in_another_log(change.digest)


def _state_of_erased_epoch(change: InForce, memory: Recollection) -> str | None:
    """Return the state at this custodian of the epoch that the change erases, or None if it is no erasure."""
    if change.value != ERASED or kind_of(change) != ERASURE:
        return None
    erasure = Erasure.read(peek_bulletin(change.content))
    return memory.epoch_state(erasure.key_id, erasure.epoch)


def is_grant_time(entry: InForce) -> bool:
    """Return whether this is the derived entry ``granted``, which revokes the grants from before its time."""
    if not entry.value.isdecimal() or len(entry.value) > len(str(MAX_INTEGER)):  # a digest can have only digits too
        return False
    return kind_of(entry) == DataSetValue.KIND


def kind_of(change: InForce) -> str:
    """Return the kind of a change. It is empty for a roster or a certificate."""
    return peek_bulletin(change.content).kind if _type_of(change) == CHANGE_TYPE else ""


def _type_of(change: InForce) -> str:
    return peek_type(change.content, "change", len(change.content))
