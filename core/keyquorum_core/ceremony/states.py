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


class Kind(StrEnum):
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


MAKING: Final = frozenset({Kind.GENERATE, Kind.ROTATE})
REBUILDING: Final = frozenset({Kind.REPAIR, Kind.REPLACE})


class Step(StrEnum):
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


class State(StrEnum):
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

    step: Step
    reaches: frozenset[State]
    attempt: float
    patience: float
    binding: bool = False


def _phase(step: Step, *reaches: State, binding: bool = False, patience: float = 300.0) -> Phase:
    return Phase(step, frozenset(reaches), attempt=60.0, patience=patience, binding=binding)


_MAKE: Final = (
    _phase(Step.PROPOSE, State.PROPOSED),
    _phase(Step.SHARE, State.SHARED),
    _phase(Step.DELIVER, State.DELIVERED),
    _phase(Step.CONFIRM, State.CONFIRMED),
    _phase(Step.ACTIVATE, State.ACTIVE, binding=True),
)
_REBUILD: Final = (
    _phase(Step.PROPOSE, State.PROPOSED),
    _phase(Step.GIVE, State.GIVEN),
    _phase(Step.RESTORE, State.RESTORED),
)

PHASES: Final[Mapping[Kind, tuple[Phase, ...]]] = {
    Kind.GENERATE: _MAKE,
    Kind.ROTATE: _MAKE,
    Kind.REPAIR: _REBUILD,
    Kind.REPLACE: _REBUILD,
    Kind.DESTROY: (
        _phase(Step.PROPOSE, State.PROPOSED),
        _phase(Step.ERASE, State.DESTROYED, binding=True),
    ),
}
APPROVAL_PATIENCE: Final = 7 * 86400
"""Seconds that a ceremony waits for the approval of the custodians' admins before it is given up."""
PLAN_LIFETIME: Final = 8 * 86400
"""The maximum age of a plan, in seconds, when a ceremony starts or erases seeds."""
PLAN_SKEW: Final = 300
"""How far a plan's date may be ahead of a custodian's clock, in seconds."""

FINAL: Final = frozenset({State.ACTIVE, State.GIVEN, State.RESTORED, State.DESTROYED})
"""States in which a custodian has finished its part."""

_STATES_MAKING: Final[Mapping[State, frozenset[State]]] = {
    State.NEW: frozenset({State.PENDING, State.PROPOSED}),
    State.PENDING: frozenset({State.PROPOSED, State.CANCELLED}),
    State.PROPOSED: frozenset({State.SHARED, State.CANCELLED}),
    State.SHARED: frozenset({State.DELIVERED, State.CANCELLED}),
    State.DELIVERED: frozenset({State.CONFIRMED, State.CANCELLED}),
    State.CONFIRMED: frozenset({State.ACTIVE, State.CANCELLED}),
    State.ACTIVE: frozenset(),
    State.CANCELLED: frozenset({State.ACTIVE}),  # only if it had confirmed, and with a complete certificate
}
_STATES_REBUILDING: Final[Mapping[State, frozenset[State]]] = {
    State.NEW: frozenset({State.PENDING, State.PROPOSED}),
    State.PENDING: frozenset({State.PROPOSED, State.CANCELLED}),
    State.PROPOSED: frozenset({State.GIVEN, State.RESTORED, State.CANCELLED}),  # given: co-holders; restored: target
    State.GIVEN: frozenset(),
    State.RESTORED: frozenset(),
    State.CANCELLED: frozenset(),
}
_STATES_DESTROYING: Final[Mapping[State, frozenset[State]]] = {
    State.NEW: frozenset({State.PENDING, State.PROPOSED}),
    State.PENDING: frozenset({State.PROPOSED, State.CANCELLED}),
    State.PROPOSED: frozenset({State.ERASED, State.CANCELLED}),
    State.ERASED: frozenset({State.DESTROYED}),
    State.DESTROYED: frozenset(),
    State.CANCELLED: frozenset(),
}

MOVES: Final[Mapping[Kind, Mapping[State, frozenset[State]]]] = {
    Kind.GENERATE: _STATES_MAKING,
    Kind.ROTATE: _STATES_MAKING,
    Kind.REPAIR: _STATES_REBUILDING,
    Kind.REPLACE: _STATES_REBUILDING,
    Kind.DESTROY: _STATES_DESTROYING,
}
"""Kind → a custodian's state → the states that may follow."""


def _positions(kind: Kind) -> Mapping[Step, frozenset[Step]]:
    phases = PHASES[kind]
    following = [*(each.step for each in phases[1:]), Step.DONE]
    return {
        each.step: frozenset({after} if each.binding else {after, Step.CANCELLED})
        for each, after in zip(phases, following, strict=True)
    }


POSITIONS: Final[Mapping[Kind, Mapping[Step, frozenset[Step]]]] = {kind: _positions(kind) for kind in Kind}
"""Kind → a coordinator's step → the steps that may follow."""


def phase(kind: Kind, step: Step) -> Phase:
    """The phase of ``kind`` for ``step``. Raises :class:`KeyError` if the kind does not have that step."""
    return {each.step: each for each in PHASES[kind]}[step]
