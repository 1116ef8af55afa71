"""The shared context of a custodian's ceremony steps: its keys and stores, stored answers, and checks of the state.

Before a custodian sends an answer, it stores the new state, the digest of the request and the answer in one
transaction. After a crash, a step is therefore either done or not begun. A repeated request gets the stored answer. A
different request for the same step is refused.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Protocol, TypeVar

from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.ceremony.make import EpochCertificate, Seed, refused
from keyquorum_core.ceremony.plan import CeremonyPlan
from keyquorum_core.ceremony.states import MOVES, State, Step
from keyquorum_core.changes.cancellations import COMPLETED, ceremony_topic
from keyquorum_core.changes.epochs import Span, key_topic
from keyquorum_core.crypto.signing import Identity, Unverified, open_envelope, sign
from keyquorum_core.encoding.transcript import transcript
from keyquorum_core.errors import Reason, RefusedError, StateError, UnavailableError
from keyquorum_core.legacy.epoch_lists import old_key
from keyquorum_core.operators.roster import Roster
from keyquorum_core.quorum import Quorum
from keyquorum_custodian.canary import Canary
from keyquorum_custodian.keys.certificates import Certificates
from keyquorum_custodian.keys.epochs import Epochs
from keyquorum_custodian.keystore.records import CeremonyRow, EpochRow
from keyquorum_custodian.keystore.restore_state import RestoreState
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.ledger.changes import Changes
from keyquorum_custodian.offload import Work, on_the_spot

__all__ = ["CeremonySeat", "another_request", "check_move", "check_senders", "wrong_state"]


class _Statement(Protocol):
    @property
    def custodian(self) -> str: ...


S = TypeVar("S", bound=_Statement)
T = TypeVar("T")
_SMALL = 1 << 16


def _nothing() -> None:
    pass


@dataclass(frozen=True, slots=True)
class CeremonySeat:
    """One custodian's identity, roster and stores, as its ceremony steps use them. ``clock`` returns unix seconds.

    Methods that only open or sign statements can be called from any thread, all others from the keystore's thread.
    """

    me: str
    identity: Identity
    roster: Roster
    roster_digest: str
    quorum: Quorum
    keystore: Keystore
    epochs: Epochs
    certificates: Certificates
    clock: Callable[[], float]
    canary: Canary
    restore_state: RestoreState
    changes: Changes
    require_current: Callable[[int], None]
    """:meth:`Reader.require_current`."""
    require_roster: Callable[[], None]
    """:meth:`Gate.require_roster`."""
    require_policy: Callable[[], None]
    """:meth:`Gate.require_policy`."""
    work: Work = on_the_spot

    def now(self) -> int:
        return int(self.clock())

    def row(self, ceremony_id: str) -> CeremonyRow:
        """The stored record of a ceremony. Raises ``NOT_FOUND``."""
        row = self.keystore.ceremony(ceremony_id)
        if row is None:
            raise StateError(
                Reason.NOT_FOUND,
                "unknown ceremony",
                expected="a ceremony that was proposed to this custodian",
                actual=ascii(ceremony_id[:40]),
            )
        return row

    def stored(self, row: CeremonyRow, step: Step, request: bytes, target: State) -> bytes | None:
        """The stored answer to a repeated request, or None if this step has no answer yet.

        Raises ``STATE`` if the ceremony was cancelled, and ``CEREMONY`` if the request differs from the answered one.
        Also raises ``CEREMONY`` if the roster has changed, because the answer was for custodians of the plan's roster.
        """
        found = self.keystore.answer(row.ceremony_id, step)
        if found is None:
            return None
        # The answer was for the custodians of the plan's roster. Some of them may have been removed since.
        self.in_force(row)  # check
        if row.state is State.CANCELLED:
            raise wrong_state(row, target)
        # A coordinator could get two different answers to one step, and show each to some custodians.
        if found[0] != request:
            raise another_request(row, step, found[0], request)
        return found[1]

    def plan(self, row: CeremonyRow, target: State) -> CeremonyPlan:
        """The plan of a ceremony, after checking that it may move to ``target`` and is for the roster in force."""
        check_move(row, target)
        return self.in_force(row)

    def in_force(self, row: CeremonyRow) -> CeremonyPlan:
        """The plan of a ceremony. Raises ``CEREMONY`` if it is for another roster than the one in force, and as
        :meth:`require_newest_roster` does."""
        plan = CeremonyPlan.parse(row.plan)
        # A coordinator could finish a ceremony with custodians that have been removed.
        if plan.roster_digest != self.roster_digest:
            raise RefusedError(
                Reason.CEREMONY,
                "the ceremony plan is for another roster",
                expected=self.roster_digest,
                actual=plan.roster_digest,
                next_step="Cancel the ceremony and propose a new one.",
            )
        self.require_newest_roster()
        return plan

    def require_newest_roster(self) -> None:
        """Raise ``ROSTER`` if the ledger has replaced the installed roster."""
        later = self.changes.later_rosters()
        # Removed operators could order an erasure, and a thief of replaced keys could ask for seeds.
        if later:
            raise RefusedError(
                Reason.ROSTER,
                f"the ledger has roster {later[0].version}, which this custodian does not use",
                next_step="This custodian's admin must install that roster. Then propose a new ceremony.",
            )

    async def certificate_of(self, row: EpochRow) -> EpochCertificate:
        """The verified certificate of an epoch in the keystore."""
        return await self.certificates.open(row.certificate, self.work)

    def predecessor(self, plan: CeremonyPlan) -> EpochCertificate | None:
        """The epoch that a checked plan for a new one follows, also if this custodian lacks its seeds. None for a first
        epoch, or if only its digest is known."""
        row = self.keystore.epoch_before(plan.key_id, plan.epoch)
        if row is not None and (own := self.certificates.open_now(row.certificate)).digest == plan.certificate:
            return own
        entered = (each for each in self.changes.restricting(key_topic(plan.key_id)) if each.digest == plan.certificate)
        if (found := next(entered, None)) is not None:
            return peek_certificate(found.content)
        if row is not None or plan.is_first:
            return None
        signed = map(peek_certificate, self.keystore.confirmed(plan.key_id))
        return next((each for each in signed if each.digest == plan.certificate), None)

    async def read(self, function: Callable[[bytes], T], envelope: bytes) -> T:
        """Parse an envelope. For a small one, the way to another thread and back takes longer than that."""
        return function(envelope) if len(envelope) <= _SMALL else await self.work(function, envelope)

    def span(self, key_id: str) -> Span:
        """The key's epochs in the ledger, decided or not."""
        spans = tuple(Span.parse(each.means) for each in self.changes.restricting(key_topic(key_id)))
        if not spans:
            return Span()
        # A kept certificate could begin later, and let an invented older epoch have a number of the log.
        return Span(min(each.first for each in spans), max(each.last for each in spans))

    def imported(self, key_id: str) -> int:
        """The number of the epoch that the ledger has imported as the key's newest, or 0."""
        # Replaced keys could import any number in a fork. It would retire every later epoch of the key.
        if self.changes.decided(key_topic(key_id)) is not None:
            return 0
        found = self.changes.restricting(old_key(key_id))
        # Without a digest, the number can be the invention of one custodian.
        return max((int(each.means.partition("/")[0]) for each in found if "/" in each.means), default=0)

    def newest_number(self, key_id: str) -> int:
        """The key's earlier epochs are retired, also if this custodian lacks that one."""
        return max(self.span(key_id).last, self.imported(key_id))

    def require_decided(self, certificate: EpochCertificate) -> None:
        """Raise ``LEDGER_UNWITNESSED`` unless the certificate is a valid change in the decided part of the ledger."""
        index = self.changes.index_of(certificate.digest)
        # The certificate could be void, or known only to some custodians.
        if index is None:
            raise _undecided(certificate, "not a valid change here")
        # It could be in a fork of the ledger that the others never see.
        if index >= self.changes.decided_size:
            raise _undecided(certificate, "not decided yet")

    def is_completed(self, ceremony_id: str) -> bool:
        """Whether the ledger has the outcome of a ceremony with this id."""
        return any(each.means == COMPLETED for each in self.changes.restricting(ceremony_topic(ceremony_id)))

    async def seeds(self, row: EpochRow | CeremonyRow) -> dict[int, Seed]:
        """The seeds of an epoch or a ceremony. They are read in pieces, so that releases can run in between.

        Raises ``KEY_STATE`` if they are erased meanwhile."""
        found: dict[int, Seed] = {}
        for piece in self.keystore.seeds_in_pieces(row):
            if found:
                await self.work(_nothing)
                if not self.keystore.select("SELECT 1 FROM seeds WHERE ceremony_id = ? LIMIT 1", row.ceremony_id):
                    raise StateError(
                        Reason.KEY_STATE, f"this custodian no longer holds epoch {row.epoch} of key {row.key_id}"
                    )
            found |= piece
        return found

    def open_from(self, envelope: bytes, payload_type: str, custodian: str, what: str) -> bytes:
        """The payload of a statement, after checking the signature with ``custodian``'s key in the roster in force."""
        return open_envelope(
            envelope, payload_type, self.roster.custodian(custodian).identity, f"the {what} of {custodian}"
        )

    def open_said(self, envelope: bytes, payload_type: str, parse: Callable[[bytes], S], what: str) -> S:
        """Parse a statement that names its own custodian, and check the signature with that custodian's key in the
        roster in force."""
        unverified = Unverified(envelope, payload_type, what)
        statement = parse(unverified.payload)
        name = statement.custodian
        signer = self.roster.custodian(name).identity
        # The coordinator could put its own statement under any custodian's name.
        unverified.open(signer, f"the {what} of {name}")
        return statement

    def sign(self, payload_type: str, payload: bytes) -> bytes:
        return sign(self.identity, payload_type, payload)

    @staticmethod
    def digest(step: Step, items: Iterable[bytes]) -> bytes:
        """The digest of a request whose items may arrive in any order."""
        return hashlib.sha256(transcript(f"keyquorum/v1/{step}", *sorted(items))).digest()


