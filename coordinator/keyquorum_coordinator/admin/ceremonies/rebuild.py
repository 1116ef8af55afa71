"""Drives *repair* and *replace*: propose, give, restore.

All co-holders that can be reached give their copies of the target's seeds. Each seed needs one giver, so a co-holder
that refuses or lies is left out. Nothing changes at the target before the last step, so a stop loses nothing.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Callable, Collection, Mapping

from sqlalchemy import delete, select
from sqlalchemy.orm import Session

from keyquorum_coordinator.admin.ceremonies.driver import (
    CeremonyDriver,
    CeremonyProgress,
    OvertakenError,
    StepAnswers,
    attempts,
    blaming,
    is_refusal,
    parse,
    stopped,
)
from keyquorum_coordinator.admin.keys.certificates import fetch_certificate
from keyquorum_coordinator.custodians.connection import CustodianLink
from keyquorum_coordinator.storage.database import CeremonyReceiptRow, KeyRow, StaleRow
from keyquorum_coordinator.storage.rosters import older_rosters
from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.ceremony.make import MAX_CERTIFICATE
from keyquorum_core.ceremony.parts import co_holders
from keyquorum_core.ceremony.rebuild import (
    GIFT_TYPE,
    MAX_GIFT,
    REBUILD_RECEIPT_TYPE,
    Gift,
    RebuildReceipt,
    check_gift,
    check_rebuilt,
)
from keyquorum_core.ceremony.states import APPROVAL_PATIENCE, CeremonyKind, CeremonyStep, phase
from keyquorum_core.crypto.signing import merge, open_envelope
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError, StateError, UnavailableError
from keyquorum_core.operators.roster import peek_roster
from keyquorum_protos.v1 import custodian_pb2 as pb
from keyquorum_runtime.rpc.retry import Backoff

_FIRST_PAUSE = 4.0  # seconds between the attempts of a repair that waits for admins
_LONGEST_PAUSE = 600.0


class RebuildDriver(CeremonyDriver):
    """Drives one repair or replacement."""

    async def run(self) -> None:
        plan = self.plan
        certificate = await self._certificate()
        named = peek_certificate(certificate).plan.roster_digest
        rosters = await self.database.read(lambda session: older_rosters(session, self.roster, named))
        propose = pb.ProposeRequest(plan=self.envelope, certificate=certificate, rosters=rosters, ceremony_keys=True)
        if plan.kind is CeremonyKind.REPLACE:
            await self._rebuild(propose, await self._propose(propose, lambda _: True))
        else:
            await self._repair(propose)

    async def _repair(self, propose: pb.ProposeRequest) -> None:
        """Try without admins, and again after each approval or pause. A co-holder could claim for a week that it
        needs an approval, while the fault of another custodian has long passed."""
        tried: set[str] = set()

        def needs_more(answered: Collection[str]) -> bool:
            return tried.issuperset(answered) or not self._are_enough(answered)

        asked = await self._propose(propose, lambda _: False)
        is_last = not _waiting(asked.errors)
        backoff = Backoff(first=_FIRST_PAUSE, longest=_LONGEST_PAUSE)
        pause = backoff.next_pause()
        while True:
            try:
                return await self._rebuild(propose, asked)
            except OvertakenError:
                raise
            except KeyquorumError:
                if is_last:
                    raise
            tried.update(asked.answers)
            try:
                async with asyncio.timeout(pause):
                    asked = await self._propose(propose, needs_more)
                is_last = needs_more(asked.answers) or not _waiting(asked.errors)
            except TimeoutError:
                asked = await self._propose(propose, lambda _: False)
                is_last = self.clock() > self.plan.created_at + APPROVAL_PATIENCE
                pause = backoff.next_pause()

    def _are_enough(self, answered: Collection[str]) -> bool:
        return self.plan.target in answered and self._uncovered(answered) is None

    async def _propose(self, propose: pb.ProposeRequest, patient: Callable[[Collection[str]], bool]) -> StepAnswers:
        plan = self.plan
        return await self.ask(
            CeremonyStep.PROPOSE,
            [plan.target, *co_holders(plan.quorum, plan.target)],
            lambda link: link.ceremonies.Propose(propose, timeout=phase(plan.kind, CeremonyStep.PROPOSE).attempt),
            enough=self._are_enough,
            patient=patient,
        )

    async def _rebuild(self, propose: pb.ProposeRequest, asked: StepAnswers) -> None:
        """The steps after *propose*, with the custodians that have agreed."""
        plan, certificate = self.plan, propose.certificate
        if plan.target not in asked.answers or self.is_hopeless(asked.errors):
            raise stopped(CeremonyStep.PROPOSE, asked.errors or {plan.target: _not_in_roster(plan.target)})
        agreed = parse(CeremonyStep.PROPOSE, pb.ProposeResponse, asked.answers)
        self._check_covered(CeremonyStep.PROPOSE, agreed, asked.errors)
        await self.enter(CeremonyStep.GIVE, present=agreed)
        previous_owners = [name for name in agreed if name != plan.target]
        gifts, failed = await self._gifts(previous_owners, await self._request(propose))
        await self.enter(CeremonyStep.RESTORE)
        request = pb.RestoreRequest(ceremony_id=plan.ceremony_id, certificate=certificate, gifts=gifts)
        restored = await self.ask_all(
            CeremonyStep.RESTORE,
            [plan.target],
            lambda link: link.ceremonies.Restore(request, timeout=phase(plan.kind, CeremonyStep.RESTORE).attempt),
        )
        receipt = parse(CeremonyStep.RESTORE, pb.RestoreResponse, restored)[plan.target].receipt
        await self.cancel_at(_waiting(asked.errors), "the other co-holders were enough")
        await self._finish(certificate, receipt, _refusals({**asked.errors, **failed}))

    def is_hopeless(self, errors: Mapping[str, KeyquorumError]) -> bool:
        plan, refusals = self.plan, _refusals(errors)
        # An admin who does not approve a replacement may be the only one who has compared the new fingerprint.
        if plan.kind is CeremonyKind.REPLACE and any(each.reason is Reason.APPROVAL for each in refusals.values()):
            return True
        others = [name for name in plan.quorum.ids if name not in errors]
        return plan.target in refusals or (bool(refusals) and self._uncovered(others) is not None)

    def _check_covered(
        self, step: CeremonyStep, previous_owners: Mapping[str, object], errors: Mapping[str, KeyquorumError]
    ) -> None:
        """Raise an error if a seed of the target has no giver."""
        index = self._uncovered(previous_owners)
        if index is not None:
            holders = [name for name in self.plan.quorum.holders(index) if name != self.plan.target]
            missing = {name: errors[name] for name in holders if name in errors}
            raise stopped(step, missing or {",".join(holders): _nobody_holds(index, self.plan.target)})

    def _uncovered(self, previous_owners: Collection[str]) -> int | None:
        """The first seed of the target that none of the previous_owners holds, or None."""
        quorum, target = self.plan.quorum, self.plan.target
        covered = {index for name in previous_owners if name != target for index in quorum.indices_of(name)}
        return next((index for index in quorum.indices_of(target) if index not in covered), None)

    async def _request(self, propose: pb.ProposeRequest) -> bytes:
        """Get a new signed request from the target. Co-holders refuse an old one, and their operators may have taken
        days to approve."""
        target = self.links[self.plan.target]
        with blaming(CeremonyStep.GIVE, self.plan.target):
            answer = await attempts(
                target,
                lambda link: link.ceremonies.Propose(
                    propose, timeout=phase(self.plan.kind, CeremonyStep.PROPOSE).attempt
                ),
                phase(self.plan.kind, CeremonyStep.PROPOSE).patience,
            )
            assert isinstance(answer, pb.ProposeResponse)  # noqa: S101 - what Propose answers
            return answer.statement

    async def _gifts(
        self, previous_owners: list[str], request: bytes
    ) -> tuple[list[pb.Gift], Mapping[str, KeyquorumError]]:
        """The gifts that the target can check, and the errors of the other previous_owners."""
        plan = self.plan
        give = pb.GiveRequest(ceremony_id=plan.ceremony_id, request=request)

        async def call(link: CustodianLink) -> pb.GiveResponse:
            response: pb.GiveResponse = await link.ceremonies.Give(
                give, timeout=phase(plan.kind, CeremonyStep.GIVE).attempt
            )
            await asyncio.to_thread(self._check_gift, link.id, response)
            return response

        asked = await self.ask(
            CeremonyStep.GIVE,
            previous_owners,
            call,
            enough=lambda answered: self._uncovered(answered) is None,
            patient=lambda _: False,
        )
        given = parse(CeremonyStep.GIVE, pb.GiveResponse, asked.answers)
        self._check_covered(CeremonyStep.GIVE, given, asked.errors)
        gifts = [
            pb.Gift(**{"from": name}, statement=response.statement, sealed=response.sealed)
            for name, response in sorted(given.items())
        ]
        return gifts, asked.errors

    def _check_gift(self, name: str, response: pb.GiveResponse) -> None:
        """Check a gift with the target's own limits, because the target refuses all gifts if one is malformed."""
        # One blob could fill the message to the target.
        if len(response.sealed) > MAX_GIFT:
            raise MalformedError(Reason.TOO_LARGE, "the gift is too large", expected=f"at most {MAX_GIFT} bytes")
        gift = Gift.parse(open_envelope(response.statement, GIFT_TYPE, self.identities[name], "gift"))
        check_gift(self.plan, gift, name, response.sealed)

    async def _certificate(self) -> bytes:
        """The certificate that the plan names, from this coordinator's database or from a custodian."""
        plan = self.plan
        row = await self.database.read(
            lambda session: session.scalars(
                select(KeyRow.certificate).where(KeyRow.key_id == plan.key_id, KeyRow.epoch == plan.epoch)
            ).first()
        )
        if row:
            return row
        older = await self.database.read(lambda session: older_rosters(session, self.roster))
        rosters = [self.roster, *map(peek_roster, older)]
        return await fetch_certificate(self.links, rosters, plan.key_id, plan.epoch, plan.certificate)

    async def _finish(self, certificate: bytes, envelope: bytes, refusals: Mapping[str, KeyquorumError]) -> None:
        plan = self.plan
        with blaming(CeremonyStep.RESTORE, plan.target):
            payload = self.signed(envelope, REBUILD_RECEIPT_TYPE, plan.target, "receipt")
            receipt = RebuildReceipt.parse(payload)
            check_rebuilt(plan, receipt)
            # Receipts are kept for good, and a liar can pad its envelope. This removes the padding.
            envelope = merge([envelope], "receipt", MAX_CERTIFICATE)
        wrong = ", ".join(f"{name} ({count} seeds)" for name, count in sorted(receipt.wrong.items()))

        def work(session: Session) -> None:
            self.move(session, CeremonyStep.DONE)
            self.store(session, error=None, certificate=certificate)
            self.add_entry(session, hashlib.sha256(payload).hexdigest())
            session.merge(CeremonyReceiptRow(ceremony_id=plan.ceremony_id, custodian=plan.target, receipt=envelope))
            session.execute(
                delete(StaleRow).where(
                    StaleRow.key_id == plan.key_id, StaleRow.epoch == plan.epoch, StaleRow.custodian == plan.target
                )
            )

        await self.end(work)
        notes = [f"these custodians gave wrong seeds: {wrong}"] if wrong else []
        notes += [f"{name} was left out ({error.reason})" for name, error in sorted(refusals.items())]
        note = "; ".join(notes)
        self.tell(CeremonyProgress(plan.ceremony_id, CeremonyStep.DONE, plan.target, 1, 1, certificate, note=note))


def _refusals(errors: Mapping[str, KeyquorumError]) -> dict[str, KeyquorumError]:
    return {name: error for name, error in errors.items() if is_refusal(error)}


def _waiting(errors: Mapping[str, KeyquorumError]) -> list[str]:
    """The custodians whose admins have not decided yet."""
    return [name for name, error in errors.items() if isinstance(error, StateError) and error.reason is Reason.APPROVAL]


def _not_in_roster(name: str) -> KeyquorumError:
    return RefusedError(Reason.UNKNOWN_CUSTODIAN, "this custodian is not in the roster", actual=name)


def _nobody_holds(index: int, target: str) -> KeyquorumError:
    return UnavailableError(
        Reason.NO_QUORUM,
        f"no reachable custodian has a copy of seed {index} of {target}",
        next_step="Make a co-holder reachable again, then start the ceremony again",
    )
