"""The operators' part when a custodian gets new keys: checks its card, makes the next roster, lists what is left to do.

No state is stored between the steps. The roster, the coordinator's status and the epochs' certificates show how far a
renewal has come, so it can be interrupted at any step and continued later.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Final, Protocol

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm

from keyquorum.admin.revocations.lists import HeldRevocations
from keyquorum.admin.rosters.editing import SignedRoster, change_roster, cosign_roster
from keyquorum.admin.status.cluster import ClusterStatus
from keyquorum.cluster.change_outcomes import RequiredOutcome
from keyquorum.cluster.keys import KeyRecord
from keyquorum.cluster.profile import Profile
from keyquorum_core.crypto.signing import Identity, open_multi
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.joining.register import MAX_AHEAD
from keyquorum_core.operators.enrolment import open_card
from keyquorum_core.operators.roster import MAX_ROSTER, Roster, peek_roster
from keyquorum_core.operators.roster_entries import RosterCustodian
from keyquorum_core.revocations import NOTHING
from keyquorum_core.times import utc
from keyquorum_runtime.tls.pairs import encoded_key

_LOG = logging.getLogger("keyquorum")
_YEAR: Final = 365 * 86400


class ClusterReader(Protocol):
    """The part of :class:`keyquorum.Client` that a renewal reads."""

    profile: Profile

    def keys(self) -> tuple[KeyRecord, ...]: ...
    def key_epochs(self, key_id: str) -> tuple[KeyRecord, ...]: ...
    def revocations(self) -> HeldRevocations: ...


@dataclass(frozen=True, slots=True)
class RekeyChange:
    """A custodian's current entry in the roster, and the new entry from its card."""

    before: RosterCustodian
    after: RosterCustodian

    @property
    def is_done(self) -> bool:
        """Whether the roster already has the card's keys."""
        return self.after.has_keys_of(self.before)


def open_change(card: bytes, roster: Roster) -> RekeyChange:
    """Read a card from ``keyquorum-custodian rekey`` and compare it with the roster.

    Raises :class:`RefusedError`: ``UNKNOWN_CUSTODIAN``, or ``ROSTER`` for a card that moves the custodian to another
    jurisdiction or keeps an old key, which others may know.
    """
    after = open_card(card, cluster=roster.cluster).custodian
    change = RekeyChange(roster.custodian(after.id), after)
    if change.is_done:
        return change
    before = change.before
    if before.jurisdiction != after.jurisdiction:
        raise RefusedError(
            Reason.ROSTER,
            f"the card moves {after.id} to another jurisdiction",
            expected=before.jurisdiction,
            actual=after.jurisdiction,
            next_step="If the other operators agree to the move, use `keyquorum roster change`.",
        )
    kept = [name for name, keys in _keys(after).items() if keys & _keys(before)[name]]
    if kept:
        raise RefusedError(
            Reason.ROSTER,
            f"the card of {after.id} contains old keys, which others may know",
            expected="new keys of every kind",
            actual=f"the same {', '.join(kept)}",
            next_step="Have the custodian's admin run `keyquorum-custodian rekey --again`.",
        )
    return change


def require_new(card: bytes, profile: Profile) -> None:
    """For a card with other keys than the roster's. Raises :class:`RefusedError` (``ROSTER``) if it is an old one."""
    found = open_card(card, cluster=profile.roster.cluster)
    name, keys = found.custodian.id, _keys(found.custodian)
    step = "Have the custodian's admin run `keyquorum-custodian rekey --again`, and compare the fingerprint."
    for roster in profile.earlier.values():
        # Attack: the card is exchanged on its way for an earlier one, whose keys were stolen.
        if any(keys[kind] & old for each in roster.custodians for kind, old in _keys(each).items()):
            raise RefusedError(
                Reason.ROSTER,
                f"the card of {name} has keys that were replaced, and others may know them",
                actual=f"keys from version {roster.version} of the roster",
                next_step=step,
            )
    since, _ = _first_with_keys(profile, name)
    # The profile may lack the roster with these keys, or none has ever had them.
    if found.issued_at < since.issued_at - MAX_AHEAD:
        raise RefusedError(
            Reason.ROSTER,
            f"the card of {name} is older than version {since.version} of the roster, which has the present keys",
            expected=f"a card from after {utc(since.issued_at)} UTC",
            actual=f"{utc(found.issued_at)} UTC",
            next_step=step,
        )
    # A thief can sign a card with a new date.
    if len({each.version for each in (profile.roster, *profile.earlier.values())}) < profile.roster.version:
        _LOG.warning(
            "warning: your profile lacks earlier rosters, so this card could have keys that were replaced. Compare its"
            " fingerprint with the admin of %s.",
            name,
        )


