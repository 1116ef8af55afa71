"""Verifies that one roster follows another. Its own operators and those of the previous roster must have signed it, as
in TUF (§5.3).

So the operators cannot be replaced without their consent, and a new operator must hold its key. If too few operators
still have their keys, a commit quorum of the previous roster's custodians can sign in their place. Then only operators
and dates may change (:mod:`keyquorum_core.operators.recovery`). A reader that trusts one version can follow the chain
to any later version, from any source. It also knows all earlier versions, because each roster names the digest of the
previous one.
"""

from __future__ import annotations

import dataclasses
import hashlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from keyquorum_core.commit_quorums import decisions, is_commit_quorum
from keyquorum_core.crypto.signing import PublicIdentity, peek_type, set_apart
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.operators.roster import MAX_ROSTER, Roster, open_signed_roster, peek_roster, peek_roster_payload
from keyquorum_core.operators.roster_entries import RosterCustodian

MAX_EARLIER = 512
"""The maximum number of earlier rosters that are sent with an epoch's certificate."""
_MAX_ENVELOPE = 2 * MAX_ROSTER


def open_successor(envelope: bytes, current: Roster) -> Roster:
    """Verifies and returns the roster that follows ``current``. It must have the next version, name the digest of
    ``current``, and be signed by ``operator_threshold`` of its own operators. It must also be signed by
    ``operator_threshold`` operators of ``current``, or by a commit quorum of the custodians of ``current``.

    Ignores the dates, because a roster in the middle of a chain may have expired. Raises :class:`MalformedError`, and
    :class:`RefusedError`: ``ROSTER`` (another cluster, version or predecessor, or custodians signed other changes than
    new operators), ``SIGNATURE…``.
    """
    return _open(envelope, current).roster


def require_consent(envelope: bytes, current: Roster) -> None:
    """Checks that the operators' threshold or a commit quorum of ``current`` has signed, without parsing the payload.

    Only :func:`open_successor` says whether the roster follows. Raises :class:`MalformedError` and ``SIGNATURE…``."""
    payload_type = peek_type(envelope, "roster", _MAX_ENVELOPE)
    members = {each.identity.fingerprint: each.identity for each in current.operators}
    members |= {each.identity.fingerprint: each.identity for each in current.custodians}
    signed, _ = set_apart(envelope, payload_type, members, "roster", _MAX_ENVELOPE)
    custodians = [each.id for each in current.custodians if each.identity.fingerprint in signed]
    if not is_commit_quorum(current.quorum_of(), custodians):
        _require_operators(current, signed, "the previous roster")


def signed_by(envelope: bytes, current: Roster) -> tuple[str, ...]:
    """Names of the successor's own operators who signed it. Raises the errors of :func:`open_successor`."""
    found = _open(envelope, current)
    return tuple(each.name for each in found.roster.operators if each.identity.fingerprint in found.operators)


def approved_by(envelope: bytes, current: Roster) -> tuple[str, ...]:
    """Ids of the custodians of ``current`` who signed its successor; empty if the operators signed it. Raises the
    errors of :func:`open_successor`."""
    return _open(envelope, current).custodians


def own_signatures(envelope: bytes, current: Roster) -> bytes:
    """The successor of ``current`` with only the signatures of its own operators. Signatures of custodians and of
    leaving operators are removed.

    Readers that pin the new operators accept no other signatures (:func:`keyquorum_core.operators.roster.open_roster`).
    The remaining signatures are not verified. Raises the errors of :func:`read_successor`.
    """
    following = read_successor(envelope, current)
    staying = following.operator_identities().values()
    everyone = [*(each.identity for each in current.operators), *(each.identity for each in current.custodians)]
    leaving = {each.fingerprint: each for each in everyone if each not in staying}
    return set_apart(envelope, following.payload_type, leaving, "roster", _MAX_ENVELOPE)[1]


def read_successor(envelope: bytes, current: Roster) -> Roster:
    """The roster in ``envelope``, which claims to follow ``current``. Its signatures are NOT VERIFIED.

    Raises :class:`MalformedError`, and :class:`RefusedError` (``ROSTER``) for another cluster, version or predecessor.
    """
    claimed = peek_roster(envelope)
    next_step = "Install every version in between, in order."
    if claimed.version == current.version and claimed.digest != current.digest:
        next_step = 'Ask an operator. See "Two rosters of one version" in docs/guides/operator/rosters.md.'
    for what, expected, actual in (
        ("cluster", current.cluster, claimed.cluster),
        ("version", current.version + 1, claimed.version),
        ("previous roster", current.digest, claimed.previous),
    ):
        if expected != actual:
            raise RefusedError(
                Reason.ROSTER,
                f"the roster does not follow the known one: it has another {what}",
                expected=expected,
                actual=actual,
                next_step=next_step,
            )
    # Dropping or changing the id would bring back the protocols of older releases, or another cluster's documents.
    if claimed.first_roster != current.cluster_id:
        raise RefusedError(
            Reason.ROSTER,
            "the roster does not follow the known one: it names another first roster",
            expected=current.cluster_id or "none",
            actual=claimed.first_roster or "none",
            next_step="Make the next roster with `keyquorum roster change` of this release.",
        )
    if current.oldest_release and not claimed.is_at_least(current.oldest_release):
        raise RefusedError(
            Reason.ROSTER,
            "the minimum cluster version cannot be lowered",
            expected=current.oldest_release,
            actual=claimed.oldest_release,
        )
    return claimed


