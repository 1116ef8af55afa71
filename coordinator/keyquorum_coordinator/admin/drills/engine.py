"""Runs drills on canary keys, one at a time. Each is undone at the end, and its signed report is recorded in the
ledger.

The start of a drill is stored before the first fault is injected. While it runs, the coordinator updates its heartbeat.
If the coordinator dies, the first coordinator with the same database that notices undoes the drill
(:meth:`DrillEngine.resume`). Faults also end by themselves, after two minutes at the latest.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Final

from keyquorum_coordinator.admin.ceremonies.manager import CeremonyManager
from keyquorum_coordinator.admin.drills import store
from keyquorum_coordinator.admin.drills.ceremonial import coordinator_loss, repair, restore, rotation
from keyquorum_coordinator.admin.drills.defences import (
    check_documents,
    forged_evidence,
    missing_documents,
    revocation,
    split_view,
)
from keyquorum_coordinator.admin.drills.firmware import firmware
from keyquorum_coordinator.admin.drills.outages import custodian_loss, lying_custodian, slow_custodian
from keyquorum_coordinator.admin.drills.probing import Prober
from keyquorum_coordinator.admin.drills.rehearsal import FAULT_SECONDS, Order, Rehearsal, Tools, reinstate_everywhere
from keyquorum_coordinator.admin.keys.quorums import CertifiedEpochs
from keyquorum_coordinator.admin.revocations import RevocationsInForce
from keyquorum_coordinator.background import BackgroundTask
from keyquorum_coordinator.config import DrillSettings
from keyquorum_coordinator.custodians.fanout import Fanout
from keyquorum_coordinator.jobs.releasing.releases import ReleaseRunner
from keyquorum_coordinator.jobs.stored.store import JobStore
from keyquorum_coordinator.ledger.outbox import Outbox, request_id
from keyquorum_coordinator.ledger.sequencer import Sequencer
from keyquorum_coordinator.ledger.witnessing.cosigning import Witnesses
from keyquorum_coordinator.storage.database import Database
from keyquorum_coordinator.storage.rosters import older_rosters
from keyquorum_core.ceremony.certified import open_certificate
from keyquorum_core.crypto.keywrap import LoadedKeys
from keyquorum_core.drill_report import (
    DRILL_ID,
    FULL,
    KINDS,
    MAY_BE_SKIPPED,
    NAMES,
    DrillOutcome,
    DrillPart,
    DrillReport,
    Moment,
)
from keyquorum_core.encoding.names import KEY_ID, check
from keyquorum_core.entries.types import DrillEntry
from keyquorum_core.errors import (
    KeyquorumError,
    MalformedError,
    Reason,
    RefusedError,
    StateError,
    UnavailableError,
    failure,
)
from keyquorum_core.operators.roster import peek_roster
from keyquorum_core.policy.engine import CedarDecision
from keyquorum_core.policy.facts import JobFacts
from keyquorum_runtime.system.logs import logger
from keyquorum_runtime.system.loops import Duty, keep_running
from keyquorum_runtime.tls.pairs import TlsSource

PLAYS: Final[Mapping[str, Callable[[Rehearsal], Awaitable[None]]]] = {
    "rotation": rotation,
    "custodian-loss": custodian_loss,
    "slow-custodian": slow_custodian,
    "lying-custodian": lying_custodian,
    "repair": repair,
    "restore": restore,
    "revocation": revocation,
    "forged-evidence": forged_evidence,
    "split-view": split_view,
    "coordinator-loss": coordinator_loss,
    "firmware": firmware,
}
_DEADLINE: Final = 3.0
_READY_SECONDS: Final = 10.0
_KEPT: Final = 16
_SHOWN_SECONDS: Final = 10.0
_SHOWN_LOOK: Final = 0.1
_UNDO_PAUSE: Final = 2.0
_BEAT: Final = 2.0

_log = logger()


@dataclass(frozen=True, slots=True)
class DrillContext:
    """The parts of the coordinator that drills use. ``keys`` is the drill identity, or None. ``decide`` is the
    coordinator's policy, and ``classifications`` lists those that it names."""

    name: str
    keys: LoadedKeys | None
    settings: DrillSettings
    tls: TlsSource
    database: Database
    fanout: Fanout
    sequencer: Sequencer
    witnesses: Witnesses
    jobs: JobStore
    ceremonies: CeremonyManager
    certified: CertifiedEpochs
    revocations: RevocationsInForce
    outbox: Outbox
    decide: Callable[[JobFacts], CedarDecision]
    classifications: Callable[[], list[str]]
    clock: Callable[[], float]
    deadline: float = _DEADLINE


