"""Keeps the requests whose keys were replaced out of a plan (docs/spec/joining.md, "What a member believes").

``cluster.yaml`` can still have their words, and the board can keep them. Their keys may have been stolen.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from typing import Final

from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.joining.request import JoinRequest
from keyquorum_core.operators.enrolment import open_card
from keyquorum_core.operators.roster import Roster
from keyquorum_runtime.joining.differences import names_keys_of

EARLY: Final = 300
"""A plan's documents are valid from this many seconds before they are made, because clocks differ."""
_LOG = logging.getLogger("keyquorum")


def without_replaced(
    requests: list[JoinRequest], history: Sequence[Roster], listed: Mapping[str, str]
) -> list[JoinRequest]:
    """The requests that a plan may use. ``history`` has the oldest roster first, and ``listed`` are the members.

    Raises :class:`RefusedError` (``ROSTER``) if the plan needs a request whose keys were replaced, or may have been.
    """
    if not history:
        return requests
    usable = []
    for request in requests:
        if request.role == "coordinator":
            _check_coordinator(request, history, listed)
        elif request.role in ("custodian", "operator") and _is_replaced(request, history):
            _LOG.warning(
                "warning: the fingerprint phrase of %s is ignored, because those keys were replaced. Remove it", request
            )
            continue
        usable.append(request)
    return usable


def _check_coordinator(request: JoinRequest, history: Sequence[Roster], listed: Mapping[str, str]) -> None:
    if names_keys_of(history[-1], request):
        return
    if not any(names_keys_of(each, request) for each in history):
        _require_all_rosters(request, history)
        return
    # The first request stays admitted after a new certificate or ledger. But it must not displace its successor,
    # because it brings the identity for drills, and the address for new members.
    if any(member.startswith("coordinator ") and digest != request.digest for member, digest in listed.items()):
        raise _replaced(request)


def _is_replaced(request: JoinRequest, history: Sequence[Roster]) -> bool:
    """Whether a present custodian or operator has later keys than those of this request."""
    own = request.custodian.identity if request.role == "custodian" else request.person[1]
    had = [_identities(each)[str(request)] for each in history if str(request) in _identities(each)]
    if own not in had:
        # The board could hide the roster that had these keys, so that they look new.
        if had or _has_card_from_hidden_time(request, history):
            _require_all_rosters(request, history)
        return False
    if own == had[-1]:
        # The same holds for a custodian's earlier certificate.
        if not any(names_keys_of(each, request) for each in history):
            _require_all_rosters(request, history)
        return False
    # A member that has left would return with its stolen keys.
    if str(request) not in _identities(history[-1]):
        raise _replaced(request)
    return True


def _identities(roster: Roster) -> dict[str, PublicIdentity]:
    custodians = {f"custodian {each.id}": each.identity for each in roster.custodians}
    return custodians | {f"operator {each.name}": each.identity for each in roster.operators}


def _has_card_from_hidden_time(request: JoinRequest, history: Sequence[Roster]) -> bool:
    if request.role != "custodian":
        return False
    known = {"", *(each.digest for each in history)}
    made_at = open_card(request.parts["card"], cluster=request.cluster).issued_at
    return any(each.previous not in known and made_at <= each.issued_at + EARLY for each in history)


def _require_all_rosters(request: JoinRequest, history: Sequence[Roster]) -> None:
    if len(history) != history[-1].version:
        raise RefusedError(
            Reason.ROSTER,
            f"the request of {request} has other keys than the roster, and may be from before they were replaced",
            actual="the board and your profile do not have all earlier rosters",
            next_step="Copy them from another operator's folder `rosters` into yours. If the keys are really new, you "
            "can also sign the proposed roster, or use `keyquorum roster change`.",
        )


def _replaced(request: JoinRequest) -> RefusedError:
    return RefusedError(
        Reason.ROSTER,
        f"the fingerprint phrase of {request} belongs to keys that were replaced, and others may know these keys",
        next_step="Call this member, and write its current fingerprint phrase into cluster.yaml. If that is the"
        " same, it must join again with its present keys.",
    )
