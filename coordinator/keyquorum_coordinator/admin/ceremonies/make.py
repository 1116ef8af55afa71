"""Drives *generate* and *rotate*: propose, share, deliver, confirm, activate.

Each step asks all participants at the same time, and a distant one sooner (:mod:`ahead`). A rotation continues without
custodians that can't be reached or lack the previous epoch, if the others can decide
(:mod:`keyquorum_core.commit_quorums`) and the key's policy allows it. Those custodians are then *stale*.

The coordinator verifies the signatures on the certificate. It verifies those on other statements only after a failure,
to name the custodian at fault.

If the ceremony stops before the certificate is complete, it is cancelled everywhere. After that it can't be cancelled,
because a custodian may have made the epoch active already. Custodians activate the epoch when they read the ledger's
decision, and *activate* only finds out which of them have.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

import grpc.aio
from google.protobuf.message import Message
from sqlalchemy.orm import Session

from keyquorum_coordinator.admin.ceremonies.driver import (
    GRACE,
    CeremonyDriver,
    CeremonyProgress,
    StepAnswers,
    blaming,
    parse,
    stopped,
)
from keyquorum_coordinator.admin.ceremonies.pipelining import Ahead, distant
from keyquorum_coordinator.admin.keys.epochs import store_epoch
from keyquorum_coordinator.custodians.connection import CustodianLink
from keyquorum_coordinator.storage.database import StaleRow
from keyquorum_coordinator.storage.plain_sql import within
from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.ceremony.checks import check_commitments, check_present, check_signed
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
from keyquorum_core.ceremony.states import CeremonyKind, CeremonyStep, phase
from keyquorum_core.crypto.signing import merge, peek_payload
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, UnavailableError
from keyquorum_protos.v1 import custodian_pb2 as pb
from keyquorum_runtime.rpc.errors import from_rpc_error

LONG_STEP = 0.5
"""A step that takes more seconds than this is stored, so that people see where a ceremony waits."""
_CEREMONY_ID: Final = re.compile("[0-9a-f]{32}")
_FEW_SEEDS = 40
_MAX_STATEMENT = 1 << 17


@dataclass(frozen=True, slots=True)
class _Carried:
    """A statement that the coordinator only passes on. Custodians verify its signature."""

    step: CeremonyStep
    custodian: str
    envelope: bytes
    payload_type: str
    what: str

    def payload(self) -> bytes:
        """NOT VERIFIED."""
        return peek_payload(self.envelope, self.payload_type, self.what, MAX_CERTIFICATE)


class MakeDriver(CeremonyDriver):
    """One generate or rotate ceremony."""

    _left_out = ""
    """For the note at the end: on whose word custodians that answered took no part."""

    async def run(self) -> None:
        certificate = self.certificate
        if certificate:
            # It was verified before it was stored. A signer may have left the roster since then.
            found = await asyncio.to_thread(peek_certificate, certificate)
        else:
            certificate, found = await self._agree()
            await self.enter_activate(certificate)
        asked = await self._activate(certificate, found.signers)
        late = self._late(asked)
        self._pass_statements_on(certificate, asked, len(found.signers))
        await self._finish(certificate, found, late)
        stale = sorted({*found.absent, *late})
        note = f"stale custodians that need a repair: {', '.join(stale)}{self._left_out}" if stale else ""
        total = len(found.signers)
        done = total - len(late)
        self.tell(CeremonyProgress(self.plan.ceremony_id, CeremonyStep.DONE, "", done, total, certificate, note=note))

    async def _activate(self, certificate: bytes, signers: Collection[str]) -> StepAnswers:
        request = pb.ActivateRequest(ceremony_id=self.plan.ceremony_id, certificate=certificate)
        if self.question is not None:
            request.nonce, request.history = self.question.nonce, self.question.history
            # The operator's client verifies the certificate while the ledger decides.
            self.tell(CeremonyProgress(self.plan.ceremony_id, CeremonyStep.ACTIVATE, "", 0, len(signers), certificate))
        first: dict[str, asyncio.Task[Message | None]] = {}

        async def try_once(link: CustodianLink) -> Message | None:
            with contextlib.suppress(grpc.aio.AioRpcError, KeyquorumError):  # the next attempt finds the reason
                return await link.ceremonies.Activate(request, timeout=self._timeout(CeremonyStep.ACTIVATE))
            return None

        async def activated() -> bool:
            """Custodians activate only a decided epoch."""
            for link in (self.links[name] for name in signers if name in self.links):
                first[link.id] = asyncio.create_task(try_once(link))
            waiting = set(first.values())
            while waiting:
                ended, waiting = await asyncio.wait(waiting, timeout=GRACE, return_when=asyncio.FIRST_COMPLETED)
                active = [name for name, each in first.items() if each.done() and each.result() is not None]
                if not ended or self.plan.quorum.is_qualified(active):
                    return bool(ended)
            return False

        async def activate(link: CustodianLink) -> Message:
            answer = await first.pop(link.id) if link.id in first else None
            if answer is None:
                answer = await link.ceremonies.Activate(request, timeout=self._timeout(CeremonyStep.ACTIVATE))
            return answer

        try:
            self.acted_on = activated
            async with self.pacer.step():
                why_rejected = "it was cancelled, the key has a newer epoch, or the roster has changed"
                await self.decide(certificate, why_rejected)
            return await self.ask(
                CeremonyStep.ACTIVATE, signers, activate, enough=self.plan.quorum.is_qualified, yields=not first
            )
        finally:
            for task in first.values():
                task.cancel()

    def _pass_statements_on(self, certificate: bytes, asked: StepAnswers, total: int) -> None:
        """The operator's client verifies them while the end is stored."""
        answers = parse(CeremonyStep.ACTIVATE, pb.ActivateResponse, asked.answers)
        # One lying custodian could make the report too large to send.
        stated = {name: each.statement for name, each in answers.items() if 0 < len(each.statement) <= _MAX_STATEMENT}
        if stated:
            progress = CeremonyProgress(
                self.plan.ceremony_id, CeremonyStep.ACTIVATE, "", len(answers), total, certificate
            )
            self.tell(replace(progress, statements=stated))

    def _timeout(self, step: CeremonyStep) -> float:
        """Seconds for one attempt at a step."""
        return phase(self.plan.kind, step).attempt

    def _late(self, asked: StepAnswers) -> dict[str, str]:
        """The custodians that have not activated the epoch, each with its cause. The others must be a quorum."""
        # If the epoch was committed under an earlier roster, the successors of its signers can never activate it.
        needs_quorum = self.plan.roster_digest == self.roster.digest
        if needs_quorum and asked.errors and not self.plan.quorum.is_qualified(asked.answers):
            raise stopped(CeremonyStep.ACTIVATE, asked.errors)
        return {name: f"{error.reason}: {error.message}" for name, error in asked.errors.items()}

    async def _agree(self) -> tuple[bytes, EpochCertificate]:
        """Take the steps up to the complete certificate. Returns its envelope, signed by all participants, and
        content."""
        carried: list[_Carried] = []
        try:
            shared, keys = await self._propose_and_share(carried)
            deliveries = await self._compute(self._deliveries, shared, keys, carried)
            expected, confirmed = await self._deliver_and_confirm(deliveries, carried)
            return await self._compute(self._whole_certificate, expected, confirmed)
        except KeyquorumError:
            await asyncio.to_thread(self._blame_signer, carried)
            raise

    async def _propose_and_share(self, carried: list[_Carried]) -> tuple[dict[str, pb.ShareResponse], dict[str, str]]:
        """The answers to *share*, and the digests of the ceremony keys."""
        plan = self.plan

        async def share(link: CustodianLink, keys: list[bytes], *, ahead: bool = False) -> pb.ShareResponse:
            request = pb.ShareRequest(ceremony_id=plan.ceremony_id, keys=keys, ahead=ahead)
            return await link.ceremonies.Share(request, timeout=self._timeout(CeremonyStep.SHARE))

        async def shared_by(link: CustodianLink) -> Message:
            return await early.answer(link) or await share(link, [proposed[name].statement for name in self.settled])

        invited = self.settled or plan.quorum.ids
        with contextlib.closing(Ahead(distant(self.links, invited), invited, partial(share, ahead=True))) as early:
            proposed = await self._propose(early)
            keys = await self._compute(self._keys, proposed, carried)
            self.settled = tuple(sorted(proposed))
            # Otherwise a custodian that is back after a restart could be given another group than the others.
            if len(proposed) < len(plan.quorum.ids):
                await self.enter(CeremonyStep.SHARE, present=proposed)
            return parse(CeremonyStep.SHARE, pb.ShareResponse, await self._step(CeremonyStep.SHARE, shared_by)), keys

    async def _deliver_and_confirm(
        self, deliveries: Mapping[str, pb.DeliverRequest], carried: list[_Carried]
    ) -> tuple[EpochCertificate, dict[str, pb.ConfirmResponse]]:
        """The certificate that follows from the commitments, and the answers to *confirm*."""

        async def delivered_by(link: CustodianLink) -> Message:
            answer = await link.ceremonies.Deliver(deliveries[link.id], timeout=self._timeout(CeremonyStep.DELIVER))
            early.heard(link.id, answer.commitments)
            return answer

        async def confirm(link: CustodianLink, commitments: list[bytes], *, ahead: bool = False) -> pb.ConfirmResponse:
            request = pb.ConfirmRequest(ceremony_id=self.plan.ceremony_id, commitments=commitments, ahead=ahead)
            answer = await link.ceremonies.Confirm(request, timeout=self._timeout(CeremonyStep.CONFIRM))
            self.verify_early(answer.certificate, CERTIFICATE_TYPE, link.id)
            return answer

        async def confirmed_by(link: CustodianLink) -> Message:
            return await early.answer(link) or await confirm(link, [delivered[name].commitments for name in present])

        present = self.settled
        with contextlib.closing(Ahead(distant(self.links, present), present, partial(confirm, ahead=True))) as early:
            delivered = parse(
                CeremonyStep.DELIVER, pb.DeliverResponse, await self._step(CeremonyStep.DELIVER, delivered_by)
            )
            expected = await self._compute(self._expected_certificate, delivered, carried)
            return expected, parse(
                CeremonyStep.CONFIRM, pb.ConfirmResponse, await self._step(CeremonyStep.CONFIRM, confirmed_by)
            )

    async def _compute[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """For a small committee, the way to another thread and back takes longer than the work."""
        if self.plan.quorum.seed_count <= _FEW_SEEDS:
            return function(*args, **kwargs)
        return await asyncio.to_thread(function, *args, **kwargs)

    async def _step(
        self, step: CeremonyStep, call: Callable[[CustodianLink], Awaitable[Message]]
    ) -> Mapping[str, bytes]:
        """Ask all participants. The move is stored only if that takes long: custodians repeat answers that are lost."""
        asking = asyncio.create_task(self.ask_all(step, self.settled, call))
        try:
            await asyncio.wait([asking], timeout=LONG_STEP)
            if not asking.done():
                await self.enter(step, present=self.settled)
            return await asking
        finally:
            asking.cancel()
            await asyncio.gather(asking, return_exceptions=True)

    async def _propose(self, early: Ahead[pb.ShareResponse]) -> dict[str, pb.ProposeResponse]:
        """The proposals of the participants.

        Once the participants are fixed, they stay the same. They are in this coordinator's database. If another
        coordinator drove the ceremony before, the custodians' answers name them (``went_by``).
        """
        settled = self.settled
        propose = pb.ProposeRequest(plan=self.envelope, ceremony_keys=True)

        async def proposed_by(link: CustodianLink) -> Message:
            try:
                answer = await link.ceremonies.Propose(propose, timeout=self._timeout(CeremonyStep.PROPOSE))
            except grpc.aio.AioRpcError as error:
                if not await self._cancel_leftover(link, from_rpc_error(error, link.id)):
                    raise
                answer = await link.ceremonies.Propose(propose, timeout=self._timeout(CeremonyStep.PROPOSE))
            if not answer.went_by:  # otherwise the participants may be fewer than those who are asked
                early.heard(link.id, answer.statement)
            return answer

        asked = await self.ask(
            CeremonyStep.PROPOSE,
            settled or self.plan.quorum.ids,
            proposed_by,
            enough=lambda answers: not settled and self._may_go_on(answers),
        )
        answers = parse(CeremonyStep.PROPOSE, pb.ProposeResponse, asked.answers)
        went_by, saying = self._went_by(answers)
        # A custodian that was absent refuses the plan once it has read the certificate in the ledger. That stops
        # nothing if all participants say that they have begun without it.
        outsiders = asked.errors.keys() - went_by if saying and went_by <= set(saying) else set()
        absent = {
            name: error
            for name, error in asked.errors.items()
            if name in outsiders or _may_be_absent(self.plan.kind, error)
        }
        if len(absent) != len(asked.errors) or went_by - set(answers):
            # Without the word of these custodians, the ceremony might have gone on.
            lost = _lost(went_by - set(answers), saying)
            needing = dict.fromkeys(saying, lost) if went_by - set(answers) else {}
            raise stopped(CeremonyStep.PROPOSE, {**asked.errors, **needing} or {"": lost})
        present = {name: each for name, each in answers.items() if not went_by or name in went_by}
        try:
            check_present(self.plan, present)
        except KeyquorumError as error:
            raise stopped(CeremonyStep.PROPOSE, absent or {error.details.get("custodians", ""): error}) from None
        if saying and (left_out := sorted(answers.keys() - present.keys())):
            self._left_out = f". {', '.join(saying)} said that the ceremony had begun without {', '.join(left_out)}"
        return present

    async def _cancel_leftover(self, link: CustodianLink, refusal: KeyquorumError) -> bool:
        """Whether the refusal was about another ceremony for this epoch, which the custodian has now cancelled.

        The database has at most one live ceremony for each epoch. So that one was cancelled while the custodian was
        away, or was lost with an earlier database."""
        rival = str(refusal.actual)
        if refusal.reason is not Reason.EXISTS or not _CEREMONY_ID.fullmatch(rival):
            return False
        request = pb.CancelRequest(ceremony_id=rival, cause="the coordinator no longer runs it")
        try:
            await link.ceremonies.Cancel(request, timeout=self._timeout(CeremonyStep.PROPOSE))
        except grpc.aio.AioRpcError:
            return False
        return True

    def _went_by(self, answers: Mapping[str, pb.ProposeResponse]) -> tuple[set[str], list[str]]:
        """The participants, if they are fixed; and the custodians that are the only source of this. No one can verify
        their word, so every error that follows from it names them."""
        named = {name: set(each.went_by) for name, each in sorted(answers.items()) if each.went_by}
        for name, group in named.items():
            with blaming(CeremonyStep.PROPOSE, name):
                self._check_group(name, group)
        # A custodian that was asked ahead names itself, also if the others went on without it.
        went_by = min(named.values(), key=len, default=set(self.settled))
        # Honest custodians would refuse to share with another group, and so look like the cause.
        if any(group != went_by for name, group in named.items() if name in went_by):
            suspects = {name: group for name, group in named.items() if group != set(self.settled)}
            raise stopped(CeremonyStep.PROPOSE, {name: _other_group(group) for name, group in suspects.items()})
        return went_by, [name for name, group in named.items() if group == went_by != set(self.settled)]

    def _check_group(self, name: str, group: set[str]) -> None:
        """An honest custodian shares only with a group that has itself, and that may make the epoch."""
        try:
            check_present(self.plan, group)
        except KeyquorumError:
            raise _other_group(group) from None
        if name not in group:
            raise _other_group(group)

    def _may_go_on(self, answers: Mapping[str, bytes]) -> bool:
        """Whether the custodians that answered can make the epoch alone, and no other custodian took part before."""
        if self.plan.kind is not CeremonyKind.ROTATE:
            return False
        proposed = parse(CeremonyStep.PROPOSE, pb.ProposeResponse, answers)
        if any(set(each.went_by) - set(answers) for each in proposed.values()):
            return False
        try:
            check_present(self.plan, answers)
        except KeyquorumError:
            return False
        return True

    # -- what is carried ----------------------------------------------------------------------------------------------

    def _blame_signer(self, carried: Iterable[_Carried]) -> None:
        """Raises the error for the first statement with a wrong signature, if there is one."""
        for each in carried:
            with blaming(each.step, each.custodian):
                self.signed(each.envelope, each.payload_type, each.custodian, each.what)

    def _keys(self, proposed: Mapping[str, pb.ProposeResponse], carried: list[_Carried]) -> dict[str, str]:
        """Carry each custodian's key for this ceremony. Returns their digests."""
        keys = {}
        for name, response in sorted(proposed.items()):
            said = _Carried(CeremonyStep.PROPOSE, name, response.statement, CEREMONY_KEY_TYPE, "ceremony key")
            carried.append(said)
            with blaming(CeremonyStep.PROPOSE, name):
                keys[name] = CeremonyKey.parse(said.payload())
                # Only an equal key is at fault together with this one.
                check_keys(self.plan, {each: key for each, key in keys.items() if key.hpke == keys[name].hpke})
        return {name: key.digest for name, key in keys.items()}

    def _deliveries(
        self, shared: Mapping[str, pb.ShareResponse], keys: dict[str, str], carried: list[_Carried]
    ) -> dict[str, pb.DeliverRequest]:
        headers = [shared[name].header for name in sorted(shared)]
        request = partial(pb.DeliverRequest, ceremony_id=self.plan.ceremony_id, headers=headers)
        out = {name: request() for name in sorted(shared)}
        for name, response in sorted(shared.items()):
            said = _Carried(CeremonyStep.SHARE, name, response.header, PARTS_TYPE, "parts header")
            carried.append(said)
            with blaming(CeremonyStep.SHARE, name):
                self._check_shared(name, PartsHeader.parse(said.payload()), response, keys)
            for parts in response.parts:
                if parts.to in out:
                    out[parts.to].parts.append(parts)
        return out

    def _check_shared(self, name: str, header: PartsHeader, response: pb.ShareResponse, keys: dict[str, str]) -> None:
        check_header(self.plan, header, name)
        if header.keys != keys:
            raise RefusedError(Reason.CEREMONY, "the custodian sealed its parts to the wrong ceremony keys")
        recipients = sorted(parts.to for parts in response.parts)
        if recipients != sorted(header.recipients) or any(getattr(each, "from") != name for each in response.parts):
            raise RefusedError(
                Reason.CEREMONY,
                "the sealed parts do not match their header",
                expected=f"one each for {', '.join(sorted(header.recipients))[:200]}, from {name}",
                actual=", ".join(recipients)[:200],
            )

    def _expected_certificate(
        self, delivered: Mapping[str, pb.DeliverResponse], carried: list[_Carried]
    ) -> EpochCertificate:
        stated = {}
        for name, response in delivered.items():
            said = _Carried(CeremonyStep.DELIVER, name, response.commitments, COMMITMENTS_TYPE, "commitments")
            carried.append(said)
            with blaming(CeremonyStep.DELIVER, name):
                stated[name] = Commitments.parse(said.payload())
        try:
            return check_commitments(self.plan, self.plan.quorum, stated)
        except KeyquorumError as error:
            raise stopped(CeremonyStep.DELIVER, {error.details.get("custodians", "the custodians"): error}) from None

    def _whole_certificate(
        self, expected: EpochCertificate, confirmed: Mapping[str, pb.ConfirmResponse]
    ) -> tuple[bytes, EpochCertificate]:
        for name, response in confirmed.items():
            with blaming(CeremonyStep.CONFIRM, name):
                payload = self.signed(response.certificate, CERTIFICATE_TYPE, name, "epoch certificate")
                if payload != expected.to_payload():
                    raise RefusedError(
                        Reason.CEREMONY, "the custodian signed a certificate that does not match the commitments"
                    )
        certificates = [confirmed[name].certificate for name in sorted(confirmed)]
        whole = merge(certificates, "epoch certificate", max_bytes=MAX_CERTIFICATE)
        check_signed(expected, self.plan, self.plan.quorum, confirmed)  # each signature was verified above
        return whole, expected

    # -- the end ------------------------------------------------------------------------------------------------------

    async def _finish(self, certificate: bytes, found: EpochCertificate, late: Mapping[str, str]) -> None:
        plan, now = self.plan, int(self.clock())
        stale = {**dict.fromkeys(found.absent, "the custodian was absent when the epoch was made"), **late}

        def work(session: Session) -> None:
            self.move(session, CeremonyStep.DONE)
            self.store(session, error=None)
            self.add_entry(session, found.digest)
            if store_epoch(within(session), certificate, found, now) == "destroyed":
                return
            for name, cause in stale.items():
                session.merge(
                    StaleRow(key_id=plan.key_id, epoch=plan.epoch, custodian=name, since=now, cause=cause[:500])
                )

        await self.end(work)


def _may_be_absent(kind: CeremonyKind, error: KeyquorumError) -> bool:
    """Whether a rotation may continue without this custodian: it can't be reached, or lacks the previous epoch."""
    return kind is CeremonyKind.ROTATE and (isinstance(error, UnavailableError) or "stale" in error.details)


def _other_group(group: set[str]) -> KeyquorumError:
    return RefusedError(
        Reason.CEREMONY,
        f"it says that the ceremony has begun with {', '.join(sorted(group))[:200]!a}, which does not fit",
        next_step="Start a new ceremony. If this repeats, a custodian that is named here lies",
    )


def _lost(names: set[str], saying: Sequence[str]) -> KeyquorumError:
    source = f"according to {', '.join(saying)}, " if saying else ""
    return UnavailableError(
        Reason.UNAVAILABLE,
        f"{source}the ceremony needs the parts of {', '.join(sorted(names))}, which can't be reached",
        next_step="Make these custodians reachable again, or cancel the ceremony",
    )
