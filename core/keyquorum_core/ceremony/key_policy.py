"""The key policy: the operators' rules for leases, rotation and retention of a key.

Operators sign it in the plan of a ceremony, and every epoch certificate contains it. So a custodian knows how long a
worker may hold a key, when the next rotation is due, and when a retired epoch may be destroyed. It does not have to ask
an operator or trust the coordinator. Exact members: docs/spec/ceremony.md.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from dataclasses import fields as fields_of
from typing import Annotated, Any, Final

from keyquorum_core.encoding.names import within
from keyquorum_core.encoding.record_fields import (
    TRUE,
    Bool,
    check_members,
    integer,
    optional,
    read_members,
    when_read,
    write_members,
)
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.quorum import MAX_CUSTODIANS
from keyquorum_core.times import duration

_HOUR: Final = 3600
_DAY: Final = 24 * _HOUR
_TEN_YEARS: Final = 3653 * _DAY

MIN_LEASE: Final = 5
MAX_LEASE: Final = 7 * _DAY
_MIN_ROTATION: Final = 60

NO_SCHEDULE: Final = 30 * _DAY
"""The value of ``retain_seconds`` in signed bytes that means "no scheduled erasure".

Up to release 0.5, every key got this value unless its operators chose another one, and certificates cannot change.
A schedule of 30 days is therefore written as one second more."""


def retention_of(signed: int) -> int | None:
    """The retention in seconds that a value in signed bytes stands for, or None if it means no schedule."""
    return {NO_SCHEDULE: None, NO_SCHEDULE + 1: NO_SCHEDULE}.get(signed, signed)


def _signed_retention(seconds: int | None) -> int:
    return NO_SCHEDULE if seconds is None else seconds + (seconds == NO_SCHEDULE)


_SECONDS: Final = integer(0, _TEN_YEARS)
_RETENTION: Final = replace(
    _SECONDS,
    fits=lambda seconds: seconds is None or _SECONDS.fits(seconds),
    read=lambda members, name: retention_of(when_read(_SECONDS).read(members, name)),
    write=_signed_retention,
)


def _rotates_sooner(new: int, old: int) -> bool:
    return new != 0 and (old == 0 or new < old)


def _retains_longer(new: int | None, old: int | None) -> bool:
    return old is not None and (new is None or new > old)


STRICTER: Final[Mapping[str, Callable[[int, int], bool]]] = {
    "lease_seconds": operator.lt,
    "reattest_seconds": operator.lt,
    "rotate_after_seconds": _rotates_sooner,
    "retain_seconds": _retains_longer,
    "absent_at_most": operator.lt,
}
"""Whether a member's new value protects the key better than its old one. For other members, no change does:
with ``recoverable`` the operators can read the data, and without it a lost key file loses the data."""


@dataclass(frozen=True, slots=True)
class KeyPolicy:
    """The policy of a key, with durations in seconds. Raises :class:`MalformedError` for a value out of bounds."""

    lease_seconds: Annotated[int, integer(MIN_LEASE, MAX_LEASE)] = _HOUR
    """How long a worker may hold a released key without renewing its lease: 5 s … 7 days."""
    reattest_seconds: Annotated[int, integer(1, MAX_LEASE)] = _HOUR // 2
    """The maximum age of the evidence for a renewal of a lease: 1 s … ``lease_seconds``."""
    rotate_after_seconds: Annotated[int, integer(0, _TEN_YEARS)] = 0
    """The age at which an epoch may be rotated without an operator: 0 (never), or 60 s … 10 years."""
    retain_seconds: Annotated[int | None, _RETENTION] = None
    """How long a retired epoch stays after its last dependent has left, before the custodians erase it: 0 … 10 years.
    With None, it stays until the operators destroy it."""
    absent_at_most: Annotated[int, integer(0, MAX_CUSTODIANS)] = 1
    """The number of custodians that may be absent from a rotation and repaired later. The others are always a
    quorum."""
    canary: Bool = False
    """Whether the key is only for drills. Faults can be injected for such keys only."""
    recoverable: Annotated[bool, optional(TRUE, False)] = False
    """Whether a threshold of operators may transfer an owner's data under this epoch (docs/spec/transfer.md)."""

    def __post_init__(self) -> None:
        check_members(self, "key policy")
        if self.retain_seconds == NO_SCHEDULE + 1:  # both have the same signed bytes, so they must be equal
            object.__setattr__(self, "retain_seconds", NO_SCHEDULE)
        within(self.reattest_seconds, "reattest_seconds in the key policy", 1, self.lease_seconds)
        if 0 < self.rotate_after_seconds < _MIN_ROTATION:
            raise MalformedError(
                Reason.MALFORMED,
                "the key policy rotates too often",
                expected=f"0 for never, or at least {duration(_MIN_ROTATION)}",
                actual=duration(self.rotate_after_seconds),
            )

    def as_dict(self) -> dict[str, int | bool]:
        """The field ``policy`` of a ceremony plan, as JSON values."""
        return write_members(self)

    @classmethod
    def from_dict(cls, members: Mapping[str, Any]) -> KeyPolicy:
        """The inverse of :meth:`as_dict`. Raises :class:`MalformedError`, and :class:`TypeError` for other fields."""
        return cls(**{**members, "retain_seconds": retention_of(members["retain_seconds"])})

    def erasable_at(self, unneeded_since: int) -> int | None:
        """When the schedule may erase a retired epoch that nothing has needed since this unix time. None for never."""
        return None if self.retain_seconds is None else unneeded_since + self.retain_seconds

    def weakened_by(self, other: KeyPolicy) -> tuple[str, ...]:
        """The fields of ``other`` that differ from this policy and are not provably stronger. Such a change needs as
        many operator signatures as a new roster."""
        found = []
        for name in (each.name for each in fields_of(self)):
            old, new = getattr(self, name), getattr(other, name)
            is_stricter = STRICTER.get(name)
            if new != old and (is_stricter is None or not is_stricter(new, old)):
                found.append(name)
        return tuple(found)

    @classmethod
    def read(cls, fields: Fields) -> KeyPolicy:
        """Read the fields of an object, all of which must be present. Raises :class:`MalformedError`."""
        return read_members(cls, fields)
