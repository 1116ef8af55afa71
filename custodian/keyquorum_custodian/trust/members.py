"""Decides whether the operators' list of members has an owner. The list is a bulletin like any other."""

from __future__ import annotations

from contextlib import suppress

from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.joining.documents import ADMITTED
from keyquorum_custodian.trust.bulletins import Bulletins

__all__ = ["require_listed", "require_member"]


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
    _require_staying(bulletins, name, request)


def require_listed(bulletins: Bulletins, name: str, request: str) -> None:
    """As :func:`require_member`, but the list need not be valid now. A change in the ledger is read only once."""
    with suppress(KeyquorumError):
        bulletins.find(ADMITTED)  # reads a file that the admin has put there
    if (name, request) not in (bulletins.last(ADMITTED) or ()):
        raise RefusedError(Reason.UNKNOWN_OWNER, "the signer is not in this custodian's last list of members")
    _require_staying(bulletins, name, request)


def _require_staying(bulletins: Bulletins, name: str, request: str) -> None:
    # A removal must not wait for a review, or for a decision that the coordinator delays.
    for upcoming in bulletins.upcoming(ADMITTED):
        if (name, request) not in upcoming.value:
            raise RefusedError(
                Reason.UNKNOWN_OWNER,
                "the operators have removed the manifest's owner from the list of members",
                actual=f"version {upcoming.version}",
            )
