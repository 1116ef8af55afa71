"""The common part of all ceremony drivers: asks custodians, stores their answers, moves from step to step, and cancels.

The coordinator passes sealed parts and signed statements between custodians, which don't trust it. It checks what it
passes on, so that an error names the right custodian. The answers so far are stored in the same transaction as a move
to a later step. After a restart, the coordinator continues at the stored step, and custodians repeat their answers.
Every step can be repeated, so another coordinator can continue too. The steps and their order are in
:mod:`keyquorum_core.ceremony.states`.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from functools import partial
from typing import NoReturn

import grpc.aio
from google.protobuf.message import DecodeError, Message
from sqlalchemy import delete, insert, select
from sqlalchemy.orm import Session

from keyquorum_coordinator.custodians.connection import CustodianLink
from keyquorum_coordinator.custodians.fanout import Fanout
from keyquorum_coordinator.ledger.changes import ChangeRecorder
from keyquorum_coordinator.ledger.outbox import enter
from keyquorum_coordinator.storage.database import CeremonyAnswerRow, CeremonyRow, Database
from keyquorum_coordinator.storage.errors import dump_error
from keyquorum_coordinator.storage.plain_sql import within
from keyquorum_core.ceremony.make import MAX_CERTIFICATE
from keyquorum_core.ceremony.plan import CeremonyPlan
from keyquorum_core.ceremony.states import APPROVAL_PATIENCE, POSITIONS, CeremonyStep, phase
from keyquorum_core.changes.statement import Question
from keyquorum_core.crypto.signing import open_envelope
from keyquorum_core.entries.types import NOTHING, Ceremony
from keyquorum_core.errors import KeyquorumError, Reason, StateError, UnavailableError
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_core.refusal_causes import grouped
from keyquorum_protos.v1 import custodian_pb2 as pb
from keyquorum_runtime.rpc.errors import from_rpc_error
from keyquorum_runtime.rpc.retry import Backoff
from keyquorum_runtime.system.logs import logger
from keyquorum_runtime.waiting import set_within

ENDED = (CeremonyStep.DONE, CeremonyStep.CANCELLED)
APPROVAL_POLL = 2.0
"""Seconds between two checks whether a custodian's admin has approved."""
GRACE = 5.0
"""Once enough custodians have answered, the others have at least this many seconds; see :meth:`CeremonyDriver.ask`."""
_GRACE_TIMES = 3.0
_EARLY_BYTES = 1 << 16
_EPOCH_DIGITS = 16
_CANCEL_TIMEOUT = 5.0
_RETRIES = 3  # further attempts to reach a custodian

Call = Callable[[CustodianLink], Awaitable[Message]]

_log = logger()


@dataclass(frozen=True, slots=True)
class CeremonyProgress:
    """One report of a ceremony's progress.

    ``done`` of ``total`` custodians have completed ``step``. ``custodian`` is the one that just completed it, or empty
    if the report is about the step itself. ``waiting`` has the custodians whose operators must approve. ``certificate``
    is a DSSE envelope; it comes with step ``done`` of ceremonies that have one, and with the first and last report of
    ``activate`` if the operator has asked for the custodians' ``statements`` about it. These come with the last one,
    NOT VERIFIED. ``note`` is for the operator, at the end."""

    ceremony_id: str
    step: CeremonyStep
    custodian: str
    done: int
    total: int
    certificate: bytes = b""
    waiting: tuple[str, ...] = ()
    note: str = ""
    statements: Mapping[str, bytes] = field(default_factory=dict)

    @property
    def is_news(self) -> bool:
        """Whether it matters to a caller that shows no progress."""
        return self.step is CeremonyStep.DONE or bool(self.certificate or self.waiting)


@dataclass(frozen=True, slots=True)
class StepAnswers:
    """The custodians' serialised answers at a step, and the errors of those that gave none."""

    answers: Mapping[str, bytes]
    errors: Mapping[str, KeyquorumError]


class OvertakenError(StateError):
    """Another coordinator has moved the ceremony on. The database has its current step."""


class _RejectedError(StateError):
    """The ceremony's outcome is void in the ledger, or its receipts never come. Even a binding step is cancelled."""


