"""One running drill: probes, faults, ceremonies with the canary, checks, measurements and the timeline.

A drill has its own connections to the custodians. A custodian that is silent or slow for the canary therefore does not
affect other releases. Of other keys, a drill only reads which epochs custodians report, to check that they did not
change.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import aclosing
from dataclasses import dataclass

import grpc.aio

from keyquorum_coordinator.admin.ceremonies.manager import CeremonyManager, KeyEpoch
from keyquorum_coordinator.admin.ceremonies.scheduled_plans import policy_plan, read_certificate
from keyquorum_coordinator.admin.drills.probing import CanaryProbe, Derived, Prober
from keyquorum_coordinator.admin.revocations import RevocationsInForce
from keyquorum_coordinator.custodians.fanout import Fanout
from keyquorum_coordinator.jobs.releasing.releases import ReleaseRunner
from keyquorum_coordinator.ledger.sequencer import Sequencer
from keyquorum_coordinator.ledger.witnessing.cosigning import Witnesses
from keyquorum_core.ceremony.plan import CeremonyPlan, renumbered, unsigned_plan
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.crypto.keywrap import LoadedKeys
from keyquorum_core.drill_report import (
    FULL,
    KINDS,
    MAX_CHECKS,
    MAX_MOMENTS,
    DrillCheck,
    DrillOutcome,
    DrillPart,
    Moment,
    clip,
)
from keyquorum_core.errors import KeyquorumError, Reason, StateError
from keyquorum_protos.v1 import drills_pb2 as pb
from keyquorum_runtime.rpc.errors import from_rpc_error

FAULT_SECONDS = 120
"""Faults end by themselves after this time, even if no coordinator lifts them."""
_CALL_SECONDS = 10.0
_BACK_SECONDS = 40.0
_PAUSE = 0.25
_RETRIES = 3
_MOMENTS = MAX_MOMENTS - 2 * (len(KINDS) + 1)
"""Leaves room in the report for the start and end of the drill and of each part."""


@dataclass(frozen=True, slots=True)
class Order:
    """The request for a drill. ``revoke`` and ``lift`` are the operators' documents, or empty."""

    drill_id: str
    kind: str
    key_id: str
    revoke: bytes = b""
    lift: bytes = b""
    scheduled: bool = False


@dataclass(frozen=True, slots=True)
class Tools:
    """The connections and stores that a drill uses. ``fanout``, ``witnesses``, ``releases`` and ``prober`` are the
    drill's own. The rest belongs to the coordinator.

    ``another`` makes new connections, and ceremonies that use them, as a second coordinator with the same database
    would. ``deadline`` is the limit for the drill's releases, in seconds."""

    keys: LoadedKeys
    fanout: Fanout
    witnesses: Witnesses
    releases: ReleaseRunner
    prober: Prober
    ceremonies: CeremonyManager
    revocations: RevocationsInForce
    sequencer: Sequencer
    another: Callable[[], tuple[Fanout, CeremonyManager]]
    deadline: float
    clock: Callable[[], float]


class LostError(Exception):
    """A check failed, so this kind of drill cannot continue. The check is in the report."""


