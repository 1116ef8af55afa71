"""Starts ceremonies without an operator: due rotations, repairs of stale custodians, erasure of retired epochs.

The coordinator does not decide when they are due. The operators signed a policy into the key's plan, and custodians
refuse a ceremony that comes too early. A failed attempt is repeated with longer and longer pauses, up to an hour.

Each custodian's return, each custodian's repairs, and the keys' schedule have a task of their own. A round starts those
that are not running, so a slow custodian holds up neither the others' repairs nor the next round.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Hashable, Sequence
from contextlib import aclosing, nullcontext
from functools import partial
from operator import attrgetter

import grpc.aio
from sqlalchemy.orm import Session

from keyquorum_coordinator.admin.ceremonies.learning import Learning
from keyquorum_coordinator.admin.ceremonies.lost_epochs import LostEpochs
from keyquorum_coordinator.admin.ceremonies.manager import CeremonyManager, KeyEpoch, Spared, nothing_spared
from keyquorum_coordinator.admin.ceremonies.scheduled_plans import CertifiedEpoch, policy_plan, read_certificate
from keyquorum_coordinator.custodians.fanout import Fanout
from keyquorum_coordinator.data import stored_results
from keyquorum_coordinator.data.notices import NoticeRelay
from keyquorum_coordinator.data.retained_headers import is_needed_by_a_service
from keyquorum_coordinator.ledger.restoring.rejoin import RejoinRelay
from keyquorum_coordinator.pacing import Pacer
from keyquorum_coordinator.storage.database import Database, KeyRow, RosterRow, StaleRow
from keyquorum_coordinator.storage.rosters import older_rosters
from keyquorum_core.ceremony.plan import CeremonyPlan, renumbered, unsigned_plan
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.errors import KeyquorumError, Reason, StateError, UnavailableError, failure
from keyquorum_core.migration.signed_notices import lost_keepers
from keyquorum_core.operators.roster import peek_roster
from keyquorum_protos.v1 import custodian_pb2 as pb
from keyquorum_runtime.rpc.retry import Backoff
from keyquorum_runtime.system.logs import logger
from keyquorum_runtime.system.loops import Duty, note_crash
from keyquorum_runtime.waiting import end_tasks

_FIRST_PAUSE = 30.0
_LONGEST_PAUSE = 3600.0
_ACTIVATE_TIMEOUT = 30.0
_MAX_WAITING = 16  # ceremonies of one kind

MAINTAINING = Duty("rotating, repairing and erasing keys")
_log = logger()


class Tending:
    """Maintains all keys. :meth:`look` does one round, :meth:`forever` repeats it.

    ``clock`` returns unix seconds. ``spared`` returns the keys that a drill uses now. Their epochs are not rotated or
    destroyed here. ``pacer`` slows down the reading of all certificates after a start."""

    def __init__(
        self,
        database: Database,
        fanout: Fanout,
        ceremonies: CeremonyManager,
        lost: LostEpochs,
        *,
        every: float = 10.0,
        clock: Callable[[], float] = time.time,
        spared: Spared = nothing_spared,
        pacer: Pacer | None = None,
    ) -> None:
        self._database = database
        self._fanout = fanout
        self._ceremonies = ceremonies
        self._every = every
        self._clock = clock
        self._spared = spared
        self._pacer = pacer or Pacer()
        self.notices = NoticeRelay(database, fanout)
        self._kept: set[tuple[str, int]] = set()
        """Epochs that are kept because owners depend on them. Each was logged."""
        self._left_to_operators: set[tuple[str, int]] = set()
        self._vouching = RejoinRelay(fanout, self._now)
        self._learning = Learning(database, fanout, ceremonies, lost, self._now, self._attempt)
        self._wake = asyncio.Event()
        self._certificates: dict[str, CertifiedEpoch] = {}
        self._active: dict[tuple[str, int], float] = {}
        """When this coordinator first knew each active epoch."""
        self._mended: dict[tuple[str, int, str], float] = {}
        """When each custodian was last repaired. Its earlier reports are out of date."""
        self._pauses: dict[Hashable, tuple[float, Backoff]] = {}
        self._unapproved: list[CeremonyPlan] = []
        """The ceremonies that had to wait for an admin."""
        self._ordering: set[tuple[CeremonyKind, str]] = set()
        """Kind and target of the ceremonies that tasks follow now."""
        self._tasks: dict[Hashable, asyncio.Task[None]] = {}

    def wake(self) -> None:
        """Start the next round now."""
        self.notices.changed()
        self._wake.set()

    async def forever(self) -> None:
        while True:
            self._wake.clear()
            try:
                await self.look(wait=0)
            except KeyquorumError as error:
                _log.error("maintenance.failed", reason=str(error.reason), message=error.message)
            try:
                async with asyncio.timeout(self._every):
                    await self._wake.wait()
            except TimeoutError:
                continue

    async def look(self, wait: float = 10.0) -> None:
        """Do one round: first update the list of epochs, then start what is due. Work that takes more than ``wait``
        seconds continues in the background."""
        returning = self._vouching.waiting()
        for name in returning:
            self._start(("restored", name), partial(self._attempt, ("restored", name), partial(self._vouch, name)))
        await self._learning.learn()
        epochs = await self._notice(await self._ceremonies.keys())  # learning takes time
        await self._attempt("resume", self._resume)
        for name in sorted(set(returning).union(*(each.stale for each in epochs))):
            self._start(("repairs", name), partial(self._repair_all, name))
        self._start("verify", self._verify_certificates)
        self._start("schedule", self._follow_schedule)
        await asyncio.wait(self._tasks.values(), timeout=wait)

    async def close(self) -> None:
        """End the work that rounds have started."""
        await end_tasks(self._tasks.values())

    def _start(self, what: Hashable, work: Callable[[], Awaitable[None]]) -> None:
        """Run ``work`` in a task, unless that of an earlier round still runs."""

        async def logged() -> None:
            try:
                await work()
            except Exception as error:
                _log_failure(what, error)

        if what not in self._tasks or self._tasks[what].done():
            self._tasks[what] = asyncio.create_task(logged())

    # -- what is due --------------------------------------------------------------------------------------------------

    async def _verify_certificates(self) -> None:
        if await self._learning.verify_stored(self._pacer):
            self._certificates.clear()  # a repair may have read a false one

    async def _follow_schedule(self) -> None:
        await asyncio.wait([self._tasks["verify"]])  # a false certificate could have another schedule
        epochs = await self._ceremonies.keys()
        newest = {each.key_id: each.epoch for each in reversed(epochs)}
        drilled = await self._spared()
        for each in epochs:
            if each.key_id in drilled:
                continue
            if each.state == "active" and newest[each.key_id] == each.epoch:
                await self._attempt(("rotate", each.key_id, each.epoch), partial(self._rotate, each))
            if each.state == "retired":
                await self._attempt(("destroy", each.key_id, each.epoch), partial(self._retire, each))

    async def _repair_all(self, name: str) -> None:
        if ("restored", name) in self._tasks:  # it takes part in no ceremony before it has rejoined
            await asyncio.wait([self._tasks["restored", name]])
        for each in await self._ceremonies.keys():
            if name in each.stale and each.state != "destroyed":
                which = each.key_id, each.epoch, name
                self._mended[which] = math.inf  # a round during the repair must not find the same loss again
                await self._attempt(("repair", *which), partial(self._repair, each, name))
                self._mended[which] = self._clock()

    async def _rotate(self, epoch: KeyEpoch) -> None:
        plan = await self._scheduled_plan(epoch)
        due = plan.policy.rotate_after_seconds
        if due and self._now() >= plan.created_at + due and plan.quorum == self._fanout.quorum:
            await self._order(epoch, CeremonyKind.ROTATE, epoch.epoch + 1)

    async def _retire(self, epoch: KeyEpoch) -> None:
        """Destroy a retired epoch if its policy has a retention time, and nothing has needed it for that long."""
        policy = (await self._scheduled_plan(epoch)).policy
        if policy.retain_seconds is None or self._now() < epoch.retired_at + policy.retain_seconds:
            return
        if await self._ceremonies.has_jobs(epoch.key_id, epoch.epoch):
            return
        if await self._database.read(partial(is_needed_by_a_service, epoch.key_id, epoch.epoch, self._now())):
            return
        if policy.canary or not (
            await self._needed(epoch, policy.retain_seconds) or await self._may_lack_notices(epoch)
        ):
            await self._order(epoch, CeremonyKind.DESTROY, epoch.epoch)

    async def _may_lack_notices(self, epoch: KeyEpoch) -> bool:
        """Whether registrations from before the upgrade may be lost. Custodians would refuse the erasure then."""
        roster, where = self._fanout.roster, (epoch.key_id, epoch.epoch)
        if where not in self._left_to_operators:
            made_under = (await self._certified(epoch)).plan.roster_digest
            stored = await self._database.read(lambda session: older_rosters(session, roster, made_under))
            earlier = {each.digest: each for each in map(peek_roster, stored)}
            if gone := lost_keepers(roster, made_under, earlier.get):
                self._left_to_operators.add(where)
                _log.warning("key.not_erased", key=epoch.key_id, epoch=epoch.epoch, notices_lost_at=gone)
        return where in self._left_to_operators

    async def _needed(self, epoch: KeyEpoch, retention: int) -> bool:
        """Whether owners depend on the epoch, or have done so within the last ``retention`` seconds."""
        where = epoch.key_id, epoch.epoch
        try:
            report = await self.notices.report()
        except UnavailableError:  # an erasure needs every custodian anyway
            return True
        needed = [
            each
            for each in report.dependents
            if (each.key_id, each.epoch) == where and (each.files or each.jobs or each.keep_until > self._now())
        ]
        if needed and where not in self._kept:
            self._kept.add(where)
            files = sum(each.files for each in needed)
            _log.warning("key.not_erased", key=epoch.key_id, epoch=epoch.epoch, owners=len(needed), files=files)
        if needed:
            return True
        # The report can be some seconds old, and custodians do not know of jobs.
        if await self._database.read(partial(stored_results.need_epoch, *where)):
            return True
        deleted_at = await self._database.read(partial(stored_results.vacated_at, *where))
        return self._now() < max(deleted_at, report.vacated.get(where, 0)) + retention

    async def _repair(self, epoch: KeyEpoch, name: str) -> None:
        """Repair a stale custodian. If it signed the certificate, it only missed the end: activate the epoch there.

        If the custodian reports that it holds the epoch, an earlier repair succeeded and its answer was lost.
        """
        link = self._fanout.links.get(name)
        if link is None or not link.connected:
            return
        if (epoch.key_id, epoch.epoch) in link.keys:
            await self._not_stale(epoch, name)
            return
        if name in (await self._certified(epoch)).signers:
            envelope = await self._ceremonies.certificate(epoch.key_id, epoch.epoch)
            request = pb.ActivateRequest(ceremony_id=epoch.ceremony_id, certificate=envelope)
            try:
                await link.ceremonies.Activate(request, timeout=_ACTIVATE_TIMEOUT)
            except (grpc.aio.AioRpcError, KeyquorumError):
                pass
            else:
                await self._not_stale(epoch, name)
                return
        if not await self._has_new_keys(epoch, name):
            await self._order(epoch, CeremonyKind.REPAIR, epoch.epoch, target=name)

    async def _has_new_keys(self, epoch: KeyEpoch, name: str) -> bool:
        """Whether the epoch was certified with other keys of this custodian. Only operators can give it seeds then."""
        made_under = (await self._certified(epoch)).plan.roster_digest
        row = await self._database.read(lambda session: session.get(RosterRow, made_under))
        earlier = peek_roster(row.envelope).custodians if row is not None else ()
        return any(each.id == name and not self._fanout.roster.custodian(name).has_keys_of(each) for each in earlier)

    async def _order(self, epoch: KeyEpoch, kind: CeremonyKind, number: int, target: str = "") -> None:
        """Start a ceremony that the key's policy orders. Custodians check the plan."""
        self._unapproved = [each for each in self._unapproved if each in self._ceremonies.driven]
        # By target, because a custodian could hold up the others' repairs with one of its own.
        waiting = {each.target: each for each in self._unapproved if each.kind is kind}
        if target in waiting and waiting[target].key_id == epoch.key_id:
            raise _waits(waiting[target])
        # Ceremonies that wait must not take all places from those of the operators.
        busy = {name for each, name in self._ordering if each is kind}.union(waiting)
        if target in busy or len(busy) >= _MAX_WAITING:
            return
        self._ordering.add((kind, target))
        try:
            await self._plan_and_follow(epoch, kind, number, target)
        finally:
            self._ordering.discard((kind, target))

    async def _plan_and_follow(self, epoch: KeyEpoch, kind: CeremonyKind, number: int, target: str) -> None:
        plan = policy_plan(
            await self._certified(epoch),
            kind,
            number,
            roster_digest=self._fanout.roster.digest,
            now=self._now(),
            target=target,
        )
        if kind is CeremonyKind.REPAIR:
            # A repair that was resumed after a restart can still run, or have ended during this round.
            plan = next((each for each in self._ceremonies.driven if _is_same_order(each, plan)), plan)
            if target not in (await self._ceremonies.key(epoch.key_id, epoch.epoch)).stale:
                return
        try:
            await self._follow(plan)
        except KeyquorumError as error:
            again = renumbered(plan, error)
            if again is None:
                raise
            await self._follow(again)

    async def _follow(self, plan: CeremonyPlan) -> None:
        async with aclosing(self._ceremonies.run(unsigned_plan(plan))) as steps:
            async for progress in steps:
                # One custodian could hold up all repairs and returns for a week. The ceremony goes on by itself.
                if progress.waiting:
                    self._unapproved.append(plan)
                    raise _waits(plan)

    async def _resume(self) -> None:
        await self._ceremonies.resume()

    async def _not_stale(self, epoch: KeyEpoch, name: str) -> None:
        def work(session: Session) -> None:
            row = session.get(StaleRow, (epoch.key_id, epoch.epoch, name))
            if row is not None:
                session.delete(row)

        await self._database.write(work)

    async def _notice(self, epochs: Sequence[KeyEpoch]) -> Sequence[KeyEpoch]:
        """Find custodians that lost an active epoch: they should hold it, and report that they don't. They are stale
        from now on. Reports from before this coordinator knew the epoch are ignored."""
        now = self._clock()
        active = {(each.key_id, each.epoch): each for each in epochs if each.state == "active"}
        self._active = {where: self._active.get(where, now) for where in active}
        lost = [
            (each, link.id)
            for where, each in active.items()
            for link in self._fanout.links.values()
            if link.held_at > max(self._active[where], self._mended.get((*where, link.id), 0.0))
            and where not in link.keys
            and link.id not in each.stale
            and link.id in (await self._certified(each)).plan.quorum.ids
        ]
        if not lost:
            return epochs
        since = int(now)

        def work(session: Session) -> None:
            for each, name in lost:
                cause = "the custodian reports that it no longer holds the epoch"
                session.merge(StaleRow(key_id=each.key_id, epoch=each.epoch, custodian=name, since=since, cause=cause))

        await self._database.write(work)
        for each, name in lost:
            _log.warning("key.seeds_lost", key=each.key_id, epoch=each.epoch, custodian=name)
        return await self._ceremonies.keys()

    async def _vouch(self, name: str) -> None:
        """Help a restored custodian to rejoin, and record which epochs it lacks."""
        lacking = await self._vouching.vouch(name)
        if not lacking:
            return
        now = self._now()
        # A liar can name any text and any number.
        known = {(each.key_id, each.epoch) for each in await self._ceremonies.keys()}

        def work(session: Session) -> None:
            for key_id, number in known.intersection(lacking):
                row = session.get(KeyRow, (key_id, number))
                if row is not None and row.state != "destroyed":
                    cause = "the epoch is newer than the backup from which the custodian was restored"
                    session.merge(StaleRow(key_id=key_id, epoch=number, custodian=name, since=now, cause=cause))

        await self._database.write(work)

    # -- patience -----------------------------------------------------------------------------------------------------

    async def _attempt(self, what: Hashable, work: Callable[[], Awaitable[None]]) -> None:
        """Run ``work``, unless it failed recently. A failure is logged, and doubles the pause before the next
        attempt."""
        until, backoff = self._pauses.get(what) or (0.0, Backoff(first=_FIRST_PAUSE, longest=_LONGEST_PAUSE))
        if time.monotonic() < until:
            return
        try:
            await work()
        except Exception as error:
            self._pauses[what] = (time.monotonic() + backoff.next_pause(), backoff)
            _log_failure(what, error)
        else:
            self._pauses.pop(what, None)

    async def _scheduled_plan(self, epoch: KeyEpoch) -> CeremonyPlan:
        """The plan of an epoch. After a start, the schedule reads those of all epochs, and callers go first."""
        is_known = epoch.ceremony_id in self._certificates
        async with nullcontext() if is_known else self._pacer.step():
            return (await self._certified(epoch)).plan

    async def _certified(self, epoch: KeyEpoch) -> CertifiedEpoch:
        known = self._certificates.get(epoch.ceremony_id)
        if known is None:
            envelope = await self._ceremonies.certificate(epoch.key_id, epoch.epoch)
            known = self._certificates[epoch.ceremony_id] = await asyncio.to_thread(read_certificate, envelope)
        return known

    def _now(self) -> int:
        return int(self._clock())


def _log_failure(what: Hashable, error: Exception) -> None:
    if isinstance(error, KeyquorumError):
        _log.warning("maintenance.postponed", what=str(what), reason=str(error.reason), message=error.message)
    else:
        _log.error("maintenance.internal_error", what=str(what), **failure(error))
        note_crash(MAINTAINING, error)


def _is_same_order(running: CeremonyPlan, new: CeremonyPlan) -> bool:
    order = attrgetter("kind", "key_id", "epoch", "target", "ordered_by", "roster_digest")
    return order(running) == order(new)


def _waits(plan: CeremonyPlan) -> StateError:
    return StateError(Reason.APPROVAL, f"ceremony {plan.ceremony_id} waits for a custodian's admin")
