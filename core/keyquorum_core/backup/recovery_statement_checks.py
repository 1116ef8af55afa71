"""Evaluates the other custodians' testimonies to a restored custodian (docs/spec/backup.md).

The coordinator can hold back testimonies, and an unqualified set of custodians can lie. So the custodian needs enough
testimonies that every commit quorum has an honest member among their authors (:mod:`keyquorum_core.commit_quorums`).
Then one of the authors took part in every decision.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from keyquorum_core.backup.recovery_statements import (
    MAX_TESTIMONY,
    NONCE_LIFETIME,
    TESTIMONY_SKEW,
    TESTIMONY_TYPE,
    TESTIMONY_TYPE_2,
    CustodianKnowledge,
    RecoveryStatement,
)
from keyquorum_core.ceremony.plan import MAX_SKIPPED
from keyquorum_core.commit_quorums import meets_commit_quorums
from keyquorum_core.crypto.signing import Unverified, peek_type
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError, StateError
from keyquorum_core.operators.roster import Roster
from keyquorum_core.quorum import Quorum
from keyquorum_core.times import moment

OPTIONAL_KINDS: Final = ("export-list", "issuers", "members", "policy", "sanctions-list")
"""The kinds of document that not every custodian takes from the operators. They are compared only if both have one."""
_MAX_TESTIMONIES: Final = 256
_MAX_ENVELOPE: Final = 2 * MAX_TESTIMONY
_MAX_APART: Final = MAX_SKIPPED // 2
"""The largest accepted gap between the highest epoch numbers of a key that two custodians name."""


@dataclass(frozen=True, slots=True)
class Proof:
    """The result of the testimonies. ``testified`` has all authors. ``missing`` has the custodians without whose
    testimony the operator approved the return; it is empty if the testimonies prove everything. ``retire`` has the
    epochs to retire, with the time since when. ``withhold`` has the epochs that some custodian reports as destroyed,
    with the names of those custodians. ``lacking`` has the epochs that others hold and this custodian does not.
    ``signed`` has the highest used epoch number of each key."""

    testified: tuple[str, ...]
    missing: tuple[str, ...]
    retire: Mapping[tuple[str, int], int]
    withhold: Mapping[tuple[str, int], tuple[str, ...]]
    lacking: tuple[tuple[str, int], ...]
    signed: Mapping[str, int]


class UnprovenError(StateError):
    """Too few custodians testified. ``missing`` has the reason for each custodian whose testimony is missing. It is
    empty if all custodians testified, but the quorum rule still gives no proof."""

    def __init__(self, missing: Mapping[str, str]) -> None:
        self.missing = dict(missing)
        said = "; ".join(f"{name} {why}" for name, why in self.missing.items())
        super().__init__(
            Reason.RESTORED,
            f"the recovery statement of {', '.join(missing)} is missing"
            if missing
            else "the quorum rule allows no proof",
            expected="enough recovery statements that every commit quorum has an honest custodian among their authors",
            actual=said or "a recovery statement from every other custodian, which is not enough under this rule",
            next_step="Bring these custodians back, or ask this custodian's admin to approve its return."
            if missing
            else "Ask this custodian's admin to approve the return.",
        )


def judge(
    envelopes: Sequence[bytes],
    *,
    subject: str,
    nonce: bytes,
    now: int,
    roster: Roster,
    known: CustodianKnowledge,
    without: Collection[str] | None = None,
    doubted: Collection[str] = (),
    restored_too: Collection[str] = (),
) -> Proof:
    """Evaluates testimonies for a restored custodian that knows ``known``. This function changes nothing.

    ``without`` has the custodians without whose testimony the operator approved the return, or is None without an
    approval. ``doubted`` has those whose objections have had time to be proven. If they still object, they are missing.
    The testimonies of ``restored_too`` count although their authors were restored, because the admin vouches for them.

    Raises :class:`MalformedError`; ``SIGNATURE…``; ``UNKNOWN_CUSTODIAN`` for an author who is not in the roster;
    :class:`UnprovenError`; :class:`RefusedError` (``RESTORED``) for a testimony to another question, or one that
    contradicts ``known``; :class:`StateError` (``RESTORED``) while another custodian knows something newer. The error
    for an objection names its author in the detail ``peer``.
    """
    if len(envelopes) > _MAX_TESTIMONIES:
        raise MalformedError(Reason.TOO_LARGE, "too many recovery statements", expected=f"at most {_MAX_TESTIMONIES}")
    given = _open(envelopes, subject, nonce, now, roster)
    quorum = roster.quorum_of()
    numbers, objections = _numbers(given, known, quorum)
    objections |= _objections(given, known)
    missing = _missing(given, subject, roster, restored_too)
    # Liars could object for ever. But one of a quorum is honest.
    if not quorum.is_qualified(objections.keys()):
        for name in sorted(objections.keys() & set(doubted)):
            missing[name] = f"objects, but no proof has arrived: {objections.pop(name).message}"
    if meets_commit_quorums(quorum, given.keys() - missing.keys()):
        missing = {}
    elif without is None or not missing.keys() <= set(without):
        raise UnprovenError(missing)
    if objections:
        raise objections[min(objections)]
    return _epochs(given, tuple(sorted(missing)), known, numbers)


def expiries_of_epochs(testimonies: Sequence[RecoveryStatement], known: CustodianKnowledge) -> Proof:
    """Only the retirements and destructions in these verified testimonies."""
    return _epochs({each.custodian: each for each in testimonies}, (), known, {})


def open_testimony(envelope: bytes, subject: str, nonce: bytes, roster: Roster) -> RecoveryStatement:
    """Verifies that a custodian of the roster answers this question. Raises the errors of :func:`judge`."""
    second = peek_type(envelope, "testimony", _MAX_ENVELOPE) == TESTIMONY_TYPE_2
    payload_type = TESTIMONY_TYPE_2 if second else TESTIMONY_TYPE
    unverified = Unverified(envelope, payload_type, "testimony", _MAX_ENVELOPE)
    testimony = RecoveryStatement.parse(unverified.payload, payload_type)
    name = testimony.custodian
    unverified.open(roster.custodian(name).identity, f"the recovery statement of {name}")
    for what, expected, actual in (
        ("another custodian", subject, testimony.subject),
        ("another question", nonce.hex(), testimony.nonce),
    ):
        if expected != actual:
            raise _refused(f"{name} testified to {what}", expected, actual)
    return testimony


def _open(
    envelopes: Sequence[bytes], subject: str, nonce: bytes, now: int, roster: Roster
) -> dict[str, RecoveryStatement]:
    given: dict[str, RecoveryStatement] = {}
    for envelope in envelopes:
        testimony = open_testimony(envelope, subject, nonce, roster)
        name = testimony.custodian
        if abs(testimony.time - now) > NONCE_LIFETIME + TESTIMONY_SKEW:
            raise _refused(
                f"the date of {name}'s recovery statement is too far from this clock",
                moment(now),
                moment(testimony.time),
            )
        if name == subject:
            raise _refused(f"{name} testified for itself", "another custodian", name)
        if name in given:
            raise _refused(f"{name} sent two recovery statements", "one recovery statement from each custodian", name)
        given[name] = testimony
    return given


def _missing(
    given: Mapping[str, RecoveryStatement], subject: str, roster: Roster, restored_too: Collection[str]
) -> dict[str, str]:
    """The other custodians whose testimony is missing or does not count, with the reason. What they know is still
    used."""
    missing = {}
    for custodian in roster.custodians:
        testimony = given.get(custodian.id)
        if custodian.id == subject:
            continue
        if testimony is None:
            missing[custodian.id] = "did not testify"
        elif testimony.restored and custodian.id not in restored_too:
            missing[custodian.id] = (
                "was itself restored from a backup, and does not have enough recovery statements yet"
            )
        elif testimony.known.signed is None:
            missing[custodian.id] = "did not state what it has signed"
        elif testimony.known.roster_version < roster.version:
            # It could still sign certificates of ceremonies that began under the older roster.
            missing[custodian.id] = (
                f"uses version {testimony.known.roster_version} of the roster: install version {roster.version}"
            )
    return missing


def _objections(given: Mapping[str, RecoveryStatement], mine: CustodianKnowledge) -> dict[str, KeyquorumError]:
    """For each author that knows something newer or different, the first such thing."""
    found = {}
    for name, each in given.items():
        try:
            for check in (_check_roster, _check_ledger, _check_documents, _check_certificates):
                check(name, each.known, mine)
        except KeyquorumError as error:
            error.details = {**error.details, "peer": name}
            found[name] = error
    return found


def _check_roster(name: str, theirs: CustodianKnowledge, mine: CustodianKnowledge) -> None:
    if theirs.roster_version < mine.roster_version:
        return  # its testimony does not count, but what it knows is still used
    if (theirs.roster_version, theirs.roster_digest) != (mine.roster_version, mine.roster_digest):
        raise _behind(
            name,
            "roster",
            f"version {theirs.roster_version}, {theirs.roster_digest}",
            f"version {mine.roster_version}, {mine.roster_digest}",
            "Install the newest roster, and restart.",
        )


def _check_ledger(name: str, theirs: CustodianKnowledge, mine: CustodianKnowledge) -> None:
    if theirs.log != mine.log:
        if theirs.roster_version < mine.roster_version:
            return  # this is the log of the previous roster
        raise _refused(f"{name} follows another ledger", mine.log or "none", theirs.log or "none")
    if theirs.ledger_size > mine.ledger_size:
        raise _behind(
            name,
            "ledger",
            f"{theirs.ledger_size} entries",
            f"{mine.ledger_size} entries",
            "Wait: a coordinator sends the missing part, with a proof that it extends the ledger in the backup.",
        )
    if theirs.ledger_size and theirs.ledger_size == mine.ledger_size and theirs.ledger_root != mine.ledger_root:
        raise _refused(
            f"{name} saw a different ledger of the same size: there is a fork", mine.ledger_root, theirs.ledger_root
        )


def _check_documents(name: str, theirs: CustodianKnowledge, mine: CustodianKnowledge) -> None:
    for kind, (version, digest) in sorted(theirs.documents.items()):
        if kind in OPTIONAL_KINDS and kind not in mine.documents:
            continue
        own = mine.documents.get(kind, (0, ""))
        if version > own[0]:
            raise _behind(
                name,
                kind,
                f"version {version}, {digest}",
                f"version {own[0]}" if own[0] else "none",
                f"Install that {kind}: `keyquorum-custodian install`. If it is refused, for example because it has"
                " expired, ask the operators for the next version: `keyquorum bulletin renew`.",
            )
        if version == own[0] and digest != own[1]:
            raise _refused(f"{name} accepted a different {kind} with version {version}", own[1], digest)


def _check_certificates(name: str, theirs: CustodianKnowledge, mine: CustodianKnowledge) -> None:
    for (key_id, number), epoch in theirs.epochs.items():
        own = mine.epochs.get((key_id, number), epoch).certificate
        if own != epoch.certificate:
            raise _refused(
                f"{name} has a different certificate for epoch {number} of key {key_id}", own, epoch.certificate
            )


def _highest(known: CustodianKnowledge) -> dict[str, int]:
    """For each key, the highest epoch number that this custodian holds or signed a certificate for."""
    return dict(sorted([*(known.signed or {}).items(), *known.epochs]))


def _numbers(
    given: Mapping[str, RecoveryStatement], mine: CustodianKnowledge, quorum: Quorum
) -> tuple[dict[str, int], dict[str, KeyquorumError]]:
    """For each key, the highest credible epoch number. Also an objection for each author that names a higher one.

    A very high number from a liar would keep this custodian from taking part in the key's next epoch, because other
    custodians refuse a plan that skips so many numbers.
    """
    said: dict[str, dict[str, int]] = {}
    for name, testimony in given.items():
        for key_id, number in _highest(testimony.known).items():
            said.setdefault(key_id, {})[name] = number
    own, credible = _highest(mine), dict[str, int]()
    objections: dict[str, KeyquorumError] = {}
    for key_id, numbers in sorted(said.items()):
        for name, number in sorted(numbers.items(), key=lambda each: each[1]):
            is_near = number - max(own.get(key_id, 0), credible.get(key_id, 0)) <= _MAX_APART
            if is_near or quorum.is_qualified([other for other, theirs in numbers.items() if theirs >= number]):
                credible[key_id] = number
            elif name not in objections:
                objections[name] = StateError(
                    Reason.RESTORED,
                    f"custodians disagree about the epoch numbers of key {key_id}",
                    expected=f"gaps of at most {_MAX_APART} between custodians",
                    actual=", ".join(f"{other}: {theirs}" for other, theirs in sorted(numbers.items())),
                    next_step="Compare `keyquorum-custodian status` at each custodian. If one is behind, repair it."
                    " If one lies, remove it from the roster.",
                    details={"peer": name},
                )
    return credible, objections


def _epochs(
    given: Mapping[str, RecoveryStatement],
    missing: tuple[str, ...],
    mine: CustodianKnowledge,
    signed: Mapping[str, int],
) -> Proof:
    retire: dict[tuple[str, int], int] = {}
    withhold: dict[tuple[str, int], list[str]] = {}
    lacking: set[tuple[str, int]] = set()
    for name, testimony in sorted(given.items()):
        for where, theirs in testimony.known.epochs.items():
            own = mine.epochs.get(where)
            if own is None:
                if theirs.state != "destroyed":
                    lacking.add(where)
                continue
            if own.state == "destroyed" or own.certificate != theirs.certificate:
                continue
            if theirs.state == "destroyed":
                withhold.setdefault(where, []).append(name)
            elif theirs.state == "retired" and own.state == "active":
                retire[where] = min(theirs.retired_at, retire.get(where, theirs.retired_at))
    return Proof(
        testified=tuple(sorted(given)),
        missing=missing,
        retire=retire,
        withhold={where: tuple(names) for where, names in withhold.items()},
        lacking=tuple(sorted(lacking)),
        signed=signed,
    )


def _behind(name: str, subject: str, theirs: object, mine: object, next_step: str) -> StateError:
    return StateError(
        Reason.RESTORED,
        f"{name} knows a newer {subject} than this custodian was restored with",
        expected=theirs,
        actual=mine,
        next_step=next_step,
        details={"peer": name, "subject": subject},
    )


def _refused(message: str, expected: object, actual: object) -> RefusedError:
    return RefusedError(Reason.RESTORED, message, expected=expected, actual=actual)
