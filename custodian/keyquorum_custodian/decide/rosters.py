"""Decides whether this custodian's roster still lets it act.

Invariants:

- The custodian gives out no share, seed or consent under a roster that has expired or is revoked.
- While the ledger has a later roster than the installed one, the custodian gives out no seeds or consents. It still
  releases shares, unless the later roster has expired or is revoked.
"""

from __future__ import annotations

from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.operators.roster import Roster
from keyquorum_core.times import moment
from keyquorum_custodian.decide.views import View


def require_in_date(view: View, now: int) -> None:
    """Raises ``EXPIRED`` if the view's roster has expired."""
    # An expired roster permits nothing. So hiding its successor cannot keep removed operators in power.
    if now >= view.roster_ends:
        raise RefusedError(
            Reason.EXPIRED,
            f"the roster (version {view.roster.version}) has expired",
            expected=f"before {moment(view.roster_ends)}",
            actual=moment(now),
            next_step="The cluster's operators must sign a new roster. Then install it and restart the custodian.",
        )


def require_installed(view: View, installed: Roster) -> None:
    """Raises ``ROSTER`` unless the view's roster is the installed one."""
    # Removed operators could order an erasure, and a thief of replaced keys could ask for seeds.
    if view.roster.digest != installed.digest:
        raise RefusedError(
            Reason.ROSTER,
            f"the ledger has roster {view.roster.version}, which this custodian does not use",
            next_step="This custodian's admin must install that roster. Then propose a new ceremony.",
        )