class CeremonyDriver(ABC):
    """Drives one ceremony step by step. ``tell`` is called with each progress report. ``clock`` returns unix
    seconds."""

    def __init__(
        self,
        database: Database,
        fanout: Fanout,
        plan: CeremonyPlan,
        plan_envelope: bytes,
        tell: Callable[[CeremonyProgress], None],
        clock: Callable[[], float],
        changes: ChangeRecorder,
    ) -> None:
        self._changes = changes
        self.database = database
        self.links: Mapping[str, CustodianLink] = fanout.links
        self.pacer = fanout.ceremony_pacer
        self.roster = fanout.roster
        self.identities = {custodian.id: custodian.identity for custodian in fanout.roster.custodians}
        self.plan = plan
        self.envelope = plan_envelope
        self.tell = tell
        self.clock = clock
        self.certificate = b""
        """The certificate of a new epoch, once it is complete."""
        self.settled: tuple[str, ...] = ()
        """The custodians that take part, once they are fixed."""
        self.acted_on: Callable[[], Awaitable[bool]] | None = None
        """For :meth:`ChangeRecorder.settle`."""
        self.question: Question | None = None
        """What the operator wants custodians to state about a new certificate."""
        self._stored_change = b""
        self._pending_at: dict[tuple[CeremonyStep, str], float] = {}
        """When each custodian last said that a step waits for its admin."""
        self._verified_early: dict[tuple[bytes, str, str], bytes] = {}
        self._stored: dict[CeremonyStep, dict[str, bytes]] = {}
        self._unsaved: dict[tuple[CeremonyStep, str], bytes] = {}

    async def drive(self, *, new: bool = False) -> None:
        """Drive the ceremony from its stored step to its end. Raises the error that stopped it. A ``new`` one was
        stored a moment ago, and has no results to load."""
        try:
            if not new:
                await self.database.read(self._load)
            await self.run()
        except OvertakenError:
            raise
        except KeyquorumError as error:
            step = await self.database.read(self._stored_step)
            if isinstance(error, _RejectedError) or CeremonyStep.CANCELLED in POSITIONS[self.plan.kind].get(step, ()):
                try:
                    await self.cancel(error)
                except KeyquorumError as failure:  # not recorded, so the next start drives it again and cancels it then
                    _log.error("ceremony.cancel_not_recorded", reason=str(failure.reason))
            else:
                await self._note(error)
            raise

    @abstractmethod
    async def run(self) -> None:
        """Take the steps of this kind of ceremony, beginning at the stored step."""

    async def decide(self, outcome: bytes, why_void: str) -> None:
        """Have the ledger decide on a certificate or an erasure. Raises as :meth:`ChangeRecorder.settle`, and
        ``STATE``."""
        if not await self._changes.settle(outcome, self.acted_on, stored=outcome == self._stored_change):
            raise _RejectedError(
                Reason.STATE,
                f"the ceremony came too late: {why_void}",
                next_step="Start a new ceremony if it is needed",
            )

    def abandon(self, reason: Reason, why: str, cause: KeyquorumError) -> NoReturn:
        """Raise an error that cancels even a binding step."""
        raise _RejectedError(
            reason,
            f"{why}; this undoes nothing that is erased or committed",
            actual=cause.message,
            next_step="Order it again",
        ) from cause

    async def require_not_spared(self, erasure: bytes) -> None:
        """Raise ``STATE`` if a custodian keeps the epoch against this decided erasure. No receipt will come then, and
        the ceremony would stand in the way of the operators' order."""
        digest = peek_bulletin(erasure).digest
        question = Question(secrets.token_hex(16), changes=(digest,))
        stated = self._changes.verified(question, await self._changes.ask(question)).valid
        if names := sorted(name for name, each in stated.items() if digest in {*each.decided} & {*each.held_back}):
            raise _RejectedError(
                Reason.STATE,
                f"the epoch is not erased at {', '.join(names)}, because of an owner's notice in a lost ledger",
                next_step="If the epoch must go, operators order it with `keyquorum key destroy`",
            )

    # -- asking -------------------------------------------------------------------------------------------------------

    async def ask(
        self,
        step: CeremonyStep,
        names: Iterable[str],
        call: Call,
        *,
        enough: Callable[[Mapping[str, bytes]], bool] | None = None,
        yields: bool = True,
        patient: Callable[[Mapping[str, bytes]], bool] = lambda _: True,
    ) -> StepAnswers:
        """Ask custodians at the same time, except those whose answers are stored.

        If a custodian's admin must approve, the custodian is asked again until that happens, or until the step
        :meth:`is_hopeless`. When the answers so far are ``enough``, the remaining custodians get :data:`GRACE` seconds,
        or three times the time so far if that is longer. Custodians that wait for their operators are not limited by
        this. A step that ``yields`` lets releases go first. It waits for admins only while ``patient`` holds for the
        answers so far, and never at a binding step.
        """
        wanted = [name for name in names if name in self.links]
        stored = self._stored.get(step, {})
        answers = {name: stored[name] for name in wanted if name in stored}
        errors: dict[str, KeyquorumError] = {}
        waiting: set[str] = set()
        hopeless = asyncio.Event()
        # No one can cancel a binding step, so a liar could make it wait for a week.
        if phase(self.plan.kind, step).binding or not patient(answers):
            hopeless.set()
        total = len(wanted)
        self.tell(CeremonyProgress(self.plan.ceremony_id, step, "", len(answers), total))

        async def one(link: CustodianLink) -> None:
            try:
                answer = await self._until_approved(step, link, call, waiting, hopeless, len(answers), total)
            except KeyquorumError as error:
                errors[link.id] = error
                if self.is_hopeless(errors):
                    hopeless.set()
                return
            answers[link.id] = self._unsaved[step, link.id] = answer.SerializeToString()
            if not patient(answers):
                hopeless.set()
            self.tell(CeremonyProgress(self.plan.ceremony_id, step, link.id, len(answers), total))
            if link.id in waiting:
                waiting.discard(link.id)
                await self._waits_for(waiting)

        missing = [self.links[name] for name in wanted if name not in answers]
        if missing:
            async with self.pacer.step() if yields else contextlib.nullcontext():
                await self._gather({link.id: one(link) for link in missing}, answers, errors, waiting, enough)
        return StepAnswers(answers, errors)

    def is_hopeless(self, errors: Mapping[str, KeyquorumError]) -> bool:
        """Whether these errors end the ceremony, so that it waits for no admin."""
        return any(map(is_refusal, errors.values()))

    async def _gather(
        self,
        asking: Mapping[str, Coroutine[None, None, None]],
        answers: Mapping[str, bytes],
        errors: dict[str, KeyquorumError],
        waiting: AbstractSet[str],
        enough: Callable[[Mapping[str, bytes]], bool] | None,
    ) -> None:
        """Wait until all custodians have answered or failed, or the time of the silent ones is over."""
        under_way = {name: asyncio.create_task(each) for name, each in asking.items()}
        started, until = time.monotonic(), asyncio.FIRST_COMPLETED if enough else asyncio.FIRST_EXCEPTION
        try:
            while under_way:
                silent = under_way.keys() - waiting - answers.keys() if enough and enough(answers) else set()
                patience = max(GRACE, _GRACE_TIMES * (time.monotonic() - started)) if silent else None
                await asyncio.wait(under_way.values(), timeout=patience, return_when=until)
                done = [name for name, task in under_way.items() if task.done()]
                for name in done:
                    under_way.pop(name).result()
                for name in () if done else silent - waiting - answers.keys():
                    under_way.pop(name).cancel()
                    errors[name] = _silent(name, time.monotonic() - started)
        finally:
            for task in under_way.values():
                task.cancel()

    async def write(self, work: Callable[[Session], object]) -> None:
        """Run ``work`` in a transaction that also stores the new answers."""
        answers = dict(self._unsaved)

        def both(session: Session) -> None:
            self._save_answers(session, answers)
            work(session)

        await self.database.write(both)
        for key in answers:
            self._unsaved.pop(key, None)  # another write may have stored it meanwhile

    async def end(self, work: Callable[[Session], object]) -> None:
        """Run the ceremony's last transaction, which deletes all answers. The sealed parts in them have no more use,
        and deleted data can't be attacked later."""

        def both(session: Session) -> None:
            work(session)
            within(session).execute("DELETE FROM ceremony_answers WHERE ceremony_id = ?", (self.plan.ceremony_id,))

        await self.database.write(both)
        self._unsaved.clear()

    async def ask_all(self, step: CeremonyStep, names: Iterable[str], call: Call) -> Mapping[str, bytes]:
        """As :meth:`ask`, but raises one error for all custodians that failed."""
        asked = await self.ask(step, names, call)
        if asked.errors:
            raise stopped(step, asked.errors)
        return asked.answers

    async def _until_approved(
        self,
        step: CeremonyStep,
        link: CustodianLink,
        call: Call,
        waiting: set[str],
        hopeless: asyncio.Event,
        done: int,
        total: int,
    ) -> Message:
        patience = phase(self.plan.kind, step).patience
        while True:
            try:
                answer = await attempts(link, call, patience)
            except UnavailableError:
                # The custodian has stored the plan for its admin's approval, so it may be restarted meanwhile.
                heard = self._pending_at.get((step, link.id))
                if heard is None or hopeless.is_set() or time.monotonic() - heard > patience:
                    raise
                await set_within(hopeless, APPROVAL_POLL)
                continue
            except StateError as error:
                if error.reason is not Reason.APPROVAL:
                    raise
                if hopeless.is_set() or self.clock() > self.plan.created_at + APPROVAL_PATIENCE:
                    raise
                self._pending_at[step, link.id] = time.monotonic()
                if link.id not in waiting:
                    waiting.add(link.id)
                    await self._waits_for(waiting)
                    names = tuple(sorted(waiting))
                    self.tell(CeremonyProgress(self.plan.ceremony_id, step, "", done, total, waiting=names))
                await set_within(hopeless, APPROVAL_POLL)
                continue
            self._pending_at.pop((step, link.id), None)
            return answer

    def signed(self, envelope: bytes, payload_type: str, custodian: str, what: str) -> bytes:
        """Verify an envelope that a custodian signed, and return its payload."""
        known = self._verified_early.pop((envelope, payload_type, custodian), None)
        if known is not None:
            return known
        return open_envelope(envelope, payload_type, self.identities[custodian], what, max_bytes=MAX_CERTIFICATE)

    def verify_early(self, envelope: bytes, payload_type: str, custodian: str) -> None:
        """Do the work of :meth:`signed` while other custodians are still answering. That method reports any error."""
        if len(envelope) <= _EARLY_BYTES:
            with contextlib.suppress(KeyquorumError):
                self._verified_early[envelope, payload_type, custodian] = self.signed(
                    envelope, payload_type, custodian, "it"
                )

    # -- giving up ----------------------------------------------------------------------------------------------------

    async def cancel(self, error: KeyquorumError) -> None:
        """Cancel the ceremony at all custodians that can be reached, and record why.

        Other custodians learn of it when they are next asked about this ceremony: then they refuse to continue."""
        await self.cancel_at(self.links, f"{error.reason}: {error.message}")

        def work(session: Session) -> None:
            if isinstance(error, _RejectedError) and self._stored_step(session) not in ENDED:
                self.store(session, step=str(CeremonyStep.PROPOSE))
            self.move(session, CeremonyStep.CANCELLED)
            self.store(session, error=dump_error(error), **_present(self.settled))
            self.add_entry(session, NOTHING, str(error.reason))

        await self.end(work)

    async def cancel_at(self, names: Iterable[str], cause: str) -> None:
        """End the part of these custodians, if they can be reached."""
        request = pb.CancelRequest(ceremony_id=self.plan.ceremony_id, cause=cause[:500])

        async def cancel(link: CustodianLink) -> None:
            try:
                await link.ceremonies.Cancel(request, timeout=_CANCEL_TIMEOUT)
            except (grpc.aio.AioRpcError, KeyquorumError) as failure:
                _log.warning("ceremony.cancel_failed", custodian=link.id, error=type(failure).__name__)

        await asyncio.gather(*(cancel(self.links[name]) for name in names))

    async def _note(self, error: KeyquorumError) -> None:
        """Record why a ceremony that can't be cancelled any more has stopped."""
        with contextlib.suppress(KeyquorumError):
            await self.write(partial(self.store, error=dump_error(error)))

    # -- stored -------------------------------------------------------------------------------------------------------

    def _stored_step(self, session: Session) -> CeremonyStep:
        query = "SELECT step FROM ceremonies WHERE ceremony_id = ?"
        ((step,),) = within(session).execute(query, (self.plan.ceremony_id,)).fetchall()
        return CeremonyStep(step)

    def store(self, session: Session, **columns: object) -> None:
        """Change columns of the ceremony's row."""
        if columns:
            changes = ", ".join(f"{name} = ?" for name in columns)
            statement = f"UPDATE ceremonies SET {changes} WHERE ceremony_id = ?"  # noqa: S608 - names from the code
            within(session).execute(statement, (*columns.values(), self.plan.ceremony_id))

    def move(self, session: Session, *steps: CeremonyStep) -> None:
        """Move the stored ceremony through ``steps``. Those that it has reached before change nothing.

        Raises :class:`OvertakenError` if another coordinator has ended it, or if it can't be cancelled any more.
        """
        here = stored = self._stored_step(session)
        order = [*POSITIONS[self.plan.kind], CeremonyStep.DONE]
        for step in steps:
            if here in order and step in order and order.index(step) <= order.index(here):
                continue
            allowed = POSITIONS[self.plan.kind].get(here, frozenset())
            if step not in allowed:
                raise OvertakenError(
                    Reason.STATE,
                    f"ceremony {self.plan.ceremony_id} can't move to {step}",
                    expected=" or ".join(sorted(allowed)) or "no more steps: the ceremony has ended",
                    actual=f"{step}, from {here}",
                )
            here = step
        if here is not stored:
            self.store(session, step=str(here), waiting="", updated_at=int(self.clock()))

    async def enter(self, step: CeremonyStep, *, present: Iterable[str] = (), certificate: bytes | None = None) -> None:
        """Store the moves up to ``step``, with the participants or the certificate if they are now fixed."""
        await self.write(partial(self._enter, step, present, certificate))

    async def enter_activate(self, certificate: bytes) -> None:
        """Store a new epoch's complete certificate, also as the content of a change. It makes the answers so far
        unnecessary."""
        store = await self._changes.contents.storing(certificate, short=len(certificate) <= _EARLY_BYTES)

        def work(session: Session) -> None:
            self._enter(CeremonyStep.ACTIVATE, self.settled, certificate, session)
            store(session)

        self._unsaved.clear()
        await self.write(work)
        self._stored_change = certificate

    def _enter(self, step: CeremonyStep, present: Iterable[str], certificate: bytes | None, session: Session) -> None:
        order = list(POSITIONS[self.plan.kind])
        self.move(session, *order[: order.index(step) + 1])
        self.store(session, **_present(present), **({} if certificate is None else {"certificate": certificate}))

    async def _waits_for(self, names: Iterable[str]) -> None:
        await self.write(partial(self.store, waiting=" ".join(sorted(names))))

    def add_entry(self, session: Session, certificate_sha256: str, reason: str = "") -> None:
        """Put the leaf about the ceremony's end into the outbox, in the transaction that ends it."""
        leaf = Ceremony(
            ceremony_id=self.plan.ceremony_id,
            kind=str(self.plan.kind),
            key_id=self.plan.key_id,
            epoch=self.plan.epoch,
            plan_sha256=self.plan.digest,
            roster_sha256=self.plan.roster_digest,
            certificate_sha256=certificate_sha256,
            reason=reason,
            time=int(self.clock()),
        )
        enter(session, leaf, self.plan.ceremony_id)

    def _load(self, session: Session) -> None:
        """Load the results of an earlier drive."""
        row = session.get_one(CeremonyRow, self.plan.ceremony_id)
        self.certificate = row.certificate or b""
        self.settled = tuple(row.present.split())
        query = select(CeremonyAnswerRow).where(CeremonyAnswerRow.ceremony_id == self.plan.ceremony_id)
        for each in session.scalars(query):
            self._stored.setdefault(CeremonyStep(each.step), {})[each.custodian] = each.answer

    def _save_answers(self, session: Session, answers: Mapping[tuple[CeremonyStep, str], bytes]) -> None:
        mine = CeremonyAnswerRow.ceremony_id == self.plan.ceremony_id
        for step in {step for step, _ in answers}:  # another coordinator may have stored some of these answers
            given = {custodian: data for (at, custodian), data in answers.items() if at is step}
            at_step = (mine, CeremonyAnswerRow.step == step, CeremonyAnswerRow.custodian.in_(given))
            session.execute(delete(CeremonyAnswerRow).where(*at_step))
            session.execute(
                insert(CeremonyAnswerRow),
                [
                    {"ceremony_id": self.plan.ceremony_id, "step": step, "custodian": custodian, "answer": data}
                    for custodian, data in given.items()
                ],
            )


