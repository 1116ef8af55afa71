"""Limits the releases per owner in a sliding window of one hour.

Invariants:

- Each custodian counts only its own releases, each ledger entry once, however many views there are. A refusal counts
  nothing.
- An owner and its delegates share the limit by the rule of :class:`ReleaseAllowance`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable

from keyquorum_core.errors import RETRY_AFTER, Reason, RefusedError
from keyquorum_core.release.allowance import ReleaseAllowance
from keyquorum_core.times import duration


class Quota:
    """At most ``limit`` releases per owner in any 3600 seconds. Each slot counts as one release. ``past`` contains the
    releases before a restart as (owner, Unix seconds, number, caller), oldest first.

    A caller is the ``delegate_sha256`` of a ledger entry, so it is empty for the owner itself.
    """

    def __init__(self, limit: int, past: Iterable[tuple[str, int, int, str]] = ()) -> None:
        self.limit = limit
        self._owners: defaultdict[str, ReleaseAllowance] = defaultdict(ReleaseAllowance)
        for release in past:
            self.count(*release)

    def check(
        self, owner: str, now: int, number: int = 1, caller: str = "", callers: Callable[[], Collection[str]] = tuple
    ) -> None:
        """Raises :class:`RefusedError` (``QUOTA``) if ``number`` more releases are above the owner's limit, or would
        take the reserve of one of its other ``callers``."""
        allowance = self._owners[owner]
        used = allowance.used(now)
        if 2 * (used + number) <= self.limit:  # this half of the limit contains no one's reserve
            return
        wait = allowance.wait(self.limit, now, number, caller, callers())
        if wait != 0:
            raise self._refusal(owner, used, number, wait)

    def _refusal(self, owner: str, used: int, number: int, wait: int | None) -> RefusedError:
        message = f"owner {owner} has reached this custodian's limit of releases per hour"
        if used + number <= self.limit:
            message = f"the rest of {owner}'s releases per hour is reserved for the team's other members"
        elif used < self.limit:
            message = f"owner {owner} has too few releases left in this hour"
        step = "Ask for fewer slots" if wait is None else f"Try again in {duration(wait)}"
        return RefusedError(
            Reason.QUOTA,
            message,
            expected=f"fewer than {self.limit} in the last hour",
            actual=used if number == 1 else f"{used}, and now {number} slots",
            next_step=f"{step}, or ask the custodian's admin to raise releases_per_owner_per_hour.",
            details={} if wait is None else {RETRY_AFTER: str(wait)},
        )

    def most_used(self, now: int) -> float:
        """Return the fraction of the limit that the busiest owner has used."""
        return max((allowance.used(now) for allowance in self._owners.values()), default=0) / self.limit

    def busy(self, now: int) -> dict[str, int]:
        """Return the number of releases of each owner that has used at least half of the limit."""
        used = {owner: allowance.used(now) for owner, allowance in self._owners.items()}
        return {owner: number for owner, number in used.items() if 2 * number >= self.limit}

    def exhausted(self, now: int) -> list[str]:
        """Return the owners to which :meth:`check` refuses even one release."""
        return [owner for owner, used in self.busy(now).items() if used >= self.limit]

    def count(self, owner: str, now: int, number: int = 1, caller: str = "") -> None:
        self._owners[owner].count(now, number, caller)

    def discount(self, owner: str, now: int, number: int = 1, caller: str = "") -> None:
        """Undo :meth:`count` for a release that could not be recorded."""
        self._owners[owner].discount(now, number, caller)