def _undecided(certificate: EpochCertificate, actual: str) -> UnavailableError:
    return UnavailableError(
        Reason.LEDGER_UNWITNESSED,
        f"the ledger has not decided on epoch {certificate.plan.epoch} of key {certificate.plan.key_id}",
        expected="its certificate in a decided checkpoint",
        actual=actual,
        next_step="Bring the missing custodians or witnesses back. The ceremony then continues by itself.",
    )


def check_move(row: CeremonyRow, target: State) -> None:
    """Raise ``STATE`` unless :data:`MOVES` allows the ceremony to move to ``target``."""
    # A coordinator could skip a step, or go on after a cancellation.
    if target not in MOVES[row.kind][row.state]:
        raise wrong_state(row, target)


def wrong_state(row: CeremonyRow, target: State) -> StateError:
    allowed = sorted(state for state, targets in MOVES[row.kind].items() if target in targets)
    ended = f" ({row.cause})" if row.cause else ""
    return StateError(
        Reason.STATE,
        f"ceremony {row.ceremony_id} cannot become {target} now",
        expected=" or ".join(allowed),
        actual=f"{row.state}{ended}",
        next_step="Propose a new ceremony." if row.state is State.CANCELLED else "",
    )


def another_request(row: CeremonyRow, step: Step, expected: bytes, actual: bytes) -> RefusedError:
    return RefusedError(
        Reason.CEREMONY,
        f"ceremony {row.ceremony_id} already had a different {step} request",
        expected=expected.hex(),
        actual=actual.hex(),
        next_step="Repeat the first request, or cancel the ceremony and propose a new one.",
    )


def check_senders(what: str, expected: set[str], actual: set[str]) -> None:
    """Raise ``CEREMONY`` if custodians are missing or unexpected. The error names them."""
    if expected != actual:
        raise refused(
            f"the {what} are not from exactly the custodians that take part",
            sorted(expected ^ actual),
            expected=", ".join(sorted(expected)),
            actual=", ".join(sorted(actual)),
        )
