"""Shows the ledger to the custodians, and asks them to cosign it.

Each release request comes with the checkpoint that contains its leaf, and with the new leaves.

Everything that updates a custodian's view of the ledger goes over its ordered release stream, under one lock here, so
that the consistency proofs follow each other. If a proof does not fit, because another coordinator updated the
custodian or it was restarted, the custodian reports its size of the ledger. It then gets the request again with a proof
from there.

Cosigning is independent of releases. Custodians are asked to cosign the newest checkpoint shortly after new leaves, and
regularly without them. When a quorum has cosigned it, the checkpoint is stored with the cosignatures, shown to readers
and sent to the custodians. They only release keys while such a checkpoint is recent. They also get the newest
cosignatures of other custodians and independent witnesses, because a commit quorum needs more than a quorum
(:mod:`~keyquorum_coordinator.ledger.witnessing.cosignatures`).
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import math
import secrets
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace

from keyquorum_coordinator.custodians.connection import CustodianLink
from keyquorum_coordinator.custodians.fanout import Fanout, Late, Release, Rest
from keyquorum_coordinator.ledger.contents import ChangeContents
from keyquorum_coordinator.ledger.log import LogPosition
from keyquorum_coordinator.ledger.sequencer import Sequencer
from keyquorum_coordinator.ledger.witnessing.copies import MAX_TAIL, Copies
from keyquorum_coordinator.ledger.witnessing.cosignatures import Cosignatures
from keyquorum_coordinator.ledger.witnessing.cosigners import are_enough, chosen, in_step
from keyquorum_coordinator.ledger.witnessing.round import CosigningRound
from keyquorum_coordinator.ledger.witnessing.spares import HeldRequest, Spares
from keyquorum_coordinator.ledger.witnessing.updates import Update, Updates
from keyquorum_core.entries.types import AlarmEntry, custodian_decision_point
from keyquorum_core.errors import KeyquorumError, Reason, StateError, failure
from keyquorum_core.ledger.cosignatures import CLOCK_SKEW, witnessed
from keyquorum_core.ledger.log_keys import SignedCheckpoint, bare
from keyquorum_core.ledger.notes import NoteSignature, SignedNote, parse_signature_lines
from keyquorum_core.quorum import Quorum
from keyquorum_protos.v1 import custodian_pb2 as pb
from keyquorum_protos.v1.changes_pb2 import Question
from keyquorum_runtime.system.logs import logger
from keyquorum_runtime.system.loops import Duty, monitored

_SLOW_SECONDS = 0.2  # after this time, a proof no longer waits for more than a quorum
_RETRY_SECONDS = 0.5
_LATE_SECONDS = 2.0
_START_SECONDS = 5.0
_HURRY_SECONDS = 0.1  # at least between two rounds
_TELL_SECONDS = 2.0  # for so long, hurried rounds may keep their cosignatures from the custodians
_WAIT_SECONDS = 0.5
_SHOWINGS = 3
_BUSY = 8
_BUSY_SETTLE = 4
_BUSY_LEAVES = 16  # new ones in one pause, which make it longer
_PATIENCE_EACH = 0.001
_LONGEST_PATIENCE = 0.05
_LONGEST_DELAY = 5.0
_UNHEARD = pb.ReleaseRequest(unheard=True).SerializeToString()
_ALARMS = frozenset({Reason.LEDGER_FORK, Reason.LEDGER_ROLLBACK})

COSIGNING = Duty("collecting cosignatures", essential=True)
_log = logger()


class Witnesses:
    """Asks custodians for cosignatures, and sends release requests with the ledger's updates.

    ``interval`` is the time between cosignings without new leaves. After a new leaf, cosigning waits ``settle`` seconds
    for more leaves. ``cosignatures`` collects the newest cosignature of each custodian and witness. ``clock`` returns
    unix seconds."""

    def __init__(
        self,
        sequencer: Sequencer,
        fanout: Fanout,
        *,
        cosignatures: Cosignatures | None = None,
        contents: ChangeContents | None = None,
        clock: Callable[[], float] = time.time,
        interval: float = 60.0,
        settle: float = 0.5,
    ) -> None:
        self._sequencer = sequencer
        self._fanout = fanout
        self._clock = clock
        self._interval = interval
        self._settle = settle
        self._keys = fanout.roster.witnesses()
        self._cosignatures = cosignatures or Cosignatures(fanout.roster.log_trust())
        self._updates = Updates(sequencer, self._cosignatures, contents)
        self._order = asyncio.Lock()
        self._spares = Spares()
        self._new = asyncio.Event()
        self._hurried = asyncio.Event()
        self._cosigned = asyncio.Event()  # set after the next round that has a quorum
        self._ready = asyncio.Event()
        self._started = time.monotonic()
        self._alarms: set[tuple[str, str]] = set()
        self._prefix = secrets.token_hex(8)
        self._rounds = 0
        self._ahead: dict[str, int] = {}
        """The sizes that custodians have reported in refusals, and that this coordinator has not loaded yet."""
        self._awaited_proofs = 0
        self._cosigning = 0  # the size of the checkpoint in the round that is under way
        self._cosigned_last: set[str] = set()
        self._contents = contents
        self._decided_at = -math.inf
        self.ask_independent: Callable[[], Awaitable[None]] | None = None
        """Asks the independent witnesses to cosign now."""
        self.copies = Copies(sequencer, fanout, self._updates.size_at, self._updates.contents_of, self._behind)

    def beside(self, fanout: Fanout) -> Witnesses:
        """The same log over other connections, for a drill. Use it for releases only: cosigning continues here."""
        other = Witnesses(
            self._sequencer,
            fanout,
            cosignatures=self._cosignatures,
            contents=self._contents,
            clock=self._clock,
            interval=self._interval,
            settle=self._settle,
        )
        other._ready = self._ready
        other._started = self._started
        return other

    # -- releases -----------------------------------------------------------------------------------------------------

    async def release(
        self, entry: LogPosition, request: pb.ReleaseRequest, quorum: Quorum | None = None, late: Late | None = None
    ) -> Release:
        """Send ``request`` to all custodians, each with the ledger updates that it needs. ``entry`` is the place of the
        request's leaf. ``quorum`` is as for :meth:`Fanout.release`.

        ``late`` is for a caller that needs no more than a quorum. Only the fastest one is then asked at once, and
        :meth:`run` asks the :class:`Rest`.

        Raises as :meth:`Fanout.release`, and :class:`UnavailableError` if the ledger's stores fail.
        """
        if not self._ready.is_set():
            await self._first_quorum()
        async with self._order:
            spare = [] if late is None else self._fanout.beyond(quorum)
            links = [link for link in self._fanout.links.values() if link.id not in spare]
            await self._send_held(links)
            target = await self._updates.target(entry, links)
            await self._show([(entry, request)], target)
            updates = await self._updates.for_release(target, links)
            data = {custodian: update.data for custodian, update in updates.items() if update.data}

            async def again(custodian: str, ledger_size: int) -> bytes:
                return await self._again(self._fanout.links[custodian], ledger_size, entry, request)

            rest = None if late is None else Rest(spare, self._spares, late)
            release = self._fanout.release(request, data, again, quorum, rest)
            for link in links:
                self._sent(link, updates[link.id])
            for custodian in spare:
                self._spares.hold(custodian, HeldRequest(request, entry, release))
            return release

    async def _send_held(self, links: Iterable[CustodianLink]) -> None:
        """Send these custodians their held requests. The caller holds ``_order``.

        This comes before anything else for them. Otherwise they would judge a release by changes that came later."""
        for link in links:
            if not (held := self._spares.take(link.id)):
                continue
            try:
                newest = max((each.entry for each in held), key=lambda entry: entry.checkpoint.checkpoint.size)
                target = await self._updates.target(newest, [link])
                await self._show([(each.entry, each.request) for each in held], target)
                update = await self._updates.make(link, target)
            except asyncio.CancelledError:  # the requests are not those of the caller that has left
                for each in held:
                    self._spares.hold(link.id, each)
                self._spares.hurry(link.id)
                raise
            except KeyquorumError as error:
                _log.warning("release.not_passed_on", custodian=link.id, count=len(held), reason=str(error.reason))
                for each in held:
                    each.release.failed(link.id, error)
                continue
            self._sent(link, update)
            for each in held:
                data = each.request.SerializeToString() + (update.data if each is held[0] else b"")
                data += b"" if each.release.awaits(link.id) else _UNHEARD
                link.ask(each.request.request_id, data, each.release, held=True)

    async def _ask_spares(self) -> None:
        while True:
            due = await self._spares.due()
            try:
                with monitored(Duty("asking spare custodians")):
                    async with self._order:
                        await self._send_held(self._fanout.links[custodian] for custodian in due)
            except Exception as error:  # this must not end the cosigning
                _log.error("ledger.internal_error", **failure(error))

    async def finish(self) -> None:
        """Pass on the held requests and the last leaves before the coordinator stops."""
        async with self._order:
            await self._send_held(self._fanout.links.values())
        await self.copies.finish()

    async def _first_quorum(self) -> None:
        """After a start, wait up to 5 s until the log is cosigned before the first release."""
        left = self._started + _START_SECONDS - time.monotonic()
        with contextlib.suppress(TimeoutError):  # custodians then refuse and say why
            async with asyncio.timeout(max(0.0, left)):
                await self._ready.wait()

    async def _show(self, requests: Sequence[tuple[LogPosition, pb.ReleaseRequest]], target: SignedCheckpoint) -> None:
        """Put the proofs that ``target`` contains their leaves into the requests, unless they have them."""
        size = target.checkpoint.size
        requests = [
            (entry, each) for entry, each in requests if (each.leaf_index, each.tree_size) != (entry.index, size)
        ]
        proofs = {entry.index: entry.proof for entry, _ in requests if entry.checkpoint.checkpoint.size == size}
        wanted = {entry.index for entry, _ in requests} - proofs.keys()
        wanted |= {request.first_leaf_index for _, request in requests if request.first_leaf}
        if wanted:
            proofs |= await self._sequencer.inclusions(wanted, size)
        for entry, request in requests:
            request.leaf_index, request.tree_size = entry.index, size
            request.inclusion_proof[:] = proofs[entry.index]
            if request.first_leaf:
                request.first_inclusion_proof[:] = proofs[request.first_leaf_index]

    def _behind(self, link: CustodianLink, read: int) -> None:
        """A custodian that has caught up can cosign again."""
        self._updates.has_read(link, read)
        if link.id not in self._cosigned_last and self._updates.size_at(link) - read <= MAX_TAIL:
            self._cosigned_last.add(link.id)
            self.poke()

    def _sent(self, link: CustodianLink, update: Update) -> None:
        self._updates.sent(link, update)
        self.copies.wake(link)

    async def _again(
        self, link: CustodianLink, ledger_size: int, entry: LogPosition, request: pb.ReleaseRequest
    ) -> bytes:
        """The request again, for a custodian that has seen ``ledger_size`` leaves. Raises ``LEDGER_CONFLICT`` if this
        log has fewer."""
        async with self._order:
            await self._send_held([link])
            target = await self._sequencer.reach(max(ledger_size, entry.checkpoint.checkpoint.size))
            self._check_ahead(link, ledger_size, target)
            self._updates.start_from(link, ledger_size)
            copy = pb.ReleaseRequest()
            copy.CopyFrom(request)
            await self._show([(entry, copy)], target)
            update = await self._updates.make(link, target)
            self._sent(link, update)
            self.copies.wake(link, doubt=True)
            return copy.SerializeToString() + update.data

    def _check_ahead(self, link: CustodianLink, ledger_size: int, target: SignedCheckpoint) -> None:
        if ledger_size > target.checkpoint.size:
            _log.error("ledger.rolled_back", custodian=link.id, seen=ledger_size, size=target.checkpoint.size)
            raise StateError(
                Reason.LEDGER_CONFLICT,
                f"the ledger was rolled back: {link.id} has seen more entries than it has now",
                expected=f"at least {ledger_size} entries",
                actual=f"{target.checkpoint.size} entries",
                next_step="Restore the newest backup of the ledger before you write to it",
                details={"size": str(ledger_size)},
            )

    def patience(self) -> float:
        """How many seconds a leaf may wait for others to share its checkpoint.

        This is 0 unless many releases are running: then the leaf would wait for the custodians anyway. Each new
        checkpoint costs every custodian a durable commit and the verification of two signatures."""
        running = self._fanout.running
        return min(_LONGEST_PATIENCE, running * _PATIENCE_EACH) if running >= _BUSY else 0.0

    # -- cosigning ----------------------------------------------------------------------------------------------------

    def poke(self) -> None:
        """Ask for cosignatures soon, because the log has grown."""
        self._new.set()

    def hurry(self) -> None:
        """Ask for cosignatures without waiting for more leaves, because someone needs a proof."""
        self._hurried.set()
        self._new.set()

    async def cosigned(self, size: int) -> None:
        """Wait a moment for a cosigned checkpoint with at least ``size`` leaves."""
        self._awaited_proofs += 1
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_WAIT_SECONDS):
                    while (vouched := self._sequencer.witnessed) is None or vouched.checkpoint.size < size:
                        if self._cosigning < size:
                            self.hurry()
                        await self._cosigned.wait()
        finally:
            self._awaited_proofs -= 1

    async def show(self, question: Question | None = None) -> dict[str, bytes]:
        """Send the newest leaves to the connected custodians, and wait for their answers.

        Returns the statements about ``question`` that came with them, NOT VERIFIED."""
        # An earlier message may have the leaves already. The answer to a later one shows that it was handled.
        for _ in range(_SHOWINGS):
            _, asked = await self._tell(cosign=False, always=True, question=question)
            await asked.wait()
            if not asked.conflicted:
                break
        return asked.statements

    async def decide(self, question: Question | None = None) -> dict[str, bytes]:
        """Have the newest leaves cosigned now, and then :meth:`show` the cosignatures."""
        for _ in range(2):
            target, asked = await self._tell(cosign=True)
            cosigners = await self._collect(target, asked, tell=False)
            if not asked.conflicted:
                break
        if not cosigners:
            return {}
        # All custodians together decide without the witnesses, which limit how often they may be asked.
        if self.ask_independent is not None and not self._cosigned_by_all(target):
            await self.ask_independent()
        self._updates.repeat_cosignatures()
        return await self.show(question)

    def _cosigned_by_all(self, target: SignedCheckpoint) -> bool:
        """Whether the cosignatures that are passed on show custodians that all of them have cosigned ``target``."""
        lines = {}
        for name in self._fanout.links:
            newest = self._cosignatures.newest.get(name)
            # A liar could date an earlier cosignature ahead, so that this one stays its newest.
            if newest is None or newest.signed.checkpoint.size < target.checkpoint.size:
                return False
            lines[name] = newest.lines
        return len(in_step(lines, self._fanout.quorum)) == len(lines)

    async def decide_soon(self) -> bool:
        """As :meth:`decide`, but only the fastest custodians that can decide are waited for. The others get the same
        messages. Returns when the cosignatures are on their way, or False if these custodians are not enough."""
        trust = self._fanout.roster.log_trust()
        if trust is None:
            return False
        decides, quorum = trust.decides, self._fanout.quorum
        target, asked = await self._tell(cosign=True)
        lines: dict[str, tuple[NoteSignature, ...]] = {}
        looked_at: set[str] = set()

        def enough(answered: Iterable[str]) -> bool:
            """Verifies answers as they come, but no more than needed: each custodian verifies them again."""
            for name in answered:
                if name not in looked_at:
                    looked_at.add(name)
                    lines.update(self._verified(target, {name: asked.lines[name]}))
                if decides(in_step(lines, quorum)) and are_enough(lines, quorum):
                    return True
            return False

        await asked.wait_for(enough)
        await self._look_at(asked.refusals)
        if not enough(asked.lines):
            return False
        await self._publish(target, lines)
        self._updates.repeat_cosignatures()
        await self._tell(cosign=False, always=True)
        self._decided_at = time.monotonic()
        return True

    async def _after_decisions(self) -> None:
        """While decisions follow each other, they have all leaves cosigned. Another round would only delay them."""
        latest = time.monotonic() + _LONGEST_DELAY
        while (left := min(self._decided_at + 2 * self._settle, latest) - time.monotonic()) > 0:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(left):
                    await self._hurried.wait()
                    return

    async def run(self) -> None:
        """Have the log cosigned regularly, and pass copies of leaves and held requests on. Runs until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.copies.run())
            tasks.create_task(self._cosign(tasks))
            tasks.create_task(self._ask_spares())

    async def _cosign(self, tasks: asyncio.TaskGroup) -> None:
        self._started = time.monotonic()
        await self._quorum_connected()
        sooner, told = _LATE_SECONDS, -_TELL_SECONDS
        while True:
            await self._sequencer.writable()
            began = time.monotonic()
            # Verifying the cosignatures is most of the custodians' work, and a proof does not need that.
            tell = not self._hurried.is_set() or began - told >= _TELL_SECONDS
            self._new.clear()
            self._hurried.clear()
            done, self._cosigning = False, self._sequencer.latest.checkpoint.size
            with _errors_logged():
                done = await self._round(tasks, tell=tell)
                self._updates.kept_back = self._sequencer.witnessed if done and not tell else None
                await self._cosignatures.keep()
            self._cosigning = 0
            if not done:
                await asyncio.sleep(_RETRY_SECONDS)
                continue
            if tell:
                told = began
            else:
                self.poke()
            self._ready.set()
            # A custodian that was slow, or still reading, may be the one that a decision needs.
            late = any(link.connected and link.id not in self._cosigned_last for link in self._fanout.links.values())
            wait = min(sooner, self._interval) if late else self._interval
            sooner = 2 * wait if late else _LATE_SECONDS
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(wait):
                    await self._new.wait()
                    await self._pause(began)
                    await self._after_decisions()

    async def _pause(self, began: float) -> None:
        """Let more leaves come before the next round. The last one ``began`` at this time."""
        if self._fanout.running >= _BUSY:
            await asyncio.sleep(self._settle * _BUSY_SETTLE)
            return
        for _ in range(_BUSY_SETTLE):
            size = self._sequencer.latest.checkpoint.size
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._settle):
                    await self._hurried.wait()
                    await asyncio.sleep(began + _HURRY_SECONDS - time.monotonic())
            if self._hurried.is_set() or self._sequencer.latest.checkpoint.size - size < _BUSY_LEAVES:
                return

    async def _quorum_connected(self) -> None:
        """Wait until a quorum of custodians is connected, but at most 5 s after the start."""
        links = self._fanout.links
        waiting = {asyncio.create_task(link.first_stream.wait()) for link in links.values()}
        until = self._started + _START_SECONDS
        try:
            while not self._fanout.quorum.is_qualified(name for name in links if links[name].connected):
                left = until - time.monotonic()
                if left <= 0 or not waiting:
                    return
                _, waiting = await asyncio.wait(waiting, timeout=left, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in waiting:
                task.cancel()

    async def _round(self, tasks: asyncio.TaskGroup, *, tell: bool) -> bool:
        """Ask all custodians to cosign the newest checkpoint. Returns whether a quorum did.

        A slow custodian delays no proof. One of ``tasks`` still takes its cosignature, which a decision may need."""
        target, asked = await self._tell(cosign=True)

        async def collect() -> bool:
            cosigners = set[str]()
            with _errors_logged():
                cosigners = await self._collect(target, asked, tell=tell)
            return bool(cosigners)

        whole = tasks.create_task(collect())
        while True:
            await asyncio.wait([whole], timeout=_SLOW_SECONDS)
            if whole.done():
                return whole.result()
            if self._awaited_proofs and not asked.done.is_set():
                lines = self._verified(target, asked.lines)
                if are_enough(lines, self._fanout.quorum):
                    self._cosigned_last = set(lines)
                    await self._publish(target, lines)
                    return True

    async def _collect(self, target: SignedCheckpoint, asked: CosigningRound, *, tell: bool) -> set[str]:
        """Wait for all answers and publish them; with ``tell`` also to the custodians. Returns those that have
        cosigned, or none if they are no quorum."""
        await asked.wait()
        await self._look_at(asked.refusals)
        lines = self._verified(target, asked.lines)
        self._cosigned_last = set(lines)
        if not self._fanout.quorum.is_qualified(lines):
            refusals = {name: f"{error.reason}: {error.message}" for name, error in asked.refusals.items()}
            overtaken = [name for name, error in asked.refusals.items() if error.reason is Reason.LEDGER_CONFLICT]
            # Another coordinator was faster, and the next round begins where that one has ended.
            log = _log.debug if self._fanout.quorum.is_qualified([*lines, *overtaken]) else _log.warning
            log("ledger.no_quorum", size=target.checkpoint.size, cosigned=sorted(lines), refused=refusals)
            return set()
        await self._publish(target, lines)
        if tell:
            await self._tell(cosign=False)
        return set(lines)

    async def _publish(self, target: SignedCheckpoint, lines: Mapping[str, Sequence[NoteSignature]]) -> None:
        """Store a quorum's verified cosignatures, and wake the callers that wait for a proof."""
        names = chosen(lines, self._fanout.quorum)
        await self._sequencer.add_cosignatures(target, [line for name in names for line in lines[name]])
        waiting, self._cosigned = self._cosigned, asyncio.Event()
        waiting.set()

    async def _tell(
        self, *, cosign: bool, always: bool = False, question: Question | None = None
    ) -> tuple[SignedCheckpoint, CosigningRound]:
        """Send the newest checkpoint to all connected custodians, with a request to cosign it or with the
        cosignatures."""
        async with self._order:
            links = [link for link in self._fanout.links.values() if link.connected]
            await self._send_held(links)
            reported, self._ahead = self._ahead, {}
            ahead = max([0, *reported.values(), *(link.ledger_size for link in links)])
            target = bare(await self._sequencer.reach(ahead))
            for custodian, size in reported.items():
                if size <= target.checkpoint.size:
                    self._is_at(custodian, size)
            asked = CosigningRound((link.id for link in links), self._is_at)
            # Joined messages are merged.
            more = (
                b""
                if question is None
                else pb.ReleaseRequest(update=pb.CheckpointUpdate(question=question)).SerializeToString()
            )
            for link in links:
                update = await self._updates.make(link, target, cosign=cosign, beside=not cosign, always=always)
                self._send(link, replace(update, data=update.data + more), asked)
            return target, asked

    async def update_restored(self, accepted: SignedCheckpoint) -> None:
        """Show restored custodians a checkpoint of this log that another custodian has accepted.

        They need it and its leaves to return. The log may be closed until they do, and then no round of cosigning
        brings it."""
        async with self._order:
            for link in self._fanout.links.values():
                if not (link.connected and link.restored):
                    continue
                self.copies.wake(link, doubt=True)
                if link.ledger_size < accepted.checkpoint.size:
                    self._is_at(link.id, link.ledger_size)
                    self._send(
                        link,
                        await self._updates.make(link, accepted, cosign=True),
                        CosigningRound([link.id], self._is_at),
                    )

    def _send(self, link: CustodianLink, update: Update, asked: CosigningRound) -> None:
        self._sent(link, update)
        self._rounds += 1
        request_id = f"{self._prefix}-w{self._rounds}"
        if update.data:
            link.ask(request_id, pb.ReleaseRequest(request_id=request_id).SerializeToString() + update.data, asked)
        else:
            asked.answered(link.id, pb.ReleaseAnswer(), b"")

    def _is_at(self, custodian: str, ledger_size: int) -> None:
        """Note that another coordinator, or a drill's connection, has shown the custodian more of the ledger."""
        if ledger_size <= self._sequencer.latest.checkpoint.size:
            self._updates.start_from(self._fanout.links[custodian], ledger_size)
            self.copies.wake(self._fanout.links[custodian], doubt=True)
        else:
            self._ahead[custodian] = ledger_size

    def _verified(self, target: SignedCheckpoint, answers: dict[str, bytes]) -> dict[str, tuple[NoteSignature, ...]]:
        """Both signature lines of each custodian with valid cosignatures. An invalid line would make the whole note
        unusable."""
        now = int(self._clock())
        out: dict[str, tuple[NoteSignature, ...]] = {}
        for custodian, data in answers.items():
            keys = self._keys[custodian]
            try:
                note = SignedNote(target.note.text, parse_signature_lines(data, f"the cosignatures of {custodian}"))
                seen = witnessed(note, target.checkpoint, {custodian: keys}, now=now, oldest=now - CLOCK_SKEW)
            except KeyquorumError as error:
                _log.warning("ledger.invalid_cosignature", custodian=custodian, reason=str(error.reason))
                continue
            if custodian not in seen.current:
                _log.warning("ledger.invalid_cosignature", custodian=custodian, reason="missing, or its time is wrong")
                continue
            out[custodian] = tuple(line for key in keys if (line := note.signature_of(key)) is not None)
            self._cosignatures.take(custodian, seen.current[custodian], target, out[custodian])
        return out

    async def _look_at(self, refusals: dict[str, KeyquorumError]) -> None:
        """Log each alarm of a custodian once, and put it into the ledger if possible."""
        for custodian, error in refusals.items():
            evidence = error.details.get("evidence", "")
            if error.reason not in _ALARMS or (custodian, evidence) in self._alarms:
                continue
            self._alarms.add((custodian, evidence))
            _log.error("ledger.alarm", custodian=custodian, **error.as_dict())
            leaf = _alarm_entry(custodian, error, int(self._clock()))
            if leaf:
                await self._sequencer.append(leaf, b"alarm:" + hashlib.sha256(leaf).digest())


@contextlib.contextmanager
def _errors_logged() -> Iterator[None]:
    """Cosigning must go on after any error: without cosignatures, custodians stop releasing."""
    try:
        with monitored(COSIGNING):
            yield
    except KeyquorumError as error:
        _log.error("ledger.not_cosigned", reason=str(error.reason), message=error.message)
    except Exception as error:
        _log.error("ledger.internal_error", **failure(error))


def _alarm_entry(custodian: str, error: KeyquorumError, now: int) -> bytes:
    try:
        return AlarmEntry(
            alarm=error.details.get("alarm", ""),
            seat=custodian_decision_point(custodian),
            evidence_sha256=error.details.get("evidence", ""),
            time=now,
        ).to_bytes()
    except KeyquorumError:  # the details are not those of a valid alarm
        return b""
