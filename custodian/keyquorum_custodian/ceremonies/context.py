"""The shared context of a custodian's ceremony steps: its keys and stores, stored answers, and checks of the state.

Before a custodian sends an answer, it stores the new state, the digest of the request and the answer in one
transaction. After a crash, a step is therefore either done or not begun. A repeated request gets the stored answer. A
different request for the same step is refused.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Protocol

from keyquorum_core.ceremony.make import Seed, refused
from keyquorum_core.ceremony.plan import CeremonyPlan, OrderedPlan, open_plan
from keyquorum_core.ceremony.states import MOVES, CeremonyKind, CeremonyState, CeremonyStep
from keyquorum_core.changes.epochs import erasure_of
from keyquorum_core.crypto.signing import Identity, Unverified, open_envelope, sign
from keyquorum_core.encoding.transcript import transcript
from keyquorum_core.errors import Reason, RefusedError, StateError, UnavailableError
from keyquorum_core.operators.bulletin import sign_bulletin
from keyquorum_custodian.canary import Canary
from keyquorum_custodian.decide.ceremonies.context import CeremonyFacts, Offload
from keyquorum_custodian.decide.permits import StepPermit
from keyquorum_custodian.decide.records import CeremonyRecordRow, EpochRow
from keyquorum_custodian.keys import seeds
from keyquorum_custodian.keys.certificates import Certificates
from keyquorum_custodian.keys.epochs import EpochsInUse
from keyquorum_custodian.keystore.restore_state import RestoreState
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.ledger.changes import LedgerChanges
from keyquorum_custodian.offload import on_the_spot


class _Statement(Protocol):
    @property
    def custodian(self) -> str: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class CeremonyContext(CeremonyFacts):
    """One custodian's identity, roster and stores, as its ceremony steps use them. ``clock`` returns unix seconds.

    Methods that only open or sign statements can be called from any thread, all others from the keystore's thread.
    """

    identity: Identity
    keystore: Keystore
    epochs: EpochsInUse
    certificates: Certificates
    canary: Canary
    restore_state: RestoreState
    changes: LedgerChanges
    work: Offload = on_the_spot
    permit: StepPermit | None = None
    """Only the context of a checked step has one."""

    def row(self, ceremony_id: str) -> CeremonyRecordRow:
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

    def stored(self, row: CeremonyRecordRow, step: CeremonyStep, request: bytes, target: CeremonyState) -> bytes | None:
        """The stored answer to a repeated request, or None if this step has no answer yet.

        Raises ``STATE`` if the ceremony was cancelled, and ``CEREMONY`` if the request differs from the answered one.
        Also raises ``CEREMONY`` if the roster has changed, because the answer was for custodians of the plan's roster.
        """
        found = self.keystore.answer(row.ceremony_id, step)
        if found is None:
            return None
        # The answer was for the custodians of the plan's roster. Some of them may have been removed since.
        self.in_force(row)  # check
        if row.state is CeremonyState.CANCELLED:
            raise wrong_state(row, target)
        # A coordinator could get two different answers to one step, and show each to some custodians.
        if found[0] != request:
            raise another_request(row, step, found[0], request)
        return found[1]

    def plan(self, row: CeremonyRecordRow, target: CeremonyState) -> CeremonyPlan:
        """The plan of a ceremony, after checking that it may move to ``target`` and is for the roster in force."""
        check_move(row, target)
        return self.in_force(row)

    def in_force(self, row: CeremonyRecordRow) -> CeremonyPlan:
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

    async def seeds(self, row: EpochRow | CeremonyRecordRow) -> dict[int, Seed]:
        """See :func:`keyquorum_custodian.keys.seeds.for_step`."""
        return await seeds.for_step(self.permit, self.keystore, row, self.work)

    def open_plan(self, envelope: bytes) -> OrderedPlan:
        """The plan, if enough operators of the roster have signed it."""
        return open_plan(envelope, self.roster.operator_identities(), self.roster.operator_threshold)

    def is_bound(self, kind: CeremonyKind) -> bool:
        """Whether the new seeds depend on the headers. The plan names the roster, so all participants agree on this."""
        return kind is CeremonyKind.ROTATE

    def store_proposal(self, row: CeremonyRecordRow, answer: bytes, *, fresh: bool) -> None:
        """Inside a transaction. ``fresh``: the row is not stored yet."""
        if fresh:
            self.keystore.insert_ceremony(row, self.now())
        else:
            self.keystore.move_ceremony(row.ceremony_id, CeremonyState.PROPOSED, self.now())
        self.keystore.save_answer(row.ceremony_id, CeremonyStep.PROPOSE, hashlib.sha256(row.plan).digest(), answer)

    def consent(self, plan: CeremonyPlan) -> bytes:
        """This custodian's consent to a checked plan for an erasure."""
        # If it named a notice from a lost log, the coordinator could enter that one after a later notice.
        return sign_bulletin(erasure_of(plan, self.changes), [self.identity])

    def check_consents(self, plan: CeremonyPlan, envelopes: list[bytes]) -> None:
        """Consents alone do not show that no notice came after them. So only the ledger's decision erases."""
        raise UnavailableError(Reason.LEDGER_UNWITNESSED, "the ledger has not committed this erasure")

    def open_from(self, envelope: bytes, payload_type: str, custodian: str, what: str) -> bytes:
        """The payload of a statement, after checking the signature with ``custodian``'s key in the roster in force."""
        return open_envelope(
            envelope, payload_type, self.roster.custodian(custodian).identity, f"the {what} of {custodian}"
        )

    def open_said[S: _Statement](self, envelope: bytes, payload_type: str, parse: Callable[[bytes], S], what: str) -> S:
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
    def digest(step: CeremonyStep, items: Iterable[bytes]) -> bytes:
        """The digest of a request whose items may arrive in any order."""
        return hashlib.sha256(transcript(f"keyquorum/v1/{step}", *sorted(items))).digest()


def check_move(row: CeremonyRecordRow, target: CeremonyState) -> None:
    """Raise ``STATE`` unless :data:`MOVES` allows the ceremony to move to ``target``."""
    # A coordinator could skip a step, or go on after a cancellation.
    if target not in MOVES[row.kind][row.state]:
        raise wrong_state(row, target)


def wrong_state(row: CeremonyRecordRow, target: CeremonyState) -> StateError:
    allowed = sorted(state for state, targets in MOVES[row.kind].items() if target in targets)
    ended = f" ({row.cause})" if row.cause else ""
    return StateError(
        Reason.STATE,
        f"ceremony {row.ceremony_id} cannot become {target} now",
        expected=" or ".join(allowed),
        actual=f"{row.state}{ended}",
        next_step="Propose a new ceremony." if row.state is CeremonyState.CANCELLED else "",
    )


def another_request(row: CeremonyRecordRow, step: CeremonyStep, expected: bytes, actual: bytes) -> RefusedError:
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