class Rehearsal:
    """The state of a running drill. ``tell`` is called with each new entry of the timeline."""

    def __init__(self, tools: Tools, order: Order, tell: Callable[[Moment], None]) -> None:
        self.tools = tools
        self.order = order
        self.key_id = order.key_id
        self.quorum = tools.fanout.quorum
        self.ids = tuple(sorted(self.quorum.ids))
        self.timeline: list[Moment] = []
        self.parts: list[DrillPart] = []
        self.keys: dict[int, Derived] = {}
        """The canary's key in each epoch, from the first probe."""
        self.epoch = 0
        self._tell = tell
        self._began = time.monotonic()
        self._kind = order.kind
        self._part_began = 0
        self._checks: list[DrillCheck] = []
        self._faulted: list[str] = []
        self._detect: int | None = None
        self._recover: int | None = None
        self._mark = 0
        self._missed: list[str] = []
        self._undos: list[Callable[[], Awaitable[str]]] = []
        self._undo_lock = asyncio.Lock()

    # -- clock and timeline -------------------------------------------------------------------------------------------

    @property
    def now_ms(self) -> int:
        return round((time.monotonic() - self._began) * 1000)

    def say(self, step: str, text: str, custodian: str = "") -> None:
        """Add an entry to the timeline."""
        moment = Moment(self.now_ms, self._kind, step, custodian, clip(text))
        if len(self.timeline) < _MOMENTS or step in ("start", "done"):
            self.timeline.append(moment)
        self._tell(moment)

    def mark(self, at_ms: int | None = None) -> None:
        """Measure detection and recovery from now on, or from an earlier time."""
        self._mark = self.now_ms if at_ms is None else at_ms

    def detected(self, text: str, custodian: str = "") -> None:
        """Note the time to detect, unless it is set already."""
        if self._detect is None:
            self._detect = self.now_ms - self._mark
        self.say("detect", text, custodian)

    def recovered(self, text: str, custodian: str = "") -> None:
        """Note the time to recover, unless it is set already."""
        if self._recover is None:
            self._recover = self.now_ms - self._mark
        self.say("recover", text, custodian)

    def check(self, what: str, passed: bool, *, expected: object, actual: object) -> bool:
        """Add a check to the report. Returns whether it passed."""
        if len(self._checks) < MAX_CHECKS:
            self._checks.append(DrillCheck(clip(what), clip(str(expected)), clip(str(actual)), passed))
        elif not passed:
            self._checks[-1] = DrillCheck(clip(what), clip(str(expected)), clip(str(actual)), passed)
        self.say("check", f"{'passed' if passed else 'FAILED'}: {what}" + ("" if passed else f"; {actual}"))
        return passed

    def require(self, what: str, passed: bool, *, expected: object, actual: object) -> None:
        """Add a check to the report. If it failed, end this kind."""
        if not self.check(what, passed, expected=expected, actual=actual):
            raise LostError(what)

    # -- a part -------------------------------------------------------------------------------------------------------

    async def rehearse(self, kind: str, play: Callable[[Rehearsal], Awaitable[None]]) -> DrillPart:
        """Run one kind, undo what it injected, and check that everything is as before. Only raises if it is cancelled,
        after everything was undone."""
        self._kind, self._part_began = kind, self.now_ms
        self._checks, self._faulted, self._detect, self._recover = [], [], None, None
        self.say("start", kind)
        error: KeyquorumError | None = None
        cut = False
        try:
            before = await self._before()
            await play(self)
            await self.undo()
            await self._after(before)
        except LostError:
            pass
        except KeyquorumError as caught:
            error = caught
        except asyncio.CancelledError:
            cut = True
        finally:
            await asyncio.shield(self.undo())
        part = self._part(kind, error, cut)
        self.parts.append(part)
        self.say("done", f"{kind}: {part.outcome}" + (f", {part.cause}" if part.cause else ""))
        self._kind = self.order.kind
        if cut:
            raise asyncio.CancelledError
        return part

    def skip(self, kind: str, why: str) -> None:
        """Leave out a part of a full drill that can't run this time."""
        self._kind = kind
        self.parts.append(DrillPart(kind, self.now_ms, 0, DrillOutcome.SKIPPED, cause=clip(why)))
        self.say("note", f"skipped: {why}")
        self._kind = FULL

    def _part(self, kind: str, error: KeyquorumError | None, cut: bool) -> DrillPart:
        passed = error is None and not cut and bool(self._checks) and all(each.passed for each in self._checks)
        outcome = DrillOutcome.INTERRUPTED if cut else DrillOutcome.PASSED if passed else DrillOutcome.FAILED
        failed = next((each.what for each in self._checks if not each.passed), "")
        cause = ""
        if error is not None:
            cause = f"{error.reason}: {error.message}"
        elif cut:
            cause = "the drill was cancelled, or its coordinator was stopped"
        elif not passed:
            cause = f"failed check: {failed}" if failed else "no checks were made"
        return DrillPart(
            kind=kind,
            at_ms=self._part_began,
            duration_ms=self.now_ms - self._part_began,
            outcome=outcome,
            custodians=tuple(dict.fromkeys(self._faulted)),
            detect_ms=self._detect,
            recover_ms=self._recover,
            reason=str(error.reason) if error is not None else "",
            cause=clip(cause),
            checks=tuple(self._checks),
        )

    async def _before(self) -> dict[str, dict[tuple[str, int], str]]:
        """Check that every custodian serves before the fault. Returns the epochs of other keys that custodians hold."""
        self.epoch = (await self.newest()).epoch
        probe = await self.probe()
        self.require(
            "before: every custodian serves the canary, and its key is the same as in earlier probes",
            set(probe.served) == set(self.ids) and not probe.blamed and self.right(probe),
            expected=f"shares from {', '.join(self.ids)}, and the same key",
            actual=probe.words() + ("" if self.right(probe) else "; a different key, or none"),
        )
        return await self.others()

    async def _after(self, before: dict[str, dict[tuple[str, int], str]]) -> None:
        """Check that everything is as before the fault."""
        self.epoch = (await self.newest()).epoch
        probe = await self.until(lambda found: set(found.served) == set(self.ids) and not found.blamed)
        whole = set(probe.served) == set(self.ids) and not probe.blamed and self.right(probe)
        if whole and self._recover is None and self._faulted:
            self.recovered("every custodian serves again")
        self.check(
            "after: every custodian serves the canary, and its key is right",
            whole,
            expected=f"shares from {', '.join(self.ids)}, and the same key",
            actual=probe.words(),
        )
        after = await self.others()
        self.check(
            "other keys: custodians hold the same epochs as before",
            after == before,
            expected="no change",
            actual="no change" if after == before else self._change(before, after),
        )

    @property
    def undone(self) -> bool:
        """Whether everything that was injected is known to be undone."""
        return not self._undos and not self._missed

    @staticmethod
    def _change(before: dict[str, dict[tuple[str, int], str]], after: dict[str, dict[tuple[str, int], str]]) -> str:
        lines = []
        for name in sorted(before | after):
            old, new = before.get(name, {}), after.get(name, {})
            lines += [f"{name}: {key} epoch {epoch}" for key, epoch in sorted({*old.items()} ^ {*new.items()})][:4]
        return "; ".join(lines)

    # -- the canary ---------------------------------------------------------------------------------------------------

    async def newest(self) -> KeyEpoch:
        """The canary's newest epoch in the coordinator's database."""
        return await self.tools.ceremonies.key(self.key_id)

    async def probe(self, epoch: int = 0) -> CanaryProbe:
        """Ask for the canary's key, by default of the current epoch."""
        number = epoch or self.epoch
        found = await self.tools.prober.probe(self.key_id, number, self.keys.get(number))
        if found.key is not None and not found.blamed and number not in self.keys:
            self.keys[number] = found.key
        return found

    def right(self, probe: CanaryProbe) -> bool:
        """Whether the probe got a key, and it is the same as in the first probe of this epoch."""
        return probe.key is not None and probe.key.same(self.keys.get(probe.epoch))

    async def until(self, wanted: Callable[[CanaryProbe], bool], seconds: float = _BACK_SECONDS) -> CanaryProbe:
        """Probe until ``wanted`` returns true or time is up. Returns the last probe."""
        deadline = time.monotonic() + seconds
        while True:
            try:
                found = await self.probe()
            except KeyquorumError:
                if time.monotonic() > deadline:
                    raise
            else:
                if wanted(found) or time.monotonic() > deadline:
                    return found
            await asyncio.sleep(_PAUSE)

    def someone(self) -> str:
        """The custodian that will fail: the first of :meth:`candidates`."""
        return self.candidates()[0]

    def candidates(self) -> list[str]:
        """Custodians that may fail, because the others are still a quorum. Each drill begins with a different one."""
        spare = [name for name in self.ids if self.quorum.is_qualified(set(self.ids) - {name})]
        if not spare:
            raise StateError(
                Reason.QUORUM_RULE,
                "this drill needs a custodian that can fail, but the quorum rule requires all of them",
                expected="a quorum rule that some custodian can be missing from",
                actual=self.quorum.words(),
                next_step="Run this kind of drill with a committee that can lose a custodian",
            )
        first = int(self.order.drill_id[:8], 16) % len(spare)
        return [*spare[first:], *spare[:first]]

    async def others(self) -> dict[str, dict[tuple[str, int], str]]:
        """For each custodian, the states of the epochs of other keys that it reports."""
        await self.tools.fanout.probe_all()
        return {
            name: {where: state for where, state in link.keys.items() if where[0] != self.key_id}
            for name, link in self.tools.fanout.links.items()
        }

    # -- faults -------------------------------------------------------------------------------------------------------

    async def inject(
        self, custodian: str, fault: str, *, seconds: int = FAULT_SECONDS, delay_ms: int = 0, log_key: str = ""
    ) -> pb.FaultState:
        """Let a custodian fail for the canary. Raises its refusal."""
        self._faulted.append(custodian)
        request = pb.InjectFaultRequest(
            drill_id=self.order.drill_id,
            key_id=self.key_id,
            fault=fault,
            delay_ms=delay_ms,
            seconds=seconds,
            log_key=log_key,
        )
        link = self.tools.fanout.links[custodian]
        try:
            state = await link.canary.Inject(request, timeout=_CALL_SECONDS)
        except grpc.aio.AioRpcError as error:
            refused = from_rpc_error(error, custodian)
            if refused.reason is Reason.UNSUPPORTED:  # nothing was injected
                self._faulted.remove(custodian)
            raise refused from None
        self.say("inject", fault, custodian)
        self.mark()
        return state

    async def lift(self) -> None:
        """End all faults, and measure recovery from now on."""
        await self.undo()
        self.mark()

    def undoing(self, step: Callable[[], Awaitable[str]]) -> None:
        """Add a step that :meth:`undo` must take. It returns a text for the timeline."""
        self._undos.append(step)

    async def undo(self) -> None:
        """End all faults, and take each step from :meth:`undoing` once. Failed steps are repeated at the next call."""
        async with self._undo_lock:  # after a cancellation, an earlier call can still be running
            await self._undo()

    async def _undo(self) -> None:
        for step in list(self._undos):
            try:
                self.say("undo", await step())
                self._undos.remove(step)
            except KeyquorumError as error:
                self.say("undo", f"failed, will be repeated: {error.reason}: {error.message}")
        if self._faulted:
            missed = await reinstate_everywhere(self.tools.fanout, self.order.drill_id, self.key_id)
            self._missed = missed
            text = (
                "faults lifted" if not missed else f"not reached: {', '.join(missed)}; faults end there by themselves"
            )
            self.say("undo", text)

    # -- ceremonies ---------------------------------------------------------------------------------------------------

    async def plan(self, kind: CeremonyKind, number: int) -> CeremonyPlan:
        """The plan of a ceremony that the canary's policy orders."""
        subject = number if kind is CeremonyKind.DESTROY else (await self.newest()).epoch
        certificate = await self.tools.ceremonies.certificate(self.key_id, subject)
        return policy_plan(
            read_certificate(certificate),
            kind,
            number,
            roster_digest=self.tools.fanout.roster.digest,
            now=int(self.tools.clock()),
        )

    async def rotate(self, ceremonies: CeremonyManager | None = None) -> int:
        """Make the canary's next epoch. Returns its number. Raises the error that stopped the rotation."""
        before = await self.newest()
        plan = await self.plan(CeremonyKind.ROTATE, before.epoch + 1)
        try:
            await self.follow(plan, ceremonies)
        except KeyquorumError as error:  # a cancelled ceremony may have used this epoch number
            again = renumbered(plan, error)
            if again is None:
                raise
            await self.follow(again, ceremonies)
            return again.epoch
        return plan.epoch

    async def follow(self, plan: CeremonyPlan, ceremonies: CeremonyManager | None = None) -> None:
        """Run a ceremony to its end, and add its steps to the timeline."""
        runs = ceremonies or self.tools.ceremonies
        async with aclosing(runs.run(unsigned_plan(plan))) as steps:
            last = ""
            async for progress in steps:
                if progress.step != last:
                    last = progress.step
                    self.say("note", f"{plan.kind} of epoch {plan.epoch}: {progress.step}")

    async def destroy_older(self) -> list[int]:
        """Destroy the canary's retired epochs, so that they don't accumulate. Returns their numbers."""
        epochs = await self.tools.ceremonies.keys(self.key_id)
        gone = []
        for each in epochs:
            if each.state == "retired":
                await self.follow(await self.plan(CeremonyKind.DESTROY, each.epoch))
                self.keys.pop(each.epoch, None)
                gone.append(each.epoch)
        return gone

    async def described(
        self, wanted: Callable[[dict[str, str]], bool], seconds: float, epoch: int = 0
    ) -> dict[str, str]:
        """Ask custodians for their epochs until ``wanted`` returns true for the canary's states by custodian, or time
        is up."""
        deadline = time.monotonic() + seconds
        where = (self.key_id, epoch or self.epoch)
        while True:
            await self.tools.fanout.probe_all()
            states = {name: link.keys.get(where, "") for name, link in self.tools.fanout.links.items()}
            if wanted(states) or time.monotonic() > deadline:
                return states
            await asyncio.sleep(_PAUSE)


async def reinstate_everywhere(fanout: Fanout, drill_id: str, key_id: str, names: Iterable[str] = ()) -> list[str]:
    """End a drill's faults at all custodians, or at ``names``. Returns the custodians that can't be reached.
    Idempotent."""
    request = pb.LiftFaultRequest(drill_id=drill_id, key_id=key_id)

    async def lift(name: str) -> str:
        for attempt in range(_RETRIES):
            try:
                await fanout.links[name].canary.Lift(request, timeout=_CALL_SECONDS)
            except grpc.aio.AioRpcError as error:
                if isinstance(from_rpc_error(error, name), StateError):  # another drill's fault: this one's has ended
                    return ""
                await asyncio.sleep(_PAUSE * attempt)
            except KeyquorumError:
                await asyncio.sleep(_PAUSE)
            else:
                return ""
        return name

    found = await asyncio.gather(*map(lift, names or fanout.links))
    return sorted(filter(None, found))
