"""Decides whether the operators' list of members has an owner. The list is a bulletin like any other."""

from __future__ import annotations

from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.joining.documents import ADMITTED
from keyquorum_custodian.trust.bulletins import Bulletins

__all__ = ["require_member"]


def require_member(bulletins: Bulletins, name: str, request: str) -> None:
    """Raises :class:`RefusedError`: ``UNKNOWN_OWNER`` unless the list gives this name to this request, and the errors
    of :meth:`Bulletins.find`, such as ``EXPIRED``."""
    accepted = bulletins.find(ADMITTED)
    if accepted is None or (name, request) not in accepted.value:
        raise RefusedError(
            Reason.UNKNOWN_OWNER,
            "the manifest's owner is not in the list of members that this custodian has accepted",
            actual=f"version {accepted.version}" if accepted else "no list",
            next_step="Ask the custodian's admin to run `keyquorum-custodian status` and `review`.",
        )
    # A removal must not wait for a review, or for a decision that the coordinator delays.
    for upcoming in bulletins.upcoming(ADMITTED):
        if (name, request) not in upcoming.value:
            raise RefusedError(
                Reason.UNKNOWN_OWNER,
                "the operators have removed the manifest's owner from the list of members",
                actual=f"version {upcoming.version}",
            )