@dataclass(frozen=True, slots=True)
class TimelineEvent:
    """One entry in a drill's timeline. ``done`` of ``total`` kinds are finished. The last event has the signed
    ``report``."""

    drill_id: str
    moment: Moment
    done: int
    total: int
    report: bytes = b""


class _Run(BackgroundTask[TimelineEvent]):
    """A running drill and its events."""

    def __init__(self, order: Order) -> None:
        super().__init__()
        self.order = order
        self.kinds = KINDS if order.kind == FULL else (order.kind,)
        self.done = 0
        self.ending = False

    def tell(self, moment: Moment, report: bytes = b"") -> None:
        self.add(TimelineEvent(self.order.drill_id, moment, self.done, len(self.kinds), report))

    def stop(self) -> None:
        """Stop the drill, unless it is undoing its faults already."""
        if self.task is not None and not self.ending:
            self.task.cancel()


class DrillEngine:
    """The coordinator's drills: starts, follows, cancels and resumes them."""

    def __init__(self, circumstances: DrillContext) -> None:
        self._with = circumstances
        self._run: _Run | None = None
        self._runs: dict[str, _Run] = {}
        self._me = secrets.token_hex(16)
        self._taking = asyncio.Lock()
        """A drill is stored before it runs. In between, :meth:`resume` would take it for an abandoned one."""

    @property
    def settings(self) -> DrillSettings:
        return self._with.settings

    @property
    def running(self) -> str:
        """The id of the running drill, or ""."""
        return self._run.order.drill_id if self._run is not None else ""

    # -- for callers --------------------------------------------------------------------------------------------------

    async def run(self, order: Order) -> AsyncGenerator[TimelineEvent]:
        """Start a drill, or join the one with this id, and follow it to its report. It continues if the caller
        disconnects.

        Raises an error before anything is injected: ``MALFORMED``; ``CANARY`` if the key's certified policy is not for
        drills; ``UNKNOWN_KEY``; ``SIGNATURE_MISSING``, ``BULLETIN`` and others for the operators' documents; ``STATE``
        without a drill identity; ``EXISTS`` while another drill is running."""
        run = self._runs.get(order.drill_id)
        if run is None:
            run = await self._begin(order)
        async for event in run.follow():
            yield event

    async def cancel(self, drill_id: str) -> bool:
        """Stop the drill, and undo what it injected before this returns. False if it is not running."""
        run = self._run
        if run is None or run.task is None or (drill_id and run.order.drill_id != drill_id):
            return False
        await asyncio.sleep(0)  # a task that is cancelled before its first step would count as running for good
        run.stop()
        await asyncio.wait([run.task])
        return True

    async def report(self, drill_id: str) -> bytes:
        """A drill's signed report, a DSSE envelope. Raises ``NOT_FOUND``, ``STATE``."""
        return await self._with.database.read(lambda session: store.report(session, drill_id))

    async def runs(self, count: int = 50, before: str = "") -> list[store.DrillSummary]:
        """The latest drills, or those before the drill with the id ``before``, newest first."""
        return await self._with.database.read(lambda session: store.latest(session, count, before))

    async def kinds(self) -> Mapping[str, store.KindRecord]:
        """The results of each kind that has run."""
        return await self._with.database.read(store.kinds)

    async def close(self) -> None:
        """Stop and undo the running drill. Its report says ``interrupted``."""
        await self.cancel("")

    # -- beginning ----------------------------------------------------------------------------------------------------

    async def _begin(self, order: Order) -> _Run:
        keys = self._keys()
        order = await self._checked(order, keys)
        now = int(self._with.clock())
        async with self._taking:
            await self._with.database.write(lambda session: store.begin(session, order, self._me, now))
            run = self._run = self._runs[order.drill_id] = _Run(order)
        while len(self._runs) > _KEPT:
            del self._runs[next(iter(self._runs))]
        run.task = asyncio.create_task(self._drive(run, keys, now))
        return run

    def _keys(self) -> LoadedKeys:
        if self._with.keys is None:
            raise StateError(
                Reason.STATE,
                "this coordinator has no drill identity",
                expected="drill-key.json in its folder",
                next_step="Run `keyquorum-coordinator drill-key --dir DIR` and restart the coordinator. Custodians' "
                "operators then add the public file with `keyquorum-custodian owner add --canary`",
            )
        return self._with.keys

    async def _checked(self, order: Order, keys: LoadedKeys) -> Order:
        """Check an order and fill in its key. No custodian has been asked yet."""
        key_id = order.key_id or self.settings.key
        if order.kind not in NAMES or not DRILL_ID.fullmatch(order.drill_id):
            raise MalformedError(
                Reason.MALFORMED,
                "unknown kind of drill, or invalid drill id",
                expected=", ".join(NAMES),
                actual=ascii(order.kind[:40]),
            )
        if not key_id:
            raise MalformedError(
                Reason.MALFORMED,
                "a drill needs a canary key",
                expected="a key in the request, or drills.key in coordinator.toml",
            )
        check(KEY_ID, key_id, "key id")
        await self._require_canary(key_id)
        if order.revoke or order.lift:
            await self._require_documents(order, keys)
        elif order.kind == "revocation":
            raise missing_documents()
        return Order(order.drill_id, order.kind, key_id, order.revoke, order.lift, order.scheduled)

    async def _require_canary(self, key_id: str) -> None:
        """Check that the key is a canary. This uses the certificate that custodians signed under a roster of this
        cluster, and not this coordinator's own data."""
        newest = await self._with.ceremonies.key(key_id)
        present = self._with.fanout.roster
        older = await self._with.database.read(lambda session: older_rosters(session, present))
        rosters = [
            present,
            *(peek_roster(each) for each in older),
        ]
        certificate = await asyncio.to_thread(open_certificate, newest.certificate, rosters)
        if certificate.plan.key_id != key_id or not certificate.plan.policy.canary:
            raise RefusedError(
                Reason.CANARY,
                f"key {key_id} is not a canary key, so drills can't use it",
                expected="a key whose certified policy says canary",
                actual="a key whose policy does not say canary",
                next_step="Create a key for drills: keyquorum key create NAME --canary",
            )

    async def _require_documents(self, order: Order, keys: LoadedKeys) -> None:
        now = int(self._with.clock())
        both = [await asyncio.to_thread(self._with.revocations.verified, each) for each in (order.revoke, order.lift)]
        for bulletin, _ in both:
            bulletin.check_time(now)
        current = await self._with.database.read(self._with.revocations.current)
        check_documents(current, both[0][1], both[1][1], keys.identity.public.fingerprint)

    # -- driving ------------------------------------------------------------------------------------------------------

    async def _drive(self, run: _Run, keys: LoadedKeys, started: int) -> None:
        drill: Rehearsal | None = None
        log = _log.bind(drill=run.order.drill_id, kind=run.order.kind, key=run.order.key_id)
        log.warning("drill.started")
        cut = False
        try:
            tools = self._tools(keys)
            drill = Rehearsal(tools, run.order, run.tell)
            async with tools.fanout, self._beating(run.order.drill_id, run.stop):
                try:
                    await self._play(drill, run)
                except asyncio.CancelledError:
                    cut = True
                run.ending = True
                await asyncio.shield(self._finish(drill, run, keys, started, cut=cut))
            log.warning("drill.ended", outcome=run.events[-1].moment.text if run.events else "")
        except asyncio.CancelledError:
            run.error = UnavailableError(Reason.UNAVAILABLE, "the coordinator is stopping; the drill was interrupted")
        except KeyquorumError as error:
            run.error = error
            log.error("drill.not_recorded", reason=str(error.reason), message=error.message)
        except Exception as error:
            run.error = KeyquorumError(Reason.INTERNAL, "the drill stopped because of an internal error")
            log.error("drill.internal_error", **failure(error))
        finally:
            if self._run is run:
                self._run = None
            asyncio.get_running_loop().call_soon(run.wake)

    async def _play(self, drill: Rehearsal, run: _Run) -> None:
        drill.say("start", f"{run.order.kind} on key {run.order.key_id}")
        try:
            await drill.tools.fanout.ready(_READY_SECONDS)
        except TimeoutError:
            drill.say("note", "some custodians can't be reached")
        for kind in run.kinds:
            if kind in MAY_BE_SKIPPED and not run.order.lift:
                drill.skip(kind, "it needs documents that operators sign, which a schedule can't provide")
            else:
                await drill.rehearse(kind, PLAYS[kind])
            run.done += 1

    async def _finish(self, drill: Rehearsal, run: _Run, keys: LoadedKeys, started: int, *, cut: bool) -> None:
        await drill.undo()
        parts = tuple(drill.parts)
        outcome = DrillOutcome.INTERRUPTED if cut else DrillReport.outcome_of(parts)
        drill.say("done", f"{run.order.kind}: {outcome}")
        last = drill.timeline[-1]
        report = DrillReport(
            drill_id=run.order.drill_id,
            kind=run.order.kind,
            cluster=self._with.fanout.roster.cluster,
            coordinator=self._with.name,
            key_id=run.order.key_id,
            roster_sha256=self._with.fanout.roster.digest,
            started_at=started,
            duration_ms=drill.now_ms,
            outcome=outcome,
            parts=parts,
            timeline=tuple(drill.timeline),
        )
        envelope = await self._record(report, keys, undone=drill.undone)
        if not cut:
            await self._shown(report)
        run.tell(last, envelope)

    @contextlib.asynccontextmanager
    async def _beating(self, drill_id: str, lost: Callable[[], None]) -> AsyncIterator[None]:
        """Update the drill's heartbeat. ``lost`` is called if another coordinator has taken the drill over."""

        async def beat() -> None:
            mine = True
            while mine:
                await asyncio.sleep(_BEAT)
                with contextlib.suppress(
                    UnavailableError
                ):  # if this continues, another coordinator takes the drill over
                    mine = await self._still_mine(drill_id, int(self._with.clock()))
            _log.error("drill.taken_over", drill=drill_id)
            lost()

        task = asyncio.create_task(keep_running(Duty("renewing a drill's lease"), beat))
        try:
            yield
        finally:
            task.cancel()

    async def _still_mine(self, drill_id: str, now: int) -> bool:
        return await self._with.database.write(lambda session: store.beat(session, drill_id, self._me, now))

    async def _shown(self, report: DrillReport) -> None:
        """Wait up to 10 s until readers of the ledger can see the drill's leaf, because clients look for it next."""
        sequencer = self._with.sequencer
        try:
            await self._with.outbox.settle(request_id(DrillEntry.TYPE, report.drill_id))
        except KeyquorumError as error:  # the leaf stays in the outbox and is written later
            _log.warning("drill.leaf_delayed", drill=report.drill_id, reason=str(error.reason))
            return
        size = sequencer.latest.checkpoint.size
        for _ in range(round(_SHOWN_SECONDS / _SHOWN_LOOK)):
            if sequencer.witnessed is not None and sequencer.witnessed.checkpoint.size >= size:
                return
            await asyncio.sleep(_SHOWN_LOOK)

    async def _record(self, report: DrillReport, keys: LoadedKeys, *, undone: bool) -> bytes:
        envelope = await asyncio.to_thread(report.sign, keys.identity)
        now = int(self._with.clock())
        await self._with.database.write(
            lambda session: store.end(session, report, envelope, self._me, now, undone=undone)
        )
        self._with.outbox.wake()
        return envelope

    def _classifications(self) -> list[str]:
        """The classifications that a drill tries, in this order. This blocks."""
        if self.settings.classification:
            return [self.settings.classification]
        return list(dict.fromkeys(["public", *self._with.classifications()]))

    def _tools(self, keys: LoadedKeys) -> Tools:
        around = self._with
        roster = around.fanout.roster

        def links() -> Fanout:
            return Fanout(
                roster,
                around.tls,
                tunnels=around.fanout.tunnels,
                deadline=around.deadline,
                clock=around.clock,
                claim=around.fanout.claim,
            )

        def another() -> tuple[Fanout, CeremonyManager]:
            fanout = links()
            return fanout, type(around.ceremonies)(
                around.database,
                fanout,
                clock=around.clock,
                on_end=lambda _: around.outbox.wake(),
                changes=around.ceremonies.changes,
            )

        fanout = links()
        witnesses = around.witnesses.beside(fanout)
        releases = ReleaseRunner(
            fanout, around.sequencer, witnesses, around.jobs, around.database, around.certified, clock=around.clock
        )
        prober = Prober(
            keys,
            roster,
            fanout.quorum,
            releases,
            around.outbox,
            around.decide,
            self._classifications,
            around.clock,
        )
        return Tools(
            keys=keys,
            fanout=fanout,
            witnesses=witnesses,
            releases=releases,
            prober=prober,
            ceremonies=around.ceremonies,
            revocations=around.revocations,
            sequencer=around.sequencer,
            another=another,
            deadline=around.deadline,
            clock=around.clock,
        )

    # -- what a dead coordinator left ---------------------------------------------------------------------------------

    async def resume(self) -> int:
        """Undo drills of a coordinator that died or could not reach all custodians. Returns the number of drills.

        A drill that was running is reported as interrupted. Unfinished ceremonies are resumed. Raises ``STORAGE``."""
        now = int(self._with.clock())
        if not await self._with.database.read(lambda session: store.left_alone(session, self._me, now, self.running)):
            return 0
        async with self._taking:
            left = await self._with.database.write(lambda session: store.take(session, self._me, now, self.running))
        for each in left:
            try:
                async with self._beating(each.drill_id, lambda: None):
                    await self._undo(each)
            except KeyquorumError as error:  # the next call tries again
                _log.error("drill.not_undone", drill=each.drill_id, reason=str(error.reason), message=error.message)
        await self._with.ceremonies.resume()
        return len(left)

    async def _undo(self, left: store.Unfinished) -> None:
        """Lift the drill's faults at all custodians, or wait until they have ended by themselves. Then lift the
        revocation of the drill's owner, if it is still in force."""
        deadline = time.monotonic() + FAULT_SECONDS
        missed = await reinstate_everywhere(self._with.fanout, left.drill_id, left.key_id)
        while missed and time.monotonic() < deadline:
            await asyncio.sleep(_UNDO_PAUSE)
            missed = await reinstate_everywhere(self._with.fanout, left.drill_id, left.key_id, missed)
        if left.lift and await self._revoked():
            await self._with.revocations.accept(left.lift)
            await self._with.revocations.relay_once()
        if left.running:
            await self._record(self._interrupted(left), self._keys(), undone=True)
        else:
            await self._with.database.write(lambda session: store.mark_undone(session, left.drill_id))
        _log.warning("drill.undone", drill=left.drill_id, kind=left.kind, key=left.key_id, not_reached=missed)

    def _interrupted(self, left: store.Unfinished) -> DrillReport:
        text = "the drill's coordinator died; its faults were lifted"
        return DrillReport(
            drill_id=left.drill_id,
            kind=left.kind,
            cluster=self._with.fanout.roster.cluster,
            coordinator=self._with.name,
            key_id=left.key_id,
            roster_sha256=self._with.fanout.roster.digest,
            started_at=left.started_at,
            duration_ms=0,
            outcome=DrillOutcome.INTERRUPTED,
            parts=() if left.kind == FULL else (DrillPart(left.kind, 0, 0, DrillOutcome.INTERRUPTED, cause=text),),
            timeline=(Moment(0, left.kind, "note", "", text),),
        )

    async def _revoked(self) -> bool:
        current = await self._with.database.read(self._with.revocations.current)
        return current.find("owner", self._keys().identity.public.fingerprint) is not None
