"""Enters changes in the ledger, and collects the custodians' statements about them (docs/spec/changes.md).

The coordinator does not judge changes. Custodians do, each by the ledger alone.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import secrets
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from typing import Final

import grpc.aio

from keyquorum_coordinator.custodians.connection import CustodianLink
from keyquorum_coordinator.custodians.fanout import Fanout
from keyquorum_coordinator.ledger.contents import ChangeContents, follows
from keyquorum_coordinator.ledger.restoring.lost_log import change_id, enter_lost_changes
from keyquorum_coordinator.ledger.restoring.rejected_rosters import repeat_rejected_rosters
from keyquorum_coordinator.ledger.sequencer import Sequencer
from keyquorum_coordinator.ledger.witnessing.cosigning import Witnesses
from keyquorum_coordinator.storage.database import Database
from keyquorum_coordinator.storage.rosters import older_rosters
from keyquorum_core.changes.agreement import ChangeOutcome, LedgerStatements
from keyquorum_core.changes.rules import ledger_entry_of, name_of
from keyquorum_core.changes.statement import MAX_ATTACHED, LedgerStatement, Question
from keyquorum_core.changes.topics import ROSTER
from keyquorum_core.entries.types import ChangeEntry
from keyquorum_core.errors import KeyquorumError, Reason, StateError, UnavailableError, failure
from keyquorum_core.operators.roster import peek_roster
from keyquorum_protos.v1 import changes_pb2 as pb
from keyquorum_protos.v1.ledger_copies_pb2 import NewestRequest, SignedStatement
from keyquorum_runtime.rpc.changes import question_message
from keyquorum_runtime.rpc.errors import from_rpc_error
from keyquorum_runtime.system.logs import logger
from keyquorum_runtime.system.loops import Duty, note_crash

_ANSWER_SECONDS: Final = 5.0
_SMALL: Final = 1 << 16
_LOOK_UP_SECONDS: Final = 0.25
_LONGEST_ROUND_TRIP_SECONDS: Final = 0.75
_STATUS_SECONDS: Final = 2.0
_SETTLE_PAUSES: Final = (0.0, 0.1, 0.5, 1.5)
_SETTLE_OFFERS_SECONDS: Final = 2.0
_OFFERS_SECONDS: Final = 10.0

_log = logger()


class ChangeRecorder:
    """``clock`` returns unix seconds."""

    def __init__(
        self,
        sequencer: Sequencer,
        witnesses: Witnesses,
        fanout: Fanout,
        contents: ChangeContents,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self._sequencer = sequencer
        self._witnesses = witnesses
        self._fanout = fanout
        self.contents = contents
        self._clock = clock
        self.rosters_entered = asyncio.Event()
        self._rosters_valid = False
        self._checking_rosters = asyncio.Lock()

    async def later_rosters(self, version: int) -> dict[str, bytes]:
        """See :meth:`ChangeContents.rosters`."""
        return await self.contents.rosters(version)

    async def append(self, content: bytes, *, stored: bool = False) -> None:
        """Store a change, unless the caller has just ``stored`` it. Append its leaf, unless the ledger has it. Raises
        as :meth:`ChangeContents.keep` and :meth:`Sequencer.append`."""
        if not stored:
            await self.contents.keep(content)
        now, known = int(self._clock()), stored and len(content) <= _SMALL  # it was read a moment ago
        leaf = ledger_entry_of(content, now) if known else await asyncio.to_thread(ledger_entry_of, content, now)
        await self.contents.save(leaf.content_sha256)
        earlier = 0
        while not await self._append_as(leaf, change_id(leaf.content_sha256, earlier)):
            earlier += 1

    async def _append_as(self, leaf: ChangeEntry, name: bytes) -> bool:
        """Returns whether the ledger now has this leaf under this request id, with any time."""
        try:
            await self._sequencer.append(leaf.to_bytes(), name)
        except StateError as error:
            if error.reason is not Reason.EXISTS:
                raise
            found = await self._sequencer.find(name)
            present = None if found is None else ChangeEntry.recognise(found[1])
            # Under another topic, a liar could make a change void for good. No one can sign a handover again.
            return present is not None and replace(present, time=leaf.time) == leaf
        return True

    async def _append_after_rosters(self, content: bytes, *, stored: bool = False) -> None:
        await self.rosters_entered.wait()  # before its roster, a change would stay void
        await self.append(content, stored=stored)

    async def enter(self, content: bytes, *, restricts: bool = False) -> None:
        """:meth:`append`, and wait a few seconds at most until connected custodians have read the change. Unless it
        only ``restricts``, also wait until they know that it is decided, if it can be.

        Raises :class:`UnavailableError` (``LEDGER_UNWITNESSED``) while the change must wait for the roster."""
        await self.rosters_entered.wait()
        if not await self.has_roster() and await self._must_follow_roster(content):
            raise UnavailableError(
                Reason.LEDGER_UNWITNESSED,
                f"the ledger lacks roster {self._fanout.roster.version}, so its operators' documents must wait",
                next_step="Start a custodian that has installed this roster. It enters the roster by itself.",
            )
        await self.append(content)
        await (self._witnesses.show() if restricts else self._witnesses.decide())

    async def _must_follow_roster(self, content: bytes) -> bool:
        """Whether this is a new document. Before the roster of its signers, it would be void for good."""
        leaf = await asyncio.to_thread(ledger_entry_of, content, int(self._clock()))
        return leaf.kind != ROSTER.kind and await self._sequencer.find(change_id(leaf.content_sha256, 0)) is None

    async def enter_and_ask(self, content: bytes, question: Question, *, restricts: bool) -> pb.StateResponse:
        """:meth:`enter`, and then :meth:`ask`. The question goes with the last message about the change. So a
        restriction takes one round trip to the custodians, and a decision takes two."""
        await self._append_after_rosters(content)
        # These take longer or have attachments, and releases would wait behind them.
        is_large = question.status or question.outlook or question.subject or question.keys
        along = None if is_large else question_message(question)
        early = await (self._witnesses.show(along) if restricts else self._witnesses.decide(along))
        return await self.ask(question, early=early)

    async def settle(
        self, content: bytes, acted_on: Callable[[], Awaitable[bool]] | None = None, *, stored: bool = False
    ) -> bool:
        """Enter a change. Returns true if a quorum states that it is decided, and false if it is void. No statements
        are needed if ``acted_on`` finds that a quorum has done what only the decided change allows.

        Raises :class:`UnavailableError` (``LEDGER_UNWITNESSED``) while neither is known. Then call it again.
        """
        await self._append_after_rosters(content, stored=stored)
        if acted_on is not None and await self._witnesses.decide_soon() and await acted_on():
            return True
        size, digest = self._sequencer.latest.checkpoint.size, (await asyncio.to_thread(name_of, content)).digest
        for pause in _SETTLE_PAUSES:  # another round of cosigning may still be on its way to the custodians
            await asyncio.sleep(pause)
            if pause == _SETTLE_PAUSES[-2]:  # after a new roster, a decision can need the custodians' own changes
                with contextlib.suppress(TimeoutError):  # a liar could hang, or offer thousands
                    async with asyncio.timeout(_SETTLE_OFFERS_SECONDS):
                        await self.take_offers()
            await self._witnesses.decide()
            question = Question(secrets.token_hex(16), changes=(digest,))
            statements = await asyncio.to_thread(self.verified, question, await self.ask(question))
            found = statements.confirmation(digest)
            if found.outcome in (ChangeOutcome.IN_FORCE, ChangeOutcome.DECIDED):
                return True
            if statements.reached(lambda each: each.size if digest not in each.applied else 0) >= size:
                return False
        raise UnavailableError(
            Reason.LEDGER_UNWITNESSED,
            "the ledger has not committed the change yet",
            actual="; ".join(f"{name}: {why}" for name, why in sorted(found.missing.items())),
            next_step="Bring the missing custodians or witnesses back. The ceremony then continues by itself",
        )

    async def ask(
        self,
        question: Question,
        handles: bytes = b"",
        *,
        quorum_only: bool = False,
        urgent: bool = False,
        early: Mapping[str, bytes] | None = None,
    ) -> pb.StateResponse:
        """Every custodian's statement, NOT VERIFIED. If one hangs, the others' are returned after 5 s; sooner for a
        question that is ``urgent``, or about keys or the status, if a quorum agrees.

        ``handles`` are the subjects of an outlook.
        With ``quorum_only``, only the fastest quorum is asked, and a slow one is not waited for. ``early`` has the
        statements that are here already."""
        answer, message = pb.StateResponse(), question_message(question)
        message.handles = handles

        async def ask(link: CustodianLink) -> None:
            try:
                if early and link.id in early:
                    signed = SignedStatement(statement=early[link.id])
                else:
                    signed = await link.ledger_copies.State(message, timeout=_ANSWER_SECONDS)
                link.heard()
                # One lying custodian could make every answer too large to send.
                if len(signed.statement) > 2 * LedgerStatement.MAX_BYTES:
                    answer.problems[link.id] = "its statement is too large"
                    return
                answer.statements[link.id] = signed.statement
                for each in signed.attachments[:3]:
                    if len(each) <= MAX_ATTACHED // len(self._fanout.links):  # the caller's messages have a limit
                        answer.contents[hashlib.sha256(each).hexdigest()] = each
            except grpc.aio.AioRpcError as error:
                answer.problems[link.id] = from_rpc_error(error, f"custodian {link.id}").message

        spared = self._fanout.beyond() if quorum_only else ()
        asked = [link for link in self._fanout.links.values() if link.id not in spared]
        grace = _LOOK_UP_SECONDS if urgent or question.keys else _STATUS_SECONDS if question.status else None
        if grace and spared:  # a quorum on other continents is far away, but it does not hang
            grace += min(max(link.latency.mean for link in asked), _LONGEST_ROUND_TRIP_SECONDS)
        waiting = {asyncio.create_task(ask(link)) for link in asked}
        try:
            while waiting:
                _, waiting = await asyncio.wait(waiting, timeout=grace)
                if waiting and (spared or await self._is_enough(question, answer)):
                    break
        finally:
            for task in waiting:
                task.cancel()
        for name in self._fanout.links.keys() - {*answer.statements, *answer.problems}:
            answer.problems[name] = f"custodian {name} did not answer in time"
        return answer

    async def _is_enough(self, question: Question, answer: pb.StateResponse) -> bool:
        """Whether a quorum agrees, so that a custodian that hangs need not delay the caller."""

        def stated(each: LedgerStatement) -> object:
            # A liar could agree on all else, and so hide an undecided change that a slow custodian would confirm.
            held_back = frozenset(each.applied).intersection(each.held_back).difference(each.decided)
            return each.topics, each.applied, each.decided, held_back, tuple(each.keys.items())

        so_far = pb.StateResponse(statements=answer.statements)
        statements = await asyncio.to_thread(self.verified, question, so_far)
        try:
            statements.agreed("", stated)
        except KeyquorumError:
            return False
        return True

    def verified(self, question: Question, answer: pb.StateResponse) -> LedgerStatements:
        return LedgerStatements(self._fanout.roster, question, dict(answer.statements), dict(answer.problems))

    async def take_offers(self, *, decide: bool = False) -> None:
        """Enter the changes that connected custodians offer. With ``decide``, wait as :meth:`enter` does."""

        async def take(link: CustodianLink) -> None:
            try:
                answer = await link.ledger_copies.Newest(NewestRequest(offers=True), timeout=_ANSWER_SECONDS)
                for position, content in enumerate(answer.offers):
                    await self.contents.keep_offered(content, link.id, position)
                    await self.append(content)
            except grpc.aio.AioRpcError:
                return  # it is asked again soon
            except KeyquorumError as error:
                _log.warning("ledger.offer_refused", custodian=link.id, reason=str(error.reason), message=error.message)
            except Exception as error:  # the offers of the others must still enter
                _log.error("ledger.internal_error", custodian=link.id, **failure(error))
                note_crash(Duty(f"entering the changes that {link.id} offers"), error)

        if decide:  # in a new log, an offer must not get in front of the old changes
            await self.rosters_entered.wait()
        await asyncio.gather(*(take(link) for link in self._fanout.links.values() if link.connected))
        if decide:
            await self._witnesses.decide()

    async def run(self, database: Database, roster_envelope: bytes) -> None:
        """Enter the rosters, and then what custodians offer. Runs until it is cancelled."""
        entered = False
        while True:
            await self._sequencer.writable()
            try:
                if not entered:
                    await self._enter_rosters(database, roster_envelope)
                    entered = True
                    self.rosters_entered.set()
                await self.take_offers()
                await self.has_roster()
            except KeyquorumError as error:
                _log.error("ledger.change_not_entered", reason=str(error.reason), message=error.message)
            await asyncio.sleep(_OFFERS_SECONDS if entered else 1)

    async def _enter_rosters(self, database: Database, envelope: bytes) -> None:
        await enter_lost_changes(self._sequencer, self._fanout, self.contents, int(self._clock()))
        older = await database.read(lambda session: older_rosters(session, self._fanout.roster))
        before = None
        for each in (*reversed(older), envelope):
            roster = peek_roster(each)
            # One that would be void now is left to the custodians, which offer it.
            if roster.digest == roster.cluster_id or (before is not None and follows(each, before)):
                await self.append(each)
                before = roster
        await self.has_roster()
        await self._witnesses.decide()

    async def has_roster(self) -> bool:
        """Whether the roster in use is valid in the ledger. Enters a void one again, as
        :func:`repeat_rejected_rosters`.

        After a change of operators, only custodians may have a copy with the signatures of those who have left."""
        async with self._checking_rosters:
            if not self._rosters_valid:
                roster, now = self._fanout.roster, int(self._clock())
                self._rosters_valid = await repeat_rejected_rosters(self._sequencer, self.contents, roster, now)
        return self._rosters_valid
