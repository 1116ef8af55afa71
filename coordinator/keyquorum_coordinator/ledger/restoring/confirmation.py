"""Makes sure that this coordinator has the newest ledger before it writes to it.

A log that continues from an old state, for example from a restored backup, has forked, and custodians refuse it. Its
own stores can't show that they are old. So the coordinator first asks the custodians for the newest checkpoint that
they accepted. It needs so many answers that no quorum can have accepted more without one of them, and waits briefly for
the others. Then it is in one of these states:

- ``current``: the log is the newest, and takes leaves.
- ``asking``: too few custodians have answered.
- ``standby``: another coordinator has taken over, or this one was restored while the other is running
  (docs/spec/fencing.md).
- ``behind``: leaves are missing. They are fetched from copies
  (:mod:`~keyquorum_coordinator.ledger.restoring.recovery`). Until they are there, the coordinator serves nothing that
  writes.
- ``forked``: the log contradicts what custodians accepted.

The answer of a restored custodian counts only after its return. So the coordinator carries testimonies while it asks.

A custodian that appears later with a newer checkpoint has the same effect. A checkpoint counts only with the log's own
signatures, so a lying custodian can't invent one. It can hide one (docs/spec/ledger.md). Custodians of earlier
releases can only tell the size that they accepted, without proof. These sizes count if a quorum reports them.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, Literal, TypeAlias

import grpc.aio

from keyquorum_coordinator.custodians.bounds import clamp
from keyquorum_coordinator.custodians.connection import CustodianLink
from keyquorum_coordinator.custodians.fanout import Fanout
from keyquorum_coordinator.ledger.log import TransparencyLog
from keyquorum_coordinator.ledger.restoring.own_term import OwnTerm
from keyquorum_coordinator.ledger.restoring.recovery import CopyHolder, Recovery, uninterrupted
from keyquorum_coordinator.ledger.restoring.rejoin import RejoinRelay
from keyquorum_coordinator.ledger.restoring.takeover_request import TakeoverRequest
from keyquorum_coordinator.ledger.sequencer import Sequencer
from keyquorum_coordinator.ledger.witnessing.cosignatures import together
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, UnavailableError, failure
from keyquorum_core.ledger.log_keys import SignedCheckpoint, bare, log_name, open_checkpoint, verify_log_lines
from keyquorum_protos.v1 import ledger_copies_pb2 as pb
from keyquorum_protos.v1.coordinator_pb2 import LedgerStatus
from keyquorum_runtime.rpc.errors import from_rpc_error
from keyquorum_runtime.system.logs import logger
from keyquorum_runtime.system.loops import Duty, monitored
from keyquorum_runtime.waiting import end_tasks

State: TypeAlias = Literal["current", "asking", "standby", "behind", "forked"]

_ANSWER_SECONDS: Final = 5.0
_BRIEFLY: Final = 0.5
"""How long to wait for further custodians when enough have answered."""
_PAUSE: Final = 0.5
_ASK_AGAIN: Final = 2.0
_VOUCH_AGAIN: Final = 3.0
_SILENT: Final = 5.0
_STORE_AGAIN: Final = 5.0

_log = logger()


@dataclass(frozen=True, slots=True)
class _Known:
    """One custodian's report about the log. ``signed`` is its newest checkpoint; None if it has none, or can't prove
    it.

    ``counts`` is False if the custodian itself was restored, or if the answer is from before a failover."""

    connection: int
    asked_at: float
    size: int
    signed: SignedCheckpoint | None
    copies: tuple[int, int]
    counts: bool
    serves_other: bool
    last_call_of_others: int | None


class NewestLogCheck:
    """Holds the sequencer until the log is known to be the newest. ``on_change`` is called after each change of
    :attr:`state`, and ``keep`` with the newest checkpoint while leaves are missing, or None. While answers are
    missing, ``pass_on`` shows restored custodians the newest checkpoint that was accepted or cosigned."""

    def __init__(
        self,
        log: TransparencyLog,
        sequencer: Sequencer,
        fanout: Fanout,
        recovery: Recovery,
        *,
        term: OwnTerm,
        pass_on: Callable[[SignedCheckpoint], Awaitable[None]],
        on_change: Callable[[], None] = lambda: None,
        keep: Callable[[SignedCheckpoint | None], None] = lambda newest: None,
        is_from_backup: bool = False,
    ) -> None:
        self._ledger = log
        self._sequencer = sequencer
        self._fanout = fanout
        self._recovery = recovery
        self._term = term
        self._on_change = on_change
        self._keep = keep
        self._pass_on = pass_on
        # With the last cosignatures of a backup, restored custodians would take its history for the whole one.
        self._is_from_backup = is_from_backup
        self._vouching = RejoinRelay(fanout, cosigned=lambda: None if self._is_from_backup else log.witnessed)
        self._returns: dict[str, asyncio.Task[None]] = {}
        self._name = log_name(log.keys)
        self._known: dict[str, _Known] = {}
        self._asked: set[str] = set()
        self._server = ""
        self._enough_since = 0.0
        self._closed_at, self._said = time.monotonic(), False
        self.state: State = "asking"
        self.newest: SignedCheckpoint | None = None
        """The newest checkpoint with its cosignatures, while this log lacks leaves of it."""
        self.may_work = asyncio.Event()
        """Clear while the store may belong to another coordinator: in a restored one until the custodians have ruled
        that out, and in any coordinator from ``standby`` until then."""
        self.must_pause = asyncio.Event()
        """Set from ``standby`` until :attr:`may_work` is set again."""
        if not is_from_backup and term.request is None:
            self.may_work.set()
        self._rival_runs_at: set[str] = set()
        """The custodians that another coordinator has called since their first answer."""
        self._has_served = False
        sequencer.hold(self._asking(fanout.links))

    @property
    def problem(self) -> KeyquorumError | None:
        """Why the log takes no leaves. None if it does."""
        return self._sequencer.problem

    def report(self) -> LedgerStatus:
        """This state as it appears in the coordinator's status."""
        latest, newest = self._sequencer.latest, self.newest
        message = LedgerStatus(
            size=latest.checkpoint.size,
            signed_at=latest.signed_at,
            state=self.state,
            problem=str(self.problem or "")[:2048],
        )
        if newest is not None:
            message.newest_size = newest.checkpoint.size
            message.newest_by.extend(sorted(_signers(newest)[1]))
        return message

    async def run(self) -> None:
        """Ask the custodians until the log is the newest, and again whenever one of them could know more."""
        try:
            await self._keep_looking()
        finally:
            await end_tasks(self._returns.values())

    async def watch_store(self) -> None:
        """While too few custodians answer, only the store can show a takeover. Runs until it is cancelled."""
        while True:
            if self.state == "asking":
                await self._term.look_at_store()
                if self._term.request is None and (newer := self._term.replaced_by) is not None:
                    self._stand_by(newer.refusal())
            await asyncio.sleep(_STORE_AGAIN)

    async def _keep_looking(self) -> None:
        while True:
            # Noted first, so that a connection during the look also ends the wait.
            absent = [link for link in self._fanout.links.values() if not link.first_stream.is_set()]
            try:
                with monitored(Duty("comparing the ledger with the custodians'", essential=True)):
                    again = await self._look()
            except KeyquorumError as error:
                if not self._ledger.confirmed or error.reason is Reason.LEDGER_FORK:
                    self._stop("forked" if error.reason is Reason.LEDGER_FORK else "asking", error)
                again = False
            except Exception as error:  # try again: without this task, the log stays closed
                _log.error("ledger.internal_error", **failure(error))
                again = False
            if not again:
                await self._wait(absent)

    async def _wait(self, absent: Sequence[CustodianLink]) -> None:
        """Wait for the first connection of one of these custodians, but at most half a second."""
        if self.state == "asking" and absent:
            waiting = [asyncio.create_task(link.first_stream.wait()) for link in absent]
            await asyncio.wait(waiting, timeout=_PAUSE, return_when=asyncio.FIRST_COMPLETED)
            for task in waiting:
                task.cancel()
        else:
            await asyncio.sleep(_PAUSE)

    # -- asking -------------------------------------------------------------------------------------------------------

    async def _look(self) -> bool:
        """Ask and decide. Returns whether to do it again at once."""
        server = await uninterrupted(self._ledger.server)
        if server != self._server:
            await self._ask_again()
            self._server = server
        due = [link for link in self._fanout.links.values() if self._due(link)]
        await asyncio.gather(*(self._ask(link) for link in due))
        if await self._term.refresh():
            return await self._ask_in_new_term()
        is_undisputed = self._term.request is None and self._term.replaced_by is None
        if self.state == "current" and not due and self._ledger.confirmed and is_undisputed:
            return False
        if (rival := self._rival()) is not None:
            self._stand_by(rival)
            return False
        if self._would_know_of_rival():
            if self._term.request is not None:
                await self._term.take_over()
                return await self._ask_in_new_term()
            self._allow_work()
        return await self._decide(server)

    async def _ask_in_new_term(self) -> bool:
        """A custodian's newest checkpoint is final only once it refuses the earlier term."""
        self._known.clear()
        await self._ask_again()
        return True

    def _would_know_of_rival(self) -> bool:
        """Whether every quorum has a custodian that answered, and all connected custodians were asked."""
        silent = self._fanout.links.keys() - self._known.keys()
        is_question_due = any(self._fanout.links[name].connected for name in silent - self._asked)
        return not is_question_due and not self._fanout.quorum.is_qualified(silent)

    def _allow_work(self) -> None:
        self.must_pause.clear()
        self.may_work.set()

    def _stand_by(self, rival: KeyquorumError) -> None:
        self.may_work.clear()
        self.must_pause.set()
        self._stop("standby", rival)
        self._enough_since = 0.0
        if self._has_served:  # the other coordinator would otherwise stand by for this one after its next start
            self._has_served = False
            for link in self._fanout.links.values():
                link.renew_streams()

    def _rival(self) -> KeyquorumError | None:
        """Why this coordinator must leave the custodians to another one. Two that write would fork the ledger."""
        request = self._term.request
        if request is TakeoverRequest.ORDERED:
            return None
        if request is TakeoverRequest.DECLINED:
            return _standby("it was running when this restored one started")
        if request is None and (newer := self._term.replaced_by) is not None:
            return newer.refusal()
        connected = {name for name in self._known if self._fanout.links[name].connected}
        # A custodian that this coordinator cannot reach any more may still serve the other one.
        taken = {name for name, said in self._known.items() if said.serves_other}
        # Custodians of release 0.5 have no term, and show a takeover only in this way.
        if self.state == "current" and not self._fanout.quorum.is_qualified(taken & connected):
            return None
        # One malicious custodian must not stop a restore, so a quorum that is free outvotes it.
        if taken and not self._fanout.quorum.is_qualified(connected - taken):
            # A running coordinator's next restart must not start a takeover. One malicious custodian cannot claim that.
            if not self._fanout.quorum.is_qualified(self._fanout.links.keys() - self._rival_runs_at):
                self._term.decline()
            return _standby(f"{', '.join(sorted(taken))} are serving it")
        return None

    async def _ask_again(self) -> None:
        """Close the log until custodians have answered again, in a new term or after a failover.

        The log can lack leaves that others wrote after the earlier answers. Their checkpoints remain proofs."""
        self._known = {name: replace(known, connection=0, counts=False) for name, known in self._known.items()}
        self._asked.clear()
        self._enough_since = 0.0
        if self.state == "current":
            self._stop("asking", self._asking(self._fanout.links))
        await uninterrupted(self._ledger.doubt)

    def _due(self, link: CustodianLink) -> bool:
        if not link.connected:
            return False
        known = self._known.get(link.id)
        if known is None or known.connection != link.connections:
            return True
        if link.ledger_size > max(known.size, self._sequencer.latest.checkpoint.size):
            return True
        return self.state != "current" and time.monotonic() - known.asked_at > _ASK_AGAIN

    async def _ask(self, link: CustodianLink) -> None:
        connection, now = link.connections, time.monotonic()
        self._asked.add(link.id)
        request = pb.NewestRequest(log=self._name, restore_id=self._fanout.claim.restore_id)
        try:
            found = await link.ledger_copies.Newest(request, timeout=_ANSWER_SECONDS)
            clamp(found)
            # A malicious custodian could invent a takeover to stop this coordinator.
            if found.term and not self._term.hear(found.term):
                raise RefusedError(Reason.SIGNATURE, "its fencing term is not from a coordinator of this ledger")
            signed = self._open(found.checkpoint, link.id) if found.checkpoint else None
        except grpc.aio.AioRpcError as error:
            refused = from_rpc_error(error, link.id)
            _log.warning("ledger.no_answer", custodian=link.id, reason=str(refused.reason), message=refused.message)
        except KeyquorumError as error:  # this answer proves nothing
            _log.warning("ledger.invalid_answer", custodian=link.id, reason=str(error.reason), message=error.message)
        else:
            size = 0 if signed is None else signed.checkpoint.size
            copies = found.first, found.end
            last_call = found.last_call_of_others if found.HasField("last_call_of_others") else None
            known = _Known(
                connection, now, size, signed, copies, not link.restored, found.serves_other_coordinator, last_call
            )
            if _shows_running_rival(self._known.get(link.id), known):
                self._rival_runs_at.add(link.id)
            self._known[link.id] = known

    def _open(self, note: bytes, custodian: str) -> SignedCheckpoint:
        """The checkpoint, with no other cosignature than a valid one of this custodian.

        A liar could otherwise choose who seems to have accepted it."""
        signed, trust = open_checkpoint(note, self._ledger.keys), self._fanout.roster.log_trust()
        keys = () if trust is None else trust.witnesses.get(custodian, ())
        try:
            verify_log_lines(signed.note, signed.checkpoint, keys)
        except KeyquorumError:  # the log's own signatures still prove the checkpoint
            return bare(signed)
        return bare(signed).with_signatures(*filter(None, map(signed.note.signature_of, keys)))

    # -- deciding -----------------------------------------------------------------------------------------------------

    async def _decide(self, server: str) -> bool:
        await uninterrupted(self._ledger.follow)
        signed = {name: known.signed for name, known in self._known.items() if known.signed is not None}
        proven = max([*signed.values(), self._ledger.newest], key=lambda each: each.checkpoint.size)
        size, target = self._ledger.size, proven.checkpoint.size
        if target > size or self._ledger.gap is not None:
            by = [name for name, each in signed.items() if each.checkpoint == proven.checkpoint]
            newest = together(proven, [signed[name] for name in by]) if by else proven
            self._stop("behind", _behind(size, target, by, self._ledger.gap), newest if target > size else None)
            holders = [CopyHolder(self._fanout.links[name], *known.copies) for name, known in self._known.items()]
            return target > size and await self._recovery.run(newest, holders)
        claimed = {name: known.size for name, known in self._known.items() if known.signed is None}
        ahead = [name for name, each in claimed.items() if each > size]
        if self._fanout.quorum.is_qualified(ahead):
            self._stop("behind", _behind(size, max(claimed.values()), ahead, None))
            return False
        apart = await uninterrupted(self._apart, signed)
        if apart and not self._outvoted(apart, signed):
            theirs = max(apart.values(), key=lambda each: each.checkpoint.size)
            same = [each for each in apart.values() if each.checkpoint == theirs.checkpoint]
            self._stop("forked", _forked(apart), together(theirs, same))
            return False
        missing = self._missing()
        if missing is None and self._term.request is not None:  # the takeover comes first
            missing = self._asking(self._fanout.links.keys() - self._known.keys())
        if missing is not None:
            self._stop("asking", missing)
            if not apart and any(link.restored for link in self._fanout.links.values()):
                await self._help_restored(signed.values())
            return False
        if self.state != "current" or not self._ledger.confirmed:
            await uninterrupted(self._ledger.confirm, server)
            self._continue()
        return False

    async def _help_restored(self, accepted: Iterable[SignedCheckpoint]) -> None:
        if known := list(filter(None, [*accepted, self._ledger.witnessed])):
            await self._pass_on(max(known, key=lambda each: each.checkpoint.size))
        # Each has a task of its own, because a liar could call itself restored, and then hang.
        for name in self._vouching.waiting():
            if name not in self._returns or self._returns[name].done():
                self._returns[name] = asyncio.create_task(self._vouch(name))

    async def _vouch(self, name: str) -> None:
        try:
            await self._vouching.vouch(name)
        except KeyquorumError as error:
            _log.warning("custodian.not_rejoined", custodian=name, reason=str(error.reason), message=error.message)
        await asyncio.sleep(_VOUCH_AGAIN)

    def _apart(self, signed: Mapping[str, SignedCheckpoint]) -> dict[str, SignedCheckpoint]:
        """The custodians that accepted another tree than this log's."""
        return {
            name: each
            for name, each in signed.items()
            if self._ledger.root(each.checkpoint.size) != each.checkpoint.root
        }

    def _outvoted(self, apart: Mapping[str, SignedCheckpoint], signed: Mapping[str, SignedCheckpoint]) -> bool:
        """Whether a quorum accepted this log's own tree of the same size or a larger one. Then the log forked long ago,
        and the custodians in ``apart`` have an alarm that their operators must look at."""
        size = max(each.checkpoint.size for each in apart.values())
        return self._fanout.quorum.is_qualified(
            name for name, each in signed.items() if name not in apart and each.checkpoint.size >= size
        )

    def _missing(self) -> KeyquorumError | None:
        """Why more answers are needed. None if there are enough, and the other custodians had time to answer."""
        heard = {name for name, known in self._known.items() if known.counts}
        rest = self._fanout.links.keys() - heard
        if self._fanout.quorum.is_qualified(rest):
            self._enough_since = 0.0
            return self._asking(rest)
        now = time.monotonic()
        self._enough_since = self._enough_since or now
        if self.state == "current":
            return None
        if rest and now - self._enough_since < _BRIEFLY:
            return self._asking(rest)
        # With a slow answer, a liar could use up the time of a custodian that has connected meanwhile.
        if any(self._fanout.links[name].connected for name in rest - self._asked):
            return self._asking(rest)
        return None

    @staticmethod
    def _asking(missing: Iterable[str]) -> KeyquorumError:
        return UnavailableError(
            Reason.UNAVAILABLE,
            "the ledger takes no entries yet: too few custodians have said which part of it they know",
            expected=f"answers from more of {', '.join(sorted(missing))}",
            next_step="Start and unlock these custodians, and approve the return of restored ones. The coordinator"
            " continues by itself",
        )

    # -- changes ------------------------------------------------------------------------------------------------------

    def _stop(self, state: State, problem: KeyquorumError, newest: SignedCheckpoint | None = None) -> None:
        if state != self.state:
            self._closed_at, self._said = time.monotonic(), False
        # Each start begins with a moment in which custodians are asked. That is nothing to report.
        if not self._said and (state != "asking" or time.monotonic() - self._closed_at > _SILENT):
            self._said = True
            (_log.warning if state == "asking" else _log.error)("ledger.closed", state=state, **problem.as_dict())
        self._sequencer.hold(problem)
        if newest is not None and (self.newest is None or _signers(newest) != _signers(self.newest)):
            self._keep(newest)
        self._change(state, newest)

    def _continue(self) -> None:
        self._sequencer.resume()
        self._allow_work()
        self._keep(None)
        self._is_from_backup = False
        self._has_served = True
        _log.info("ledger.open", size=self._sequencer.latest.checkpoint.size)
        self._change("current", None)

    def _change(self, state: State, newest: SignedCheckpoint | None) -> None:
        changed = state != self.state
        self.state, self.newest = state, newest
        if changed:
            self._on_change()


