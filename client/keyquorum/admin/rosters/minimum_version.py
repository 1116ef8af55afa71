"""The minimum cluster version of a new roster."""

from __future__ import annotations

from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.operators.roster import RELEASE, Roster


def minimum_version_after(current: Roster | None, wanted: str | None) -> str:
    """The ``oldest_release`` of the roster after ``current``, or of a first roster. No role accepts any other.

    The successor of an older roster migrates the cluster, so the operators must ask for it with ``wanted``. Raises the
    error of :meth:`Roster.require_migrated` if they do not, and :class:`MalformedError` for another release.
    """
    if wanted is None and current is not None:
        current.require_migrated()
    if wanted not in (None, RELEASE):
        raise MalformedError(
            Reason.MALFORMED,
            "no node runs under this minimum cluster version",
            expected=RELEASE,
            actual=ascii(str(wanted)[:16]),
            next_step=f"Write {RELEASE}, or leave the setting out.",
        )
    return RELEASE