def _first_with_keys(profile: Profile, custodian: str) -> tuple[Roster, bool]:
    """The profile's earliest roster with the custodian's present keys, and whether it may have had others before."""
    since, present = profile.roster, profile.roster.custodian(custodian)
    while since.previous:
        if (before := profile.earlier.get(since.previous)) is None:
            return since, True
        if (named := next((each for each in before.custodians if each.id == custodian), None)) is None:
            break
        if not present.has_keys_of(named):
            return since, True
        since = before
    return since, False


def new_since(profile: Profile, custodian: str) -> Roster:
    """The roster that brought the custodian's present keys, or the earliest one that the profile has.

    Raises :class:`RefusedError` (``ROSTER``) if the custodian never had other keys.
    """
    since, had_others = _first_with_keys(profile, custodian)
    if had_others:
        return since
    # A thief could send the card from the stolen folder, so that everything seems to be done.
    raise RefusedError(
        Reason.ROSTER,
        f"the card of {custodian} has no new keys",
        actual=f"the keys that it has had since version {since.version} of the roster",
        next_step="Ask the custodian's admin for the card that `keyquorum-custodian rekey` has made.",
    )


def _keys(entry: RosterCustodian) -> dict[str, set[object]]:
    return {
        "identity": {entry.identity.ed25519, entry.identity.ml_dsa_65},
        "HPKE key": {entry.hpke},
        "witness keys": {key.public for key in entry.witness_key.pair},
        "TLS certificate": _tls_keys(entry.tls_certificate),
    }


def _tls_keys(pem: str) -> set[object]:
    """The public keys in a PEM text. A stolen key could return with other line breaks, or in a new certificate."""
    try:
        return {encoded_key(each.public_key()) for each in x509.load_pem_x509_certificates(pem.encode())}
    except (ValueError, x509.InvalidVersion, UnsupportedAlgorithm):  # a damaged certificate must be replaceable
        return {"".join(pem.split())}


@dataclass(frozen=True, slots=True)
class Task:
    """Something that an operator must still do, and the command for it."""

    text: str
    command: str

    def as_dict(self) -> dict[str, str]:
        """The same data as a dictionary for JSON."""
        return asdict(self)


def do_first(status: ClusterStatus, custodian: str) -> list[Task]:
    """Tasks that are easier before the custodian has new keys, from the coordinator's status."""
    found = [
        Task(
            f"{custodian} lacks {each.key_id} epoch {each.epoch}. Repair it now: once the custodian has new keys, every"
            " custodian's admin must approve the repair.",
            f"keyquorum key repair {each.key_id} --custodian {custodian} --epoch {each.epoch}",
        )
        for each in status.keys
        if custodian in each.stale
    ]
    found += [
        Task(
            f"ceremony {each.ceremony_id} ({each.kind} {each.key_id}) is running. The next roster stops it.",
            f"keyquorum key ceremonies {each.key_id}",
        )
        for each in status.ceremonies
    ]
    return found


# -- the next roster ---------------------------------------------------------------------------------------------------


def next_roster(
    current: Roster, card: bytes, made: bytes | None, signers: Sequence[Identity], now: int
) -> SignedRoster:
    """Make the roster after ``current``, with the card's keys, and sign it with ``signers``.

    ``made`` is this roster if another operator has made and signed it already; then the signatures are added. Raises
    :class:`RefusedError` (``ROSTER``) if ``made`` contains any other change, or has unusual dates.
    """
    if made is None:
        return change_roster(current, issued_at=now, expires_at=now + _YEAR, cards=[card], signers=signers)
    found = peek_roster(made)
    after = open_card(card, cluster=current.cluster).custodian
    entries = tuple(after if each.id == after.id else each for each in current.custodians)
    expected = replace(
        current,
        version=current.version + 1,
        previous=current.digest,
        first_roster=current.cluster_id,
        issued_at=found.issued_at,
        expires_at=found.expires_at,
        custodians=entries,
    )
    if found != expected:
        raise RefusedError(
            Reason.ROSTER,
            "the roster that another operator made contains other changes",
            expected=f"version {expected.version}, with new keys for {after.id} and no other change",
            actual=f"version {found.version}, {found.digest}",
            next_step="Read it with `keyquorum roster show`, and ask the operator who made it.",
        )
    _require_usual_dates(found, current, now)
    signed = {found.operator_identities()[name] for name in signers_of(made, found)}
    missing = [each for each in signers if each.public not in signed]
    return cosign_roster(made, missing) if missing else SignedRoster(found, made)


