"""The state machine of ceremonies: steps, states and allowed moves of every kind (docs/spec/ceremony.md).

:data:`PHASES` lists the steps of each kind in order. :data:`MOVES` has the allowed moves between a custodian's states,
:data:`POSITIONS` those between a coordinator's steps. Both sides store their position before they answer. They refuse
moves that are not in the table, and accept a repeated move.

::

    generate, rotate   propose → share → deliver → confirm → activate   no way back once the certificate is complete
    repair, replace    propose → give → restore                         nothing changes before the last step
    destroy            propose → erase                                  no way back once all custodians consented
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Final


class CeremonyKind(StrEnum):
    """The purpose of a ceremony."""

    GENERATE = "generate"
    """Makes a new epoch: a key's first, or one for another committee or quorum rule."""
    ROTATE = "rotate"
    """Makes the next epoch from the current one."""
    REPAIR = "repair"
    """Gives a custodian the epoch's seeds that it lacks, from their other holders."""
    REPLACE = "replace"
    """Like repair, for a custodian that replaces the one in the epoch's certificate."""
    DESTROY = "destroy"
    """Erases an epoch's seeds at all custodians."""


MAKING: Final = frozenset({CeremonyKind.GENERATE, CeremonyKind.ROTATE})
REBUILDING: Final = frozenset({CeremonyKind.REPAIR, CeremonyKind.REPLACE})


class CeremonyStep(StrEnum):
    """A coordinator's position in a ceremony: the step that it asks custodians for, or the end."""

    PROPOSE = "propose"
    SHARE = "share"
    DELIVER = "deliver"
    CONFIRM = "confirm"
    ACTIVATE = "activate"
    GIVE = "give"
    RESTORE = "restore"
    ERASE = "erase"
    DONE = "done"
    CANCELLED = "cancelled"


class CeremonyState(StrEnum):
    """A custodian's position in a ceremony."""

    NEW = "new"
    PENDING = "pending"
    """Waits for the approval of this custodian's admin."""
    PROPOSED = "proposed"
    SHARED = "shared"
    DELIVERED = "delivered"
    CONFIRMED = "confirmed"
    ACTIVE = "active"
    GIVEN = "given"
    RESTORED = "restored"
    ERASED = "erased"
    """The seeds are deleted from the database. They may still be on the disk until the receipt is signed."""
    DESTROYED = "destroyed"
    CANCELLED = "cancelled"


@dataclass(frozen=True, slots=True)
class Phase:
    """A step and the states that it leads a custodian to.

    ``attempt``: seconds for one call. ``patience``: seconds until the coordinator stops asking. ``binding``: the
    ceremony cannot be cancelled once this step has begun.
    """

    step: CeremonyStep
    reaches: frozenset[CeremonyState]
    attempt: float
    patience: float
    binding: bool = False


def _phase(step: CeremonyStep, *reaches: CeremonyState, binding: bool = False, patience: float = 300.0) -> Phase:
    return Phase(step, frozenset(reaches), attempt=60.0, patience=patience, binding=binding)


_MAKE: Final = (
    _phase(CeremonyStep.PROPOSE, CeremonyState.PROPOSED),
    _phase(CeremonyStep.SHARE, CeremonyState.SHARED),
    _phase(CeremonyStep.DELIVER, CeremonyState.DELIVERED),
    _phase(CeremonyStep.CONFIRM, CeremonyState.CONFIRMED),
    _phase(CeremonyStep.ACTIVATE, CeremonyState.ACTIVE, binding=True),
)
_REBUILD: Final = (
    _phase(CeremonyStep.PROPOSE, CeremonyState.PROPOSED),
    _phase(CeremonyStep.GIVE, CeremonyState.GIVEN),
    _phase(CeremonyStep.RESTORE, CeremonyState.RESTORED),
)

PHASES: Final[Mapping[CeremonyKind, tuple[Phase, ...]]] = {
    CeremonyKind.GENERATE: _MAKE,
    CeremonyKind.ROTATE: _MAKE,
    CeremonyKind.REPAIR: _REBUILD,
    CeremonyKind.REPLACE: _REBUILD,
    CeremonyKind.DESTROY: (
        _phase(CeremonyStep.PROPOSE, CeremonyState.PROPOSED),
        _phase(CeremonyStep.ERASE, CeremonyState.DESTROYED, binding=True),
    ),
}
APPROVAL_PATIENCE: Final = 7 * 86400
"""Seconds that a ceremony waits for the approval of the custodians' admins before it is given up."""
PLAN_LIFETIME: Final = 8 * 86400
"""The maximum age of a plan, in seconds, when a ceremony starts or erases seeds."""
PLAN_SKEW: Final = 300
"""How far a plan's date may be ahead of a custodian's clock, in seconds."""

