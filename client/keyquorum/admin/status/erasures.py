"""Warnings about retired epochs: when they are erased, and which data is lost with them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from keyquorum.admin.keys.dependents import Dependent, next_steps
from keyquorum.admin.status.health import KeyHealth
from keyquorum_core.times import LAST_SECOND, utc
from keyquorum_runtime.readiness.findings import Finding

_SOON: Final = 7 * 86400
_LATE: Final = 86400
_NAMED: Final = 5


def erasure_warning(due: int, dependents: Sequence[Dependent], now: int, most: int | None = _NAMED) -> str:
    """The warning about a retired epoch that its key's policy keeps until ``due``. It says who must act, and
    names at ``most`` so many owners."""
    date = f"{utc(min(due, LAST_SECOND))} UTC"
    if not dependents and now > due + _LATE:
        return (
            f"was not erased on {date}, but can be at any time. Files under it are lost unless owners run"
            " `keyquorum data migrate` first. If it stays although no job uses it and all custodians serve, operators"
            " decide with `keyquorum key destroy`"
        )
    if not dependents:
        return f"is erased from {date} on. Files under it are lost unless owners run `keyquorum data migrate` first"
    needs = "; ".join(map(str, dependents[:_NAMED]))
    if len(dependents) > _NAMED:
        needs += f"; {len(dependents) - _NAMED} more owners"
    step = next_steps(dependents, most)
    if now < due:
        return f"should be erased on {date}, but stays while needed: {needs}. {step}"
    return (
        f"was not erased on {date}, because it is needed: {needs}. {step}. Operators can overrule this with"
        " `keyquorum key destroy`"
    )


def erasure_findings(retired: Sequence[KeyHealth], dependents: Iterable[Dependent], now: int) -> Iterator[Finding]:
    """A finding for each retired epoch that is needed, and for each key's next erasure if that is within a week."""
    needs: dict[tuple[str, int], list[Dependent]] = {}
    for each in dependents:
        needs.setdefault((each.key_id, each.epoch), []).append(each)
    announced: set[tuple[str, bool]] = set()
    for key in sorted(retired, key=lambda key: (key.key_id, key.epoch)):
        if key.record is None:
            continue
        due = key.retired_at + key.record.policy.retain_seconds
        needed = needs.get((key.key_id, key.epoch), [])
        if not needed:
            kind = key.key_id, now > due + _LATE  # an overdue erasure must not hide the next one
            if due > now + _SOON or kind in announced:
                continue
            announced.add(kind)
        yield Finding(False, f"{key.key_id} epoch {key.epoch}", erasure_warning(due, needed, now))