def _require_usual_dates(found: Roster, current: Roster, now: int) -> None:
    """The cosigner is shown only the custodian's keys. So the first signer must not be free to choose the dates."""
    earliest, latest = min(current.expires_at, now + _YEAR // 2), max(current.expires_at, now + _YEAR + MAX_AHEAD)
    # A roster that begins later or ends soon would stop the cluster. One that never ends would outlive stolen keys.
    # With an early date, it would make old cards look new.
    begins = current.issued_at - MAX_AHEAD <= found.issued_at <= now + MAX_AHEAD
    if not begins or not earliest <= found.expires_at <= latest:
        raise RefusedError(
            Reason.ROSTER,
            "the roster that another operator made has unusual dates",
            expected="a roster that is valid from now on, for about a year",
            actual=f"{utc(found.issued_at)} to {utc(found.expires_at)} UTC",
            next_step="Ask the operator who made it. If you agree to these dates, use `keyquorum sign FILE`.",
        )


def signers_of(envelope: bytes, roster: Roster) -> tuple[str, ...]:
    """The roster's own operators that have signed it. Raises :class:`RefusedError` for an invalid signature."""
    operators = roster.operator_identities()
    return open_multi(envelope, roster.payload_type, operators, 1, "roster", max_bytes=2 * MAX_ROSTER)[1]


def missing_signatures(signed: SignedRoster) -> int:
    """How many more operators must sign before the roster is valid."""
    return max(0, signed.roster.operator_threshold - len(signers_of(signed.envelope, signed.roster)))


# -- which processes use it --------------------------------------------------------------------------------------------


def unready(status: ClusterStatus, roster: Roster, without: Collection[str] = ()) -> dict[str, str]:
    """The processes that are not ready for a rotation under ``roster``, each with the reason.

    The information comes from the coordinator. Custodians in ``without`` are left out.
    """
    out = {} if status.roster_pinned else {"coordinator": "has another version of the roster"}
    for each in status.custodians:
        if each.why:
            out[each.custodian] = each.why.partition(" for ")[0]
        elif each.roster_digest != roster.digest:
            out[each.custodian] = f"has version {each.roster_version} of the roster"
    return {name: why for name, why in out.items() if name not in without}


# -- what a copy of the old keys can still be used for -----------------------------------------------------------------


def uses_old_keys(record: KeyRecord, profile: Profile, custodian: str) -> bool:
    """Whether the epoch was made while the custodian had other keys than in the pinned roster.

    If so, a copy of the custodian's folder from that time may contain seeds of the epoch.
    """
    if custodian not in record.quorum.ids or record.roster_digest == profile.roster.digest:
        return False
    then = profile.earlier.get(record.roster_digest)
    return then is None or not profile.roster.custodian(custodian).has_keys_of(then.custodian(custodian))


def remaining(client: ClusterReader, custodian: str, now: int) -> list[Task]:
    """Tasks that make a copy of the custodian's old folder useless."""
    profile, newest = client.profile, client.keys()
    found = [each for key in newest for each in _epochs(client.key_epochs(key.key_id), profile, custodian)]
    held, present = client.revocations(), profile.roster.custodian(custodian)
    # The coordinator could show a signed list that it keeps out of the ledger.
    is_open = held.confirmation is not None and not RequiredOutcome.DECISION.is_met_by(held.confirmation)
    revoked = NOTHING if is_open else held.revocations
    for roster in sorted(profile.earlier.values(), key=lambda each: each.version):
        named = next((each for each in roster.custodians if each.id == custodian), present)
        if roster.expires_at > now and not present.has_keys_of(named) and revoked.find("roster", roster.digest) is None:
            text = f"version {roster.version} of the roster has the old keys. Revoke it when no client uses it."
            command = f'keyquorum revoke roster {roster.digest} --reason "old keys of {custodian}"'
            found.append(Task(text, command))
    return found


def _epochs(epochs: Sequence[KeyRecord], profile: Profile, custodian: str) -> Iterator[Task]:
    for each in epochs:
        if each.state == "destroyed" or not uses_old_keys(each, profile, custodian):
            continue
        what = f"a copy may contain the seeds of {each.key_id} epoch {each.epoch}, which"
        if each.state != "retired":
            renew = " --fresh" if each.quorum != profile.quorum else ""
            yield Task(f"{what} is in use.", f"keyquorum key rotate {each.key_id}{renew}")
        else:
            due = each.policy.erasable_at(each.retired_at)
            until = "the operators destroy it" if due is None else f"{utc(due)} UTC"
            yield Task(
                f"{what} is kept until {until}. Move data to the new epoch first: keyquorum data rewrap."
                f" `keyquorum key show {each.key_id}` lists what needs it, also small secrets.",
                f"keyquorum key destroy {each.key_id} --epoch {each.epoch}",
            )
