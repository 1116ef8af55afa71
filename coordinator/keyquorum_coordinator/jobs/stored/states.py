"""The states of a job and the allowed moves between them. This module has no storage and no clock.

A job waits (submitted, opened, ready), is held by a worker (claimed … uploading), or has ended. If its worker stops
answering, the job becomes ready again. A job gets at most :data:`MAX_ATTEMPTS` attempts.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import StrEnum
from types import MappingProxyType

from keyquorum_core.errors import Reason, StateError

MAX_ATTEMPTS = 3
"""After this many attempts by workers, the job has failed."""


class JobState(StrEnum):
    SUBMITTED = "submitted"  # the manifest is stored
    OPENED = "opened"  # a quorum answered the owner, who can now encrypt the bundle
    READY = "ready"  # the bundle is stored and the owner has signed the opening
    CLAIMED = "claimed"
    ATTESTING = "attesting"
    RUNNING = "running"
    UPLOADING = "uploading"
    COMPLETED = "completed"
    FAILED = "failed"
    CANCELLED = "cancelled"
    EXPIRED = "expired"


WAITING = (JobState.SUBMITTED, JobState.OPENED, JobState.READY)
HELD = (JobState.CLAIMED, JobState.ATTESTING, JobState.RUNNING, JobState.UPLOADING)
UNFINISHED = (*WAITING, *HELD)
"""Queries name these states, because databases use no index to exclude the final ones."""
FINAL = (JobState.COMPLETED, JobState.FAILED, JobState.CANCELLED, JobState.EXPIRED)

# A held job can lose its worker (it becomes ready, or expires if its time window is over), end, or be claimed again by
# the same worker after a restart. A result statement ends the job from any held state: a progress report can get lost,
# and that must not lose the result.
_LEAVE_HELD = frozenset(
    {
        JobState.CLAIMED,
        JobState.READY,
        JobState.COMPLETED,
        JobState.FAILED,
        JobState.CANCELLED,
        JobState.EXPIRED,
    }
)

MOVES: MappingProxyType[JobState, frozenset[JobState]] = MappingProxyType(
    {
        JobState.SUBMITTED: frozenset({JobState.OPENED, JobState.FAILED, JobState.CANCELLED, JobState.EXPIRED}),
        JobState.OPENED: frozenset({JobState.READY, JobState.CANCELLED, JobState.EXPIRED}),
        JobState.READY: frozenset({JobState.CLAIMED, JobState.CANCELLED, JobState.EXPIRED}),
        JobState.CLAIMED: (_LEAVE_HELD - {JobState.CLAIMED})
        | {JobState.ATTESTING, JobState.RUNNING, JobState.UPLOADING},
        JobState.ATTESTING: _LEAVE_HELD | {JobState.RUNNING, JobState.UPLOADING},
        JobState.RUNNING: _LEAVE_HELD | {JobState.UPLOADING},
        JobState.UPLOADING: _LEAVE_HELD,
        **dict.fromkeys(FINAL, frozenset[JobState]()),
    }
)


def is_legal(current: JobState, wanted: JobState) -> bool:
    return wanted in MOVES[current]


def check_move(job_id: str, current: JobState, wanted: JobState) -> None:
    """Raises :class:`StateError` (``STATE``) for a move that :data:`MOVES` does not allow."""
    if not is_legal(current, wanted):
        raise illegal(job_id, current, MOVES[current], f"become {wanted}")


def illegal(job_id: str, current: JobState, expected: Iterable[JobState], what: str) -> StateError:
    """The error for an action ``what`` that state ``current`` does not allow."""
    return StateError(
        Reason.STATE,
        f"job {job_id} is {current} and cannot {what}",
        expected=" or ".join(sorted(expected)) or "nothing: the job has finished",
        actual=current,
    )


def after_silence(attempts: int, over: bool) -> JobState:
    """The next state of a held job whose worker stopped answering.

    ``attempts`` includes the current one. ``over`` is true if the job's time window has ended."""
    if over:
        return JobState.EXPIRED
    return JobState.READY if attempts < MAX_ATTEMPTS else JobState.FAILED