def only_adds(current: Roster, later: Roster) -> bool:
    """Whether a custodian that goes on with ``current`` trusts nothing that ``later`` has withdrawn.

    This lists what may differ, so a new member of the roster counts as a withdrawal.
    """
    harmless = {"version", "previous", "first_roster", "issued_at", "expires_at", "log_url"}
    if all(each in later.operators for each in current.operators):
        harmless.add("operators")
    if later.operator_threshold <= current.operator_threshold:
        harmless.add("operator_threshold")
    if set(current.coordinator_tls) <= set(later.coordinator_tls):
        harmless.add("coordinator_tls")
    if len(current.custodians) == len(later.custodians) and all(
        # Only the coordinator connects to custodians.
        _differences(old, new) <= {"address", "tls_certificate"}
        for old, new in zip(current.custodians, later.custodians, strict=True)
    ):
        harmless.add("custodians")
    return _differences(current, later) <= harmless


def _differences(old: Roster | RosterCustodian, new: Roster | RosterCustodian) -> set[str]:
    names = (each.name for each in dataclasses.fields(old) if each.compare)
    return {name for name in names if getattr(old, name) != getattr(new, name)}


def check_only_operators_change(current: Roster, following: Roster) -> None:
    """Raises :class:`RefusedError` (``ROSTER``) if ``following`` changes more of ``current`` than operators, their
    threshold and the dates. Custodians may not sign other changes."""
    same = dataclasses.replace(
        current,
        version=following.version,
        previous=following.previous,
        first_roster=current.cluster_id,
        issued_at=following.issued_at,
        expires_at=following.expires_at,
        operators=following.operators,
        operator_threshold=following.operator_threshold,
    )
    if same == following:
        return
    names = (each.name for each in dataclasses.fields(Roster) if each.compare)
    changed = [name for name in names if getattr(same, name) != getattr(following, name)]
    raise RefusedError(
        Reason.ROSTER,
        "a roster that custodians sign in place of the operators may change only operators and dates",
        expected=f"{', '.join(changed)} as in version {current.version}",
        actual="changed",
        next_step="Install new operators first. They can sign every other change afterwards.",
    )


@dataclass(frozen=True, slots=True)
class _Successor:
    """A verified successor. ``operators`` are the fingerprints of all operators who signed it, old and new;
    ``custodians`` are the ids of the custodians who signed in place of the old operators."""

    roster: Roster
    operators: tuple[str, ...]
    custodians: tuple[str, ...]


def _open(envelope: bytes, current: Roster) -> _Successor:
    claimed = read_successor(envelope, current)
    people: dict[str, PublicIdentity] = {
        each.identity.fingerprint: each.identity for each in (*current.operators, *claimed.operators)
    }
    holders = {each.id: each.identity for each in current.custodians if each.identity.fingerprint not in people}
    custodians, rest = set_apart(envelope, claimed.payload_type, holders, "roster", _MAX_ENVELOPE)
    opened, signed = open_signed_roster(rest, people, 1)
    if custodians and len(_signers(current, signed)) < current.operator_threshold:
        check_only_operators_change(current, claimed)
        _require_commit_quorum(current, custodians)
    else:
        _require_operators(current, signed, "the previous roster")
        custodians = ()
    _require_operators(claimed, signed, "the new roster")
    return _Successor(opened, signed, custodians)


def _signers(roster: Roster, signed: Sequence[str]) -> list[str]:
    return [each.name for each in roster.operators if each.identity.fingerprint in signed]


def _require_operators(roster: Roster, signed: Sequence[str], whose: str) -> None:
    names = _signers(roster, signed)
    if len(names) < roster.operator_threshold:
        raise RefusedError(
            Reason.SIGNATURE_MISSING,
            f"too few operators of {whose} signed the new roster",
            expected=f"{roster.operator_threshold} of {', '.join(each.name for each in roster.operators)}",
            actual=", ".join(names) or "none of them",
            next_step="Another signature is needed. Operators add theirs with `keyquorum sign FILE`.",
        )


def _require_commit_quorum(current: Roster, custodians: Sequence[str]) -> None:
    quorum = current.quorum_of()
    if not is_commit_quorum(quorum, custodians):
        raise RefusedError(
            Reason.SIGNATURE_MISSING,
            "the custodians who signed the roster are not a commit quorum",
            expected=f"{decisions(quorum).size} of {', '.join(quorum.ids)}",
            actual=", ".join(custodians),
            next_step="Ask more custodians to sign it.",
        )


def follow(current: Roster, envelopes: Iterable[bytes]) -> Roster:
    """The last roster of a chain in which each follows the one before. Raises the errors of :func:`open_successor`."""
    for envelope in envelopes:
        current = open_successor(envelope, current)
    return current


def earlier_rosters(current: Roster, envelopes: Sequence[bytes]) -> dict[str, Roster]:
    """Finds the rosters before ``current`` in ``envelopes``, which may be in any order. Returns them by digest. Their
    signatures need no check, because each later roster names the digest of the previous one. Other rosters are left
    out. Raises :class:`MalformedError`."""
    return rosters_before(current, [peek_roster_payload(each, "earlier roster") for each in envelopes])


def rosters_before(current: Roster, offered: Sequence[bytes]) -> dict[str, Roster]:
    """As :func:`earlier_rosters`, for the payloads of rosters."""
    payloads = {hashlib.sha256(each).hexdigest(): each for each in offered}
    out: dict[str, Roster] = {}
    expected = current.previous
    while expected in payloads:
        out[expected] = Roster.parse(payloads[expected])
        expected = out[expected].previous
    return out
