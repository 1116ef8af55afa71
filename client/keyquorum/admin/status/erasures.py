"""Says what happens to retired epochs: what needs them, and when a schedule erases them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from keyquorum.admin.keys.dependents import RetiredEpoch, next_steps
from keyquorum_core.times import duration, utc
from keyquorum_runtime.readiness.findings import Finding

_SOON: Final = 7 * 86400
_LATE: Final = 86400
_NAMED: Final = 5


def needed_by(retired: RetiredEpoch) -> str:
    """What needs the epoch, as a phrase."""
    if retired.dependents is None:
        return "unknown"
    if not retired.dependents:
        return "nothing known" if retired.all_owners else "nothing known of yours"
    needs = "; ".join(map(str, retired.dependents[:_NAMED]))
    others = len(retired.dependents) - _NAMED
    return f"{needs}; {others} more owners" if others > 0 else needs


def erasure_warning(retired: RetiredEpoch, now: int, most: int | None = _NAMED) -> str:
    """What happens to a retired epoch, as the rest of a sentence about it. It says who must act, and names at ``most``
    so many owners."""
    due, dependents = retired.erasable_at, retired.dependents
    if due is None:
        return f"stays until the operators destroy it. {_needs_without_schedule(retired, most)}"
    date = f"{utc(due)} UTC"
    if not dependents and now > due + _LATE:
        return (
            f"was not erased on {date}, but can be at any time. Files under it are lost unless owners run"
            " `keyquorum data migrate` first. If it stays although no job uses it and all custodians serve, operators"
            " decide with `keyquorum key destroy`"
        )
    if not dependents:
        return f"is erased from {date} on. Files under it are lost unless owners run `keyquorum data migrate` first"
    step = next_steps(dependents, most)
    if retired.retain_seconds and any(row.files or row.jobs for row in dependents):
        step += f". The epoch then stays for another {duration(retired.retain_seconds)}"
    if now < due:
        return f"should be erased on {date}, but stays while needed: {needed_by(retired)}. {step}"
    return (
        f"was not erased on {date}, because it is needed: {needed_by(retired)}. {step}. Operators can overrule this"
        " with `keyquorum key destroy`"
    )


def _needs_without_schedule(retired: RetiredEpoch, most: int | None) -> str:
    if retired.dependents is None:
        return "The cluster cannot say what needs it"
    if retired.dependents:
        return f"It is needed: {needed_by(retired)}. {next_steps(retired.dependents, most)}"
    return f"{needed_by(retired).capitalize()} needs it, but backups and files that were sealed offline may"


def erasure_findings(retired: Iterable[RetiredEpoch], now: int) -> Iterator[Finding]:
    """A finding for each epoch whose scheduled erasure waits for owners, and for each key's next erasure if that is
    within a week. An epoch without a schedule needs no one's attention."""
    announced: set[tuple[str, bool]] = set()
    for epoch in sorted(retired, key=lambda epoch: (epoch.key_id, epoch.epoch)):
        if (due := epoch.erasable_at) is None:
            continue
        if not epoch.dependents:
            kind = epoch.key_id, now > due + _LATE  # an overdue erasure must not hide the next one
            if due > now + _SOON or kind in announced:
                continue
            announced.add(kind)
        yield Finding(False, f"{epoch.key_id} epoch {epoch.epoch}", erasure_warning(epoch, now))
