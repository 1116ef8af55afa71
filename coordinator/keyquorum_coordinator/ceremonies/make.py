"""Drives *generate* and *rotate*: propose, share, deliver, confirm, activate.

Each step asks all participants at the same time. A rotation continues without custodians that can't be reached or lack
the previous epoch, if the others can decide (:mod:`keyquorum_core.deciding`) and the key's policy allows it. Those
custodians are then *stale*.

If the ceremony stops before the certificate is complete, it is cancelled everywhere. After that it can't be cancelled,
because a custodian may have made the epoch active already. If the ledger decides, custodians activate the epoch when
they read the decision, and *activate* only finds out which of them have.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from functools import partial

import grpc.aio
from google.protobuf.message import Message
from sqlalchemy import update
from sqlalchemy.orm import Session

from keyquorum_coordinator.ceremonies.driver import (
    GRACE,
    Call,
    CeremonyProgress,
    Driver,
    StepAnswers,
    blaming,
    parse,
    stopped,
)
from keyquorum_coordinator.custodians.connection import Link
from keyquorum_coordinator.storage.database import KeyRow, StaleRow
from keyquorum_core.ceremony.checks import check_certificate, check_commitments, check_present, check_signed
from keyquorum_core.ceremony.make import (
    CERTIFICATE_TYPE,
    COMMITMENTS_TYPE,
    MAX_CERTIFICATE,
    PARTS_TYPE,
    Commitments,
    EpochCertificate,
    PartsHeader,
)
from keyquorum_core.ceremony.parts import CEREMONY_KEY_TYPE, CeremonyKey, check_header, check_keys
from keyquorum_core.ceremony.states import Kind, Step, phase
from keyquorum_core.crypto.signing import merge, open_multi
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, UnavailableError
from keyquorum_protos.v1 import custodian_pb2 as pb

__all__ = ["Making"]


class Making(Driver):
    """One generate or rotate ceremony."""

    async def run(self) -> None:
        certificate = self.certificate
        if certificate:
            found = await asyncio.to_thread(self._opened, certificate)
        else:
            certificate, found = await self._agree()
            await self.enter(Step.ACTIVATE, certificate=certificate)
        asked = await self._activate(certificate, found.signers)
        late = self._late(asked)
        await self._finish(certificate, found, late)
        stale = sorted({*found.absent, *late})
        note = f"stale custodians that need a repair: {', '.join(stale)}" if stale else ""
        total = len(found.signers)
        done = total - len(late)
        self.tell(CeremonyProgress(self.plan.ceremony_id, Step.DONE, "", done, total, certificate, note=note))

    async def _activate(self, certificate: bytes, signers: Collection[str]) -> StepAnswers:
        request = pb.ActivateRequest(ceremony_id=self.plan.ceremony_id, certificate=certificate)
        first: dict[str, asyncio.Task[Message | None]] = {}

        async def try_once(link: Link) -> Message | None:
            with contextlib.suppress(grpc.aio.AioRpcError, KeyquorumError):  # the next attempt finds the reason
                return await link.ceremonies.Activate(request, timeout=self._attempt(Step.ACTIVATE))
            return None

        async def activated() -> bool:
            """Custodians activate only a decided epoch."""
            first.update(
                {name: asyncio.create_task(try_once(self.links[name])) for name in signers if name in self.links}
            )
            waiting = set(first.values())
            while waiting:
                ended, waiting = await asyncio.wait(waiting, timeout=GRACE, return_when=asyncio.FIRST_COMPLETED)
                active = [name for name, each in first.items() if each.done() and each.result() is not None]
                if not ended or self.plan.quorum.is_qualified(active):
                    return bool(ended)
            return False

        async def activate(link: Link) -> Message:
            answer = await first.pop(link.id) if link.id in first else None
            if answer is None:
                answer = await link.ceremonies.Activate(request, timeout=self._attempt(Step.ACTIVATE))
            return answer

        try:
            if self.roster.cluster_id:
                self.acted_on = activated
                await self.decide(certificate, "the key has a newer epoch, or the cluster a newer roster")
                # The operator's client can ask the custodians while the slowest one is still activating.
                self.tell(CeremonyProgress(self.plan.ceremony_id, Step.ACTIVATE, "", 0, len(signers), certificate))
            return await self.ask(
                Step.ACTIVATE, signers, activate, enough=self.plan.quorum.is_qualified, yields=not first
            )
        finally:
            for task in first.values():
                task.cancel()

    def _attempt(self, step: Step) -> float:
        return phase(self.plan.kind, step).attempt

    def _late(self, asked: StepAnswers) -> dict[str, str]:
        """Custodians that did not get the complete certificate. The epoch is still active if the others are a
        quorum."""
        refusals = {name: error for name, error in asked.errors.items() if not isinstance(error, UnavailableError)}
        if refusals or (asked.errors and not self.plan.quorum.is_qualified(asked.answers)):
            raise stopped(Step.ACTIVATE, asked.errors)
        return {name: f"{error.reason}: {error.message}" for name, error in asked.errors.items()}

    async def _agree(self) -> tuple[bytes, EpochCertificate]:
        """Take the steps up to the complete certificate. Returns its envelope, signed by all participants, and
        content."""
        plan = self.plan
        proposed = await self._propose()
        keys = await asyncio.to_thread(self._keys, proposed)
        await self.enter(Step.SHARE, present=proposed)
        share = pb.ShareRequest(
            ceremony_id=plan.ceremony_id, keys=[proposed[name].statement for name in sorted(proposed)]
        )
        call = self._calling(Step.SHARE, lambda link: partial(link.ceremonies.Share, share), "header", PARTS_TYPE)
        shared = parse(Step.SHARE, pb.ShareResponse, await self.ask_all(Step.SHARE, proposed, call))
        deliveries = await asyncio.to_thread(self._deliveries, shared, keys)
        call = self._calling(
            Step.DELIVER,
            lambda link: partial(link.ceremonies.Deliver, deliveries[link.id]),
            "commitments",
            COMMITMENTS_TYPE,
        )
        delivered = parse(Step.DELIVER, pb.DeliverResponse, await self._enter_and_ask(Step.DELIVER, proposed, call))
        expected = await asyncio.to_thread(self._expected_certificate, delivered)
        confirm = pb.ConfirmRequest(
            ceremony_id=plan.ceremony_id, commitments=[delivered[name].commitments for name in sorted(delivered)]
        )
        call = self._calling(
            Step.CONFIRM, lambda link: partial(link.ceremonies.Confirm, confirm), "certificate", CERTIFICATE_TYPE
        )
        confirmed = parse(Step.CONFIRM, pb.ConfirmResponse, await self._enter_and_ask(Step.CONFIRM, proposed, call))
        return await asyncio.to_thread(self._whole_certificate, expected, confirmed), expected

    def _calling(
        self, step: Step, method: Callable[[Link], Callable[..., Awaitable[Message]]], member: str, payload_type: str
    ) -> Call:
        """The call of a step, whose answer has a signed statement in ``member``."""

        async def call(link: Link) -> Message:
            answer = await method(link)(timeout=self._attempt(step))
            self.verify_early(getattr(answer, member), payload_type, link.id)
            return answer

        return call

    async def _enter_and_ask(self, step: Step, names: Iterable[str], call: Call) -> Mapping[str, bytes]:
        """Store the move while the custodians compute. If it is lost, they repeat their answers to the step before."""
        asking = asyncio.create_task(self.ask_all(step, names, call))
        try:
            await self.enter(step)
            return await asking
        finally:
            asking.cancel()
            await asyncio.gather(asking, return_exceptions=True)

    async def _propose(self) -> dict[str, pb.ProposeResponse]:
        """The proposals of the participants.

        Once the participants are fixed, they stay the same. They are in this coordinator's database. If another
        coordinator drove the ceremony before, the custodians' answers name them (``went_by``).
        """
        settled = self.settled
        propose = pb.ProposeRequest(plan=self.envelope, ceremony_keys=True)
        asked = await self.ask(
            Step.PROPOSE,
            settled or self.plan.quorum.ids,
            self._calling(
                Step.PROPOSE, lambda link: partial(link.ceremonies.Propose, propose), "statement", CEREMONY_KEY_TYPE
            ),
            enough=lambda answers: not settled and self._may_go_on(answers),
        )
        answers = parse(Step.PROPOSE, pb.ProposeResponse, asked.answers)
        older = self.outdated(answers)
        if older:
            raise stopped(Step.PROPOSE, older)
        went_by = next((set(each.went_by) for _, each in sorted(answers.items()) if each.went_by), set(settled))
        absent = {name: error for name, error in asked.errors.items() if _may_be_absent(self.plan.kind, error)}
        if len(absent) != len(asked.errors) or went_by - set(answers):
            raise stopped(Step.PROPOSE, asked.errors or {"": _lost(went_by - set(answers))})
        present = {name: each for name, each in answers.items() if not went_by or name in went_by}
        try:
            check_present(self.plan, present)
        except KeyquorumError as error:
            raise stopped(Step.PROPOSE, absent or {error.details.get("custodians", ""): error}) from None
        return present

    def _may_go_on(self, answers: Mapping[str, bytes]) -> bool:
        """Whether the custodians that answered can make the epoch alone, and no other custodian took part before."""
        if self.plan.kind is not Kind.ROTATE:
            return False
        proposed = parse(Step.PROPOSE, pb.ProposeResponse, answers)
        if any(set(each.went_by) - set(answers) for each in proposed.values()):
            return False
        try:
            check_present(self.plan, answers)
        except KeyquorumError:
            return False
        return True

    # -- what is carried ----------------------------------------------------------------------------------------------

    def _keys(self, proposed: Mapping[str, pb.ProposeResponse]) -> dict[str, str]:
        """The digest of each custodian's key for this ceremony."""
        keys = {}
        for name, response in sorted(proposed.items()):
            with blaming(Step.PROPOSE, name):
                payload = self.signed(response.statement, CEREMONY_KEY_TYPE, name, "ceremony key")
                keys[name] = CeremonyKey.parse(payload)
                check_keys(self.plan, keys)
        return {name: key.digest for name, key in keys.items()}

    def _deliveries(self, shared: Mapping[str, pb.ShareResponse], keys: dict[str, str]) -> dict[str, pb.DeliverRequest]:
        headers = [shared[name].header for name in sorted(shared)]
        out = {name: pb.DeliverRequest(ceremony_id=self.plan.ceremony_id, headers=headers) for name in sorted(shared)}
        for name, response in sorted(shared.items()):
            with blaming(Step.SHARE, name):
                header = PartsHeader.parse(self.signed(response.header, PARTS_TYPE, name, "parts header"))
                check_header(self.plan, header, name)
                if header.keys != keys:
                    raise RefusedError(Reason.CEREMONY, "the custodian sealed its parts to the wrong ceremony keys")
                recipients = sorted(parts.to for parts in response.parts)
                if recipients != sorted(header.recipients) or any(
                    getattr(each, "from") != name for each in response.parts
                ):
                    raise RefusedError(
                        Reason.CEREMONY,
                        "the sealed parts do not match their header",
                        expected=f"one each for {', '.join(sorted(header.recipients))[:200]}, from {name}",
                        actual=", ".join(recipients)[:200],
                    )
            for parts in response.parts:
                out[parts.to].parts.append(parts)
        return out

    def _expected_certificate(self, delivered: Mapping[str, pb.DeliverResponse]) -> EpochCertificate:
        stated = {}
        for name, response in delivered.items():
            with blaming(Step.DELIVER, name):
                payload = self.signed(response.commitments, COMMITMENTS_TYPE, name, "commitments")
                stated[name] = Commitments.parse(payload)
        try:
            return check_commitments(self.plan, self.plan.quorum, stated)
        except KeyquorumError as error:
            raise stopped(Step.DELIVER, {error.details.get("custodians", "the custodians"): error}) from None

    def _whole_certificate(self, expected: EpochCertificate, confirmed: Mapping[str, pb.ConfirmResponse]) -> bytes:
        for name, response in confirmed.items():
            with blaming(Step.CONFIRM, name):
                payload = self.signed(response.certificate, CERTIFICATE_TYPE, name, "epoch certificate")
                if payload != expected.to_payload():
                    raise RefusedError(
                        Reason.CEREMONY, "the custodian signed a certificate that does not match the commitments"
                    )
        certificates = [confirmed[name].certificate for name in sorted(confirmed)]
        whole = merge(certificates, "epoch certificate", max_bytes=MAX_CERTIFICATE)
        check_signed(expected, self.plan, self.plan.quorum, confirmed)  # each signature was verified above
        return whole

    def _opened(self, certificate: bytes) -> EpochCertificate:
        payload, signers = open_multi(
            certificate, CERTIFICATE_TYPE, self.identities, 1, "epoch certificate", max_bytes=MAX_CERTIFICATE
        )
        return check_certificate(payload, self.plan, self.plan.quorum, signers)

    # -- the end ------------------------------------------------------------------------------------------------------

    async def _finish(self, certificate: bytes, found: EpochCertificate, late: Mapping[str, str]) -> None:
        plan, now = self.plan, int(self.clock())
        stale = {**dict.fromkeys(found.absent, "the custodian was absent when the epoch was made"), **late}

        def work(session: Session) -> None:
            row = self.move(session, Step.DONE)
            row.error = None
            self.enter_leaf(session, found.digest)
            session.execute(
                update(KeyRow)
                .where(KeyRow.key_id == plan.key_id, KeyRow.epoch < plan.epoch, KeyRow.state == "active")
                .values(state="retired", retired_at=now)
            )
            session.merge(
                KeyRow(
                    key_id=plan.key_id,
                    epoch=plan.epoch,
                    state="active",
                    certificate=certificate,
                    ceremony_id=plan.ceremony_id,
                    created_at=plan.created_at,
                )
            )
            for name, cause in stale.items():
                session.merge(
                    StaleRow(key_id=plan.key_id, epoch=plan.epoch, custodian=name, since=now, cause=cause[:500])
                )

        await self.end(work)


def _may_be_absent(kind: Kind, error: KeyquorumError) -> bool:
    """Whether a rotation may continue without this custodian: it can't be reached, or lacks the previous epoch."""
    return kind is Kind.ROTATE and (isinstance(error, UnavailableError) or "stale" in error.details)


def _lost(names: set[str]) -> KeyquorumError:
    return UnavailableError(
        Reason.UNAVAILABLE,
        f"the ceremony needs the parts of {', '.join(sorted(names))}, which can't be reached",
        next_step="Make these custodians reachable again, or cancel the ceremony",
    )
