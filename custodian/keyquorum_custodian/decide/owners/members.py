"""Checks that the operators' list of members contains an owner. The views must include the document ``ADMITTED``.

Invariants:

- An owner that joined through a request is valid only while the list gives its name to that request.
- An owner whom the admin has added is valid until a list drops an entry that may be this owner's.
"""

from __future__ import annotations

from keyquorum_core.changes.derived_entries import renamed
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.encoding.names import MAX_INTEGER
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.joining.documents import ADMITTED
from keyquorum_custodian.decide.documents import Accepted
from keyquorum_custodian.decide.owners.files import JoinRequests
from keyquorum_custodian.decide.owners.holders import possible_entries
from keyquorum_custodian.decide.views import View


def require_member(view: View, name: str, request: str) -> None:
    """Raises :class:`RefusedError`: ``UNKNOWN_OWNER``, and as :meth:`View.document`."""
    _require_in(view.document(ADMITTED), name, request)


def require_listed(view: View, name: str, request: str) -> None:
    """Like :func:`require_member`, but the list need not be valid now. A change in the ledger is read only once."""
    _require_in(view.last(ADMITTED), name, request)


def _require_in(members: Accepted[frozenset[tuple[str, str]]] | None, name: str, request: str) -> None:
    if members is None or (name, request) not in members.value:
        raise RefusedError(
            Reason.UNKNOWN_OWNER,
            "the operators have removed this owner, or this custodian has not accepted their list of members",
            expected=f"{name} in the list",
            actual=f"version {members.version}" if members else "no list",
            next_step="Ask the custodian's admin to run `keyquorum-custodian status` and `review`.",
        )


def require_not_removed(view: View, name: str, identity: PublicIdentity, requests: JoinRequests) -> None:
    """Check an owner whom the admin has added. Raises :class:`RefusedError` (``UNKNOWN_OWNER``)."""
    members = view.last(ADMITTED)
    holdings = possible_entries(view, name, identity.fingerprint, requests) if members else []
    if members is None or not holdings:
        return
    reassignment = view.entry(renamed(name))
    # If its entry returned, the file would get the keys of the holders in between.
    was_replaced = reassignment is not None and any(0 < holding.leaf < reassignment.index for holding in holdings)
    leaf = view.log.index_of(members.digest)
    # A list that is neither accepted nor in the log restricts whatever its version.
    version = members.version if leaf is not None or view.is_accepted(ADMITTED) else MAX_INTEGER
    # The coordinator could withhold the request, so that the owner's file never comes under the list.
    is_unlisted = any(
        (name, holding.request) not in members.value and holding.is_before(leaf, version) for holding in holdings
    )
    if was_replaced or is_unlisted:
        raise RefusedError(
            Reason.UNKNOWN_OWNER,
            "the operators have removed or replaced the owner with this name in the list of members",
            actual=name,
            next_step="To keep this owner, the custodian's admin runs `keyquorum-custodian owner add` again.",
        )
