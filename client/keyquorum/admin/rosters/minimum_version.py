"""The minimum cluster version of a new roster."""

from __future__ import annotations

from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.operators.roster import NEWEST_RELEASE, RELEASE, Roster


def minimum_version_after(current: Roster | None, wanted: str | None) -> str:
    """The ``oldest_release`` of the roster after ``current``, or of a first roster. It changes only on request.

    The successor of an older roster migrates the cluster, so the operators must ask for it with ``wanted``. Raises the
    error of :meth:`Roster.require_migrated` if they do not, and :class:`MalformedError` for another release.
    """
    if wanted is None:
        if current is None:
            return NEWEST_RELEASE
        current.require_migrated()
        return current.oldest_release
    if wanted not in (RELEASE, NEWEST_RELEASE):
        raise MalformedError(
            Reason.MALFORMED,
            "no node runs under this minimum cluster version",
            expected=f"{RELEASE} or {NEWEST_RELEASE}",
            actual=ascii(str(wanted)[:16]),
            next_step=f"Write {NEWEST_RELEASE}, or leave the setting out.",
        )
    if current is not None and current.is_at_least(wanted) and current.oldest_release != wanted:
        raise MalformedError(
            Reason.MALFORMED,
            "the minimum cluster version cannot be lowered",
            expected=current.oldest_release,
            actual=wanted,
            next_step="Leave the setting out.",
        )
    return wanted
