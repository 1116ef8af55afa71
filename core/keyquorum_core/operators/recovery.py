"""Checks a roster that names new operators, for a cluster whose operators lost their keys.

A commit quorum of custodians signs the next roster in place of the operators
(:func:`keyquorum_core.operators.succession.open_successor`). Each custodian signs only when its own operator asked for
it, and after a public waiting period. The operators of the current roster can stop this at any time: they sign another
roster. An attacker never controls a whole commit quorum, and so cannot shorten the wait. Rules: docs/spec/roster.md.
"""

from __future__ import annotations

from typing import Final

from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.operators.roster import Roster, open_signed_roster
from keyquorum_core.operators.roster_entries import Operator
from keyquorum_core.operators.succession import check_only_operators_change, own_signatures, read_successor
from keyquorum_core.times import moment

WAITING_SECONDS: Final = 7 * 86400
"""How long every custodian announces new operators before it signs for them."""


def open_recovery(envelope: bytes, current: Roster, now: int) -> Roster:
    """Verifies a roster with new operators that custodians may announce. It must follow ``current``, change only
    operators and dates, be signed by ``operator_threshold`` of its own operators, and be valid for longer than the
    waiting period.

    Signatures of custodians may already be present; they are not verified. Raises :class:`MalformedError`, and
    :class:`RefusedError`: ``ROSTER``, ``SIGNATURE…``, ``NOT_YET_VALID``, ``EXPIRED``.
    """
    claimed = read_successor(envelope, current)
    check_only_operators_change(current, claimed)
    theirs = own_signatures(envelope, current)
    open_signed_roster(theirs, claimed.operator_identities(), claimed.operator_threshold)
    if claimed.issued_at > now:
        raise RefusedError(
            Reason.NOT_YET_VALID,
            "the roster is not yet valid",
            expected=f"issued at {moment(now)} or before",
            actual=moment(claimed.issued_at),
            next_step="Compare the clocks.",
        )
    if claimed.expires_at <= now + WAITING_SECONDS:
        raise RefusedError(
            Reason.EXPIRED,
            "the roster expires before custodians may sign it",
            expected=f"valid after {moment(now + WAITING_SECONDS)}",
            actual=moment(claimed.expires_at),
            next_step="Ask the new operators to make a roster that is valid for longer.",
        )
    return claimed


def differences(current: Roster, following: Roster) -> list[str]:
    """The changes that new operators make, as lines of text for the operator who decides."""
    before, after = set(current.operators), set(following.operators)
    lines = [f"roster: version {following.version} after {current.version}, {following.digest}"]
    lines += [f"- {_named(each)}" for each in current.operators if each not in after]
    lines += [f"+ {_named(each)}" for each in following.operators if each not in before]
    lines += [f"  {_named(each)} stays" for each in following.operators if each in before]
    for what, old, new in (
        ("signatures needed", _needed(current), _needed(following)),
        ("valid until", moment(current.expires_at), moment(following.expires_at)),
    ):
        lines += [f"- {what}: {old}", f"+ {what}: {new}"] if old != new else []
    return lines


def _named(operator: Operator) -> str:
    return f"operator {operator.name}, fingerprint {operator.identity.fingerprint}"


def _needed(roster: Roster) -> str:
    return f"{roster.operator_threshold} of {len(roster.operators)} operators"