FINAL: Final = frozenset({CeremonyState.ACTIVE, CeremonyState.GIVEN, CeremonyState.RESTORED, CeremonyState.DESTROYED})
"""States in which a custodian has finished its part."""

_STATES_MAKING: Final[Mapping[CeremonyState, frozenset[CeremonyState]]] = {
    CeremonyState.NEW: frozenset({CeremonyState.PENDING, CeremonyState.PROPOSED}),
    CeremonyState.PENDING: frozenset({CeremonyState.PROPOSED, CeremonyState.CANCELLED}),
    CeremonyState.PROPOSED: frozenset({CeremonyState.SHARED, CeremonyState.CANCELLED}),
    CeremonyState.SHARED: frozenset({CeremonyState.DELIVERED, CeremonyState.CANCELLED}),
    CeremonyState.DELIVERED: frozenset({CeremonyState.CONFIRMED, CeremonyState.CANCELLED}),
    CeremonyState.CONFIRMED: frozenset({CeremonyState.ACTIVE, CeremonyState.CANCELLED}),
    CeremonyState.ACTIVE: frozenset(),
    CeremonyState.CANCELLED: frozenset(
        {CeremonyState.ACTIVE}
    ),  # only if it had confirmed, and with a complete certificate
}
_STATES_REBUILDING: Final[Mapping[CeremonyState, frozenset[CeremonyState]]] = {
    CeremonyState.NEW: frozenset({CeremonyState.PENDING, CeremonyState.PROPOSED}),
    CeremonyState.PENDING: frozenset({CeremonyState.PROPOSED, CeremonyState.CANCELLED}),
    CeremonyState.PROPOSED: frozenset(
        {CeremonyState.GIVEN, CeremonyState.RESTORED, CeremonyState.CANCELLED}
    ),  # given: co-holders; restored: target
    CeremonyState.GIVEN: frozenset(),
    CeremonyState.RESTORED: frozenset(),
    CeremonyState.CANCELLED: frozenset(),
}
_STATES_DESTROYING: Final[Mapping[CeremonyState, frozenset[CeremonyState]]] = {
    CeremonyState.NEW: frozenset({CeremonyState.PENDING, CeremonyState.PROPOSED}),
    CeremonyState.PENDING: frozenset({CeremonyState.PROPOSED, CeremonyState.CANCELLED}),
    CeremonyState.PROPOSED: frozenset({CeremonyState.ERASED, CeremonyState.CANCELLED}),
    CeremonyState.ERASED: frozenset({CeremonyState.DESTROYED}),
    CeremonyState.DESTROYED: frozenset(),
    CeremonyState.CANCELLED: frozenset(),
}

MOVES: Final[Mapping[CeremonyKind, Mapping[CeremonyState, frozenset[CeremonyState]]]] = {
    CeremonyKind.GENERATE: _STATES_MAKING,
    CeremonyKind.ROTATE: _STATES_MAKING,
    CeremonyKind.REPAIR: _STATES_REBUILDING,
    CeremonyKind.REPLACE: _STATES_REBUILDING,
    CeremonyKind.DESTROY: _STATES_DESTROYING,
}
"""Kind → a custodian's state → the states that may follow."""


def _positions(kind: CeremonyKind) -> Mapping[CeremonyStep, frozenset[CeremonyStep]]:
    phases = PHASES[kind]
    following = [*(each.step for each in phases[1:]), CeremonyStep.DONE]
    return {
        each.step: frozenset({after} if each.binding else {after, CeremonyStep.CANCELLED})
        for each, after in zip(phases, following, strict=True)
    }


POSITIONS: Final[Mapping[CeremonyKind, Mapping[CeremonyStep, frozenset[CeremonyStep]]]] = {
    kind: _positions(kind) for kind in CeremonyKind
}
"""Kind → a coordinator's step → the steps that may follow."""


def phase(kind: CeremonyKind, step: CeremonyStep) -> Phase:
    """The phase of ``kind`` for ``step``. Raises :class:`KeyError` if the kind does not have that step."""
    return {each.step: each for each in PHASES[kind]}[step]