def is_refusal(error: KeyquorumError) -> bool:
    """False for the error of a custodian that can't be reached, or is stale."""
    return not isinstance(error, UnavailableError) and "stale" not in error.details


def _present(names: Iterable[str]) -> dict[str, str]:
    """The column with the participants, once there are some."""
    return {"present": joined} if (joined := " ".join(sorted(names))) else {}


def _silent(custodian: str, seconds: float) -> UnavailableError:
    return UnavailableError(
        Reason.TIMEOUT,
        f"{custodian} has not answered for {seconds:.1f} s, and the ceremony can continue without it",
        next_step="Check whether it hangs. Repair its epoch afterwards",
    )


@contextlib.contextmanager
def blaming(step: CeremonyStep, custodian: str) -> Iterator[None]:
    """Attribute errors inside the block to this custodian."""
    try:
        yield
    except KeyquorumError as error:
        raise stopped(step, {custodian: error}) from None


def stopped(step: CeremonyStep, errors: Mapping[str, KeyquorumError]) -> KeyquorumError:
    """One error for a step with the causes of all custodians. Its type and reason are those of the most useful
    error."""
    names = sorted(errors)
    first = min((errors[name] for name in names), key=_says_little)
    said = {name: f"{error.reason}: {error.message}" for name, error in errors.items()}
    causes = "; ".join(f"{', '.join(alike)}: {text}" for alike, text in grouped(said))
    named = [error.details.get("next_epoch", "") for error in errors.values()]
    numbers = [int(each) for each in named if each.isdecimal() and len(each) <= _EPOCH_DIGITS]
    free = {"next_epoch": str(max(numbers))} if numbers else {}
    return type(first)(
        first.reason,
        f"the ceremony stopped at {step}: {causes}",
        expected=first.expected or None,
        actual=first.actual or None,
        next_step=first.next_step or "Remove the cause, then start a new ceremony",
        details={**first.details, **free, "step": str(step), "custodian": ",".join(names), "cause": causes},
    )


def _says_little(error: KeyquorumError) -> tuple[bool, bool]:
    """Sort key for errors, most useful first: refusals, then missing approvals, then custodians that can't be
    reached."""
    return isinstance(error, UnavailableError), error.reason is Reason.APPROVAL


async def attempts(link: CustodianLink, call: Call, patience: float) -> Message:
    """A custodian's answer. Repeats the call while the custodian can't be reached. Raises its refusal."""
    started = time.monotonic()
    backoff = Backoff(retries=_RETRIES, first=0.5)
    while True:
        try:
            return await call(link)
        except grpc.aio.AioRpcError as failure:
            error = from_rpc_error(failure, link.id)
        except UnavailableError as failure:
            error = failure
        if not isinstance(error, UnavailableError) or time.monotonic() - started > patience or not await backoff.wait():
            raise error


def parse[M: Message](step: CeremonyStep, kind: type[M], answers: Mapping[str, bytes]) -> dict[str, M]:
    """Parse stored answers."""
    out: dict[str, M] = {}
    for name, data in answers.items():
        message = kind()
        try:
            message.ParseFromString(data)
        except DecodeError:
            raise KeyquorumError(Reason.INTERNAL, f"the stored answer of {name} at {step} can't be read") from None
        out[name] = message
    return out
