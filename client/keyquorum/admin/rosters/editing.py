"""Makes rosters from the custodians' enrolment cards, changes them, and signs them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from keyquorum.admin.rosters.minimum_version import minimum_version_after
from keyquorum_core.crypto.signing import Identity, PublicIdentity, merge
from keyquorum_core.encoding.strict_json import kind_of
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.ledger.log_keys import LogKeys
from keyquorum_core.ledger.verifier_keys import VerifierKey
from keyquorum_core.operators.enrolment import open_card
from keyquorum_core.operators.roster import MAX_ROSTER, NEWEST_RELEASE, Roster, peek_roster, sign_roster
from keyquorum_core.operators.roster_entries import IndependentWitness, Operator
from keyquorum_runtime.disk.files import read_bytes


@dataclass(frozen=True, slots=True)
class SignedRoster:
    """A roster and its DSSE envelope."""

    roster: Roster
    envelope: bytes


def rule_of(document: object) -> Mapping[str, object]:
    """The quorum rule in a document: its member ``quorum``, or the whole document if it has no such member.

    Raises :class:`MalformedError` (``QUORUM_RULE``).
    """
    rule = document.get("quorum", document) if isinstance(document, dict) else None
    if not isinstance(rule, dict) or not all(isinstance(name, str) for name in rule):
        raise MalformedError(
            Reason.QUORUM_RULE,
            "the quorum file contains no rule",
            expected="an object, or one under 'quorum'",
            actual=kind_of(rule),
        )
    return rule


def assemble_roster(
    *,
    cluster: str,
    committee: str,
    issued_at: int,
    expires_at: int,
    cards: Sequence[bytes],
    rule: Mapping[str, object],
    operators: Mapping[str, PublicIdentity],
    operator_threshold: int,
    signers: Sequence[Identity],
    coordinator_tls: Sequence[str],
    log_key: str,
    log_url: str,
    witnesses: Sequence[IndependentWitness] = (),
    witnesses_needed: int | None = None,
) -> SignedRoster:
    """Make the first roster of a cluster from the custodians' cards, and sign it with ``signers``.

    Times are unix seconds. ``log_key`` is the line in the coordinator's ``log.vkey``. ``witnesses_needed`` defaults to
    more than half of the ``witnesses``.

    Raises :class:`RefusedError` for a card of another cluster or without its custodian's signature, and
    :class:`MalformedError` for values that a roster cannot have.
    """
    roster = Roster(
        cluster=cluster,
        version=1,
        issued_at=issued_at,
        expires_at=expires_at,
        committee=committee,
        custodians=tuple(open_card(card, cluster=cluster).custodian for card in cards),
        quorum=rule,
        operators=tuple(Operator(name, identity) for name, identity in operators.items()),
        operator_threshold=operator_threshold,
        coordinator_tls=tuple(coordinator_tls),
        log_key=LogKeys.parse(log_key),
        log_url=log_url,
        independent=tuple(witnesses),
        witnesses_needed=_needed(witnesses, witnesses_needed),
        oldest_release=NEWEST_RELEASE,
    )
    return SignedRoster(roster, sign_roster(roster, signers))


def _needed(witnesses: Sequence[IndependentWitness], needed: int | None) -> int:
    return needed if needed is not None else len(witnesses) // 2 + 1 if witnesses else 0


def parse_witness(text: str) -> IndependentWitness:
    """Read an independent witness from a text ``NAME,URL,KEYS``.

    ``KEYS`` is one or two verifier keys, separated by a space, or the path of a file with them. Raises
    :class:`MalformedError`, and ``NOT_FOUND`` for a missing file.
    """
    parts = text.split(",")
    if len(parts) != 3:
        raise MalformedError(
            Reason.MALFORMED, "invalid witness", expected="NAME,URL,KEYS without spaces", actual=ascii(text[:80])
        )
    name, url, keys = (part.strip() for part in parts)
    if "+" not in keys:
        keys = read_bytes(Path(keys), f"the verifier keys of witness {name}", 8192).decode("utf-8", "replace")
    return IndependentWitness(name, url, tuple(VerifierKey.parse(key) for key in keys.split()[:3]))


def change_roster(
    current: Roster,
    *,
    issued_at: int,
    expires_at: int,
    cards: Sequence[bytes] = (),
    drop: Sequence[str] = (),
    rule: Mapping[str, object] | None = None,
    operators: Mapping[str, PublicIdentity] | None = None,
    operator_threshold: int | None = None,
    coordinator_tls: Sequence[str] | None = None,
    log_key: str | None = None,
    log_url: str | None = None,
    witnesses: Sequence[IndependentWitness] = (),
    drop_witnesses: Sequence[str] = (),
    witnesses_needed: int | None = None,
    oldest_release: str | None = None,
    addresses: Mapping[str, str] | None = None,
    signers: Sequence[Identity],
) -> SignedRoster:
    """Make the version after ``current``, and sign it with ``signers``.

    A card with a known id replaces that custodian; a card with a new id adds one. The custodians in ``drop`` are
    removed. Independent witnesses are replaced, added and removed in the same way, by their names. ``addresses`` moves
    custodians, by their ids. Everything else stays as it is. The new version is valid when enough operators of both
    versions have signed it.

    Raises the errors of :func:`assemble_roster` and :func:`minimum_version_after`.
    """
    entries = {each.id: each for each in current.custodians}
    for name in drop:
        current.custodian(name)
        del entries[name]
    for card in cards:
        entry = open_card(card, cluster=current.cluster).custodian
        entries[entry.id] = entry
    for name, address in (addresses or {}).items():
        if name not in entries:
            raise RefusedError(
                Reason.UNKNOWN_CUSTODIAN, "no such custodian can move", expected=", ".join(entries), actual=name[:64]
            )
        entries[name] = entries[name].moved(address)
    everyone = operators if operators is not None else current.operator_identities()
    independent = {each.name: each for each in current.independent if each.name not in drop_witnesses}
    if len(independent) + len(set(drop_witnesses)) != len(current.independent):
        raise RefusedError(
            Reason.NOT_FOUND,
            "the roster has no such witness",
            expected=", ".join(each.name for each in current.independent) or "none",
            actual=", ".join(drop_witnesses),
        )
    independent |= {each.name: each for each in witnesses}
    if witnesses_needed is None and len(independent) == len(current.independent):
        witnesses_needed = current.witnesses_needed
    old_log, log = current.log_key, current.log_key if log_key is None else LogKeys.parse(log_key)
    if current.cluster_id and log and old_log and log != old_log and log.origin == old_log.origin:
        raise RefusedError(
            Reason.LEDGER_ORIGIN,
            "the new ledger has the origin of the present one, so custodians would refuse it",
            actual=log.origin,
            next_step="Use the keys that `keyquorum-coordinator ledger continue` writes.",
        )
    roster = replace(
        current,
        version=current.version + 1,
        previous=current.digest,
        first_roster=current.cluster_id,
        oldest_release=minimum_version_after(current, oldest_release),
        issued_at=issued_at,
        expires_at=expires_at,
        custodians=tuple(entries.values()),
        quorum=rule if rule is not None else current.quorum,
        operators=tuple(Operator(name, identity) for name, identity in everyone.items()),
        operator_threshold=current.operator_threshold if operator_threshold is None else operator_threshold,
        coordinator_tls=tuple(coordinator_tls) if coordinator_tls is not None else current.coordinator_tls,
        log_key=log,
        log_url=current.log_url if log_url is None else log_url,
        independent=tuple(independent.values()),
        witnesses_needed=_needed(tuple(independent.values()), witnesses_needed),
    )
    return SignedRoster(roster, sign_roster(roster, signers))


def cosign_roster(envelope: bytes, signers: Sequence[Identity]) -> SignedRoster:
    """Add operators' signatures to a roster."""
    roster = peek_roster(envelope)
    return SignedRoster(roster, merge([envelope, sign_roster(roster, signers)], "roster", max_bytes=2 * MAX_ROSTER))


def join_signatures(envelopes: Sequence[bytes]) -> SignedRoster:
    """Join the signatures of several copies of one roster, from operators or custodians. Nothing is verified here."""
    joined = merge(envelopes, "roster", max_bytes=2 * MAX_ROSTER)
    return SignedRoster(peek_roster(joined), joined)