def _shows_running_rival(before: _Known | None, now: _Known) -> bool:
    """The stream of a dead machine stays open for a while, so only a new call shows that a coordinator is running."""
    if not now.serves_other:
        return False
    if now.last_call_of_others is None:  # release 0.5 cannot tell
        return True
    return before is not None and before.last_call_of_others != now.last_call_of_others


def _signers(signed: SignedCheckpoint) -> tuple[int, set[str]]:
    """The size, and who cosigned it."""
    names = {line.name for line in signed.note.signatures}
    return signed.checkpoint.size, names - {signed.checkpoint.origin}


def _standby(actual: str) -> KeyquorumError:
    return UnavailableError(
        Reason.UNAVAILABLE,
        "another coordinator of this cluster is running, so this one writes nothing",
        actual=actual,
        next_step="Stop the one that should not run. To replace the other one, run"
        " `keyquorum-coordinator take-over` for this one. To rehearse a restore, use"
        " `keyquorum-coordinator backup verify`",
    )


def _behind(size: int, target: int, by: Iterable[str], gap: KeyquorumError | None) -> KeyquorumError:
    if target <= size and gap is not None:
        return gap
    names = ", ".join(sorted(by))
    return UnavailableError(
        Reason.LEDGER_ROLLBACK,
        "this coordinator has an old version of the ledger, so it writes nothing",
        expected=f"{target} entries" + (f", as accepted by {names}" if names else ""),
        actual=f"{size} entries",
        next_step="The coordinator fetches the missing entries from copies. If it says this for longer than a minute, "
        "follow"
        " docs/guides/coordinator/ledger.md: restore a newer backup,"
        " or run `keyquorum-coordinator ledger restore --from COPY`",
    )


def _forked(apart: Mapping[str, SignedCheckpoint]) -> KeyquorumError:
    name, theirs = max(apart.items(), key=lambda each: each[1].checkpoint.size)
    return UnavailableError(
        Reason.LEDGER_FORK,
        "this coordinator's ledger contradicts what custodians accepted, so it writes nothing",
        expected=f"root {theirs.checkpoint.root.hex()} at {theirs.checkpoint.size} entries, as accepted by {name}",
        actual="another root",
        next_step="Restore the newest backup from before the fork; see"
        " docs/guides/coordinator/ledger.md. Missing entries come back",
        details={"custodians": ", ".join(sorted(apart))},
    )
