"""Collects the calendar's entries from the roster, the custodians and the keys."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace

from keyquorum.admin.status.health import CustodianHealth, KeyHealth
from keyquorum_core.operators.roster import Roster
from keyquorum_runtime.readiness.calendar import CalendarEntry, in_order, joined, of_epochs, of_roster


def calendar_of(
    roster: Roster, custodians: Sequence[CustodianHealth], keys: Sequence[KeyHealth], more: Iterable[CalendarEntry] = ()
) -> tuple[CalendarEntry, ...]:
    """The cluster's own ends, and ``more``. Of each key, it has the next rotation and the next erasure."""
    epochs = (
        (key.key_id, key.epoch, key.record.policy, key.created_at, 0 if key.active else key.retired_at)
        for key in keys
        if key.record is not None and (key.active or key.retired_at)
    )
    reported = joined({each.custodian: each.ends for each in custodians})
    pinned = [replace(each, verified=True) for each in of_roster(roster)]
    stated = all(key.verified for key in keys)
    of_keys = [replace(each, verified=stated) for each in of_epochs(epochs)]
    return in_order([*pinned, *reported, *of_keys, *more])
