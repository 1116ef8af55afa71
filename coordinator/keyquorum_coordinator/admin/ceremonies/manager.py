"""Starts, follows, resumes, lists and cancels ceremonies.

Plans come from operators, or from a key's own policy. The drivers are in ``make``, ``rebuild`` and ``destroy``. A
ceremony continues when its caller disconnects, after this process was killed and restarted, and when another
coordinator takes over.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from sqlalchemy import func, select
from sqlalchemy.orm import Session

from keyquorum_coordinator.admin.ceremonies.destroy import DestroyDriver
from keyquorum_coordinator.admin.ceremonies.driver import ENDED, CeremonyDriver, CeremonyProgress, OvertakenError
from keyquorum_coordinator.admin.ceremonies.make import MakeDriver
from keyquorum_coordinator.admin.ceremonies.rebuild import RebuildDriver
from keyquorum_coordinator.admin.ceremonies.takeover import Takeover
from keyquorum_coordinator.background import BackgroundTask
from keyquorum_coordinator.custodians.fanout import Fanout
from keyquorum_coordinator.data import catalogue, stored_results
from keyquorum_coordinator.jobs.stored.states import UNFINISHED
from keyquorum_coordinator.ledger.changes import ChangeRecorder
from keyquorum_coordinator.storage.database import CeremonyReceiptRow, CeremonyRow, Database, JobRow, KeyRow, StaleRow
from keyquorum_coordinator.storage.errors import load_error
from keyquorum_coordinator.storage.plain_sql import SqlTransaction, within
from keyquorum_coordinator.storage.rosters import keep_roster, later_digests
from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.ceremony.plan import PLAN_TYPE, SHORT_PLAN, CeremonyPlan, OrderedPlan, check_plan, open_plan
from keyquorum_core.ceremony.states import MAKING, PHASES, POSITIONS, CeremonyKind, CeremonyStep
from keyquorum_core.changes.statement import Question
from keyquorum_core.crypto.signing import peek_payload
from keyquorum_core.encoding.names import MAX_INTEGER
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, StateError, UnavailableError, failure
from keyquorum_runtime.system.logs import logger

Spared = Callable[[], Awaitable[Collection[str]]]
"""Returns the keys for which only a drill may start or resume ceremonies now."""

_MAX_RUNNING = 32
_LONG_RETENTION = 3600  # seconds
_OVERTAKEN_PAUSE = 0.5
_NOTICEABLE = 0.2  # seconds
_RUNNING: Final = tuple(step for step in CeremonyStep if step not in ENDED)

_BEGUN: Final = "SELECT plan, step, certificate, error FROM ceremonies WHERE ceremony_id = ?"
_BEGIN: Final = """
INSERT INTO ceremonies (ceremony_id, number, kind, plan, key_id, epoch, step, created_at, updated_at)
VALUES (?, (SELECT coalesce(max(number), 0) + 1 FROM ceremonies), ?, ?, ?, ?, ?, ?, ?)
"""
_OTHERS: Final = "SELECT ceremony_id, kind, step FROM ceremonies WHERE key_id = ? AND epoch = ? AND step <> 'cancelled'"
_MADE: Final = "SELECT 1 FROM keys WHERE key_id = ? AND epoch = ?"
_EPOCH: Final = """
SELECT key_id, epoch, state, certificate, ceremony_id, created_at, coalesce(retired_at, 0), coalesce(ended_at, 0),
    certificate_sha256
FROM keys WHERE key_id = ? AND epoch BETWEEN ? AND ? ORDER BY epoch DESC LIMIT 1
"""
_LACKING: Final = "SELECT custodian FROM stale_custodians WHERE key_id = ? AND epoch = ? ORDER BY custodian"

_DRIVERS: Final[Mapping[CeremonyKind, type[CeremonyDriver]]] = {
    CeremonyKind.GENERATE: MakeDriver,
    CeremonyKind.ROTATE: MakeDriver,
    CeremonyKind.REPAIR: RebuildDriver,
    CeremonyKind.REPLACE: RebuildDriver,
    CeremonyKind.DESTROY: DestroyDriver,
}
_log = logger()


async def nothing_spared() -> Collection[str]:
    return ()


@dataclass(frozen=True, slots=True)
class KeyEpoch:
    """A key epoch with a complete certificate. Times are unix seconds. ``stale`` has the custodians known to lack it.

    ``certificate`` is empty unless the caller asked for certificates, because they can be megabytes long."""

    key_id: str
    epoch: int
    state: str
    certificate: bytes
    ceremony_id: str
    created_at: int
    retired_at: int = 0
    ended_at: int = 0
    stale: tuple[str, ...] = ()
    certificate_sha256: str = ""
    """The digest of the certificate's payload. Empty if a coordinator of the first release stored the epoch."""


@dataclass(frozen=True, slots=True)
class StoredCeremony:
    """A stored ceremony, for people to read. ``waiting`` has the custodians whose operators must approve. ``error``
    says why the ceremony was cancelled, or why it has stopped. ``receipts`` has DSSE envelopes by custodian."""

    ceremony_id: str
    kind: str
    key_id: str
    epoch: int
    step: str
    present: tuple[str, ...]
    waiting: tuple[str, ...]
    error: KeyquorumError | None
    plan: bytes
    created_at: int
    updated_at: int
    receipts: Mapping[str, bytes]
    number: int
    """The position in the order in which ceremonies began."""


class _Run(BackgroundTask[CeremonyProgress]):
    """A ceremony that this coordinator is driving."""

    def __init__(self, plan: CeremonyPlan, plan_envelope: bytes, question: Question | None) -> None:
        super().__init__()
        self.plan = plan
        self.question = question
        self.plan_envelope = plan_envelope
        self.watched = False
        """Whether a follower wants every report."""

    @property
    def is_erasing(self) -> bool:
        return bool(self.events) and self.events[-1].step is CeremonyStep.ERASE

    def add(self, event: CeremonyProgress) -> None:
        self.events.append(event)
        if self.watched or event.is_news:
            self.wake()


class CeremonyManager:
    """All ceremonies and key epochs of this coordinator.

    ``clock`` returns unix seconds. ``on_end`` is called after a ceremony has ended and its leaf is in the outbox. It is
    told whether a repair or erasure may be due now.

    ``spared`` returns the keys whose ceremonies are not resumed now, because a drill rehearses that."""

    def __init__(
        self,
        database: Database,
        fanout: Fanout,
        *,
        clock: Callable[[], float] = time.time,
        on_end: Callable[[bool], None] = lambda leaves_work: None,
        spared: Spared = nothing_spared,
        changes: ChangeRecorder,
    ) -> None:
        self.changes = changes
        self._spared = spared
        self._database = database
        self._fanout = fanout
        self._clock = clock
        self._on_end = on_end
        self._takeover = Takeover(database, clock)
        self._runs: dict[str, _Run] = {}
        self._all: tuple[object, Sequence[KeyEpoch]] = (None, ())

    # -- keys ---------------------------------------------------------------------------------------------------------

    async def keys(
        self,
        key_id: str = "",
        *,
        certificates: bool = False,
        newest: bool = False,
        after: tuple[str, int] | None = None,
        limit: int | None = None,
    ) -> Sequence[KeyEpoch]:
        """All epochs, the epochs of one key, or the newest epoch of each key. Sorted by key id, newest epoch
        first. Certificates are only read if ``certificates`` is true. With ``after``, the list continues after this key
        id and epoch. Without arguments, the result is the same object until something has changed."""
        wanted = _Wanted(key_id, certificates, newest, after, limit)
        if wanted != _ALL:
            return await self._database.read(partial(_epochs, wanted))

        def work(session: Session) -> tuple[object, Sequence[KeyEpoch]]:
            state = _state(session)
            return self._all if state == self._all[0] else (state, _epochs(wanted, session))

        self._all = await self._database.read(work)
        return self._all[1]

    async def certificate(self, key_id: str, epoch: int) -> bytes:
        """The certificate of an epoch. Raises :class:`StateError` (``UNKNOWN_KEY``)."""
        row = await self._database.read(lambda session: session.get(KeyRow, (key_id, epoch)))
        if row is None:
            raise StateError(Reason.UNKNOWN_KEY, "no such epoch", actual=f"{key_id[:64]} epoch {epoch}")
        return row.certificate

    async def key(self, key_id: str, epoch: int = 0) -> KeyEpoch:
        """One epoch of a key, by default the newest. Raises :class:`StateError` (``UNKNOWN_KEY``, ``EPOCH``)."""
        found = await self._database.read_plain(partial(_one_epoch, key_id, epoch))
        if found is not None:
            return found
        known = await self.keys(key_id) if epoch and key_id else []
        if not known:
            names = ", ".join(each.key_id for each in await self.keys(newest=True, limit=10)) or "a created key"
            advice = "`keyquorum key list` shows all keys. Operators add one with `keyquorum key create`."
            raise StateError(Reason.UNKNOWN_KEY, "no such key", expected=names, actual=key_id[:64], next_step=advice)
        raise StateError(
            Reason.EPOCH,
            f"key {key_id} has no such epoch",
            expected=", ".join(str(each.epoch) for each in known)[:200],
            actual=epoch,
        )

    # -- ceremonies ---------------------------------------------------------------------------------------------------

    async def records(
        self, key_id: str = "", *, running: bool = False, before: int = 0, limit: int = 1000
    ) -> list[StoredCeremony]:
        """The ceremonies of all keys or of one, newest first. With ``running``, only those that have not ended, without
        receipts. With ``before``, only those with a smaller number."""
        return await self._database.read(lambda session: _records(session, key_id, running, before, limit))

    async def run(
        self, plan_envelope: bytes, question: Question | None = None, *, brief: bool = False, silent: bool = False
    ) -> AsyncGenerator[CeremonyProgress]:
        """Start, resume or join the ceremony of a plan, and follow it to its end.

        Raises the error that stopped it, with custodian, step and cause. An invalid plan is refused before custodians
        are asked. If the key's policy orders the plan, custodians check that it is due. Such a plan erases no epoch
        of an unfinished job, a stored data set or a service (``KEY_STATE``).

        If this call starts the ceremony, custodians answer ``question`` when they have activated a new epoch. ``brief``
        leaves out the reports about single custodians that another report follows at once, and ``silent`` all that only
        show progress.
        """
        short = len(plan_envelope) <= SHORT_PLAN
        ordered = self._open_plan(plan_envelope) if short else await asyncio.to_thread(self._open_plan, plan_envelope)
        plan = ordered.plan
        run = self._runs.get(plan.ceremony_id)
        if run is None:
            # A thief of an operator's TLS key can send a plan without signatures.
            if plan.kind is CeremonyKind.DESTROY and not ordered.signers:
                await self._require_unused(plan.key_id, plan.epoch)
            # An erasure waits for every custodian and cannot be cancelled, so a silent one could take all places.
            erasing = sum(each.is_erasing for each in self._runs.values())
            if self.running - erasing >= _MAX_RUNNING:
                raise RefusedError(
                    Reason.QUOTA, "too many ceremonies at the same time", expected=f"at most {_MAX_RUNNING}"
                )
            new, finished = await self._enter(plan, plan_envelope)
            if finished is not None:
                yield finished
                return
            run = self._runs.get(plan.ceremony_id) or self._start(plan, plan_envelope, question, new=new)
        if run.plan_envelope != plan_envelope:
            self._check_same(plan, run.plan_envelope)
        run.watched |= not silent
        async for progress in run.follow():
            if silent and not progress.is_news:
                continue
            if not (brief and progress.custodian) or await run.stays_last(progress, _NOTICEABLE):
                yield progress

    async def _require_unused(self, key_id: str, epoch: int) -> None:
        """Custodians know no jobs, and no data set or service whose registration is missing."""
        is_stored = await self._database.read(partial(catalogue.needs_epoch, key_id, epoch))
        if not is_stored and not await self._database.read(partial(stored_results.need_epoch, key_id, epoch)):
            return
        # An owner could fail every drill by naming the canary. The plan's own policy is only the caller's word.
        certificate = await asyncio.to_thread(peek_certificate, await self.certificate(key_id, epoch))
        if certificate.plan.policy.canary:
            return
        users = "stored data sets or services" if is_stored else "unfinished jobs or stored results"
        raise StateError(
            Reason.KEY_STATE,
            f"{users} still need epoch {epoch} of key {key_id}",
            next_step="Wait until their owners have moved or deleted them, or use `keyquorum key destroy`.",
        )

    async def has_jobs(self, key_id: str, epoch: int) -> bool:
        """Whether a job of this epoch has not ended."""
        query = select(JobRow.job_id).filter_by(key_id=key_id, epoch=epoch).where(JobRow.state.in_(UNFINISHED))
        return await self._database.read(lambda session: session.scalar(query.limit(1))) is not None

    async def resume(self, key_id: str = "") -> int:
        """Resume the unfinished ceremonies that no coordinator drives, or all of one key. Returns how many."""
        columns = CeremonyRow.plan, CeremonyRow.kind, CeremonyRow.step, CeremonyRow.updated_at
        query = select(*columns).where(CeremonyRow.step.in_(_RUNNING)).order_by(CeremonyRow.number)
        if key_id:
            query = query.where(CeremonyRow.key_id == key_id)
        rows = await self._database.read(lambda session: session.execute(query).all())
        plans = [row.plan for row in rows if key_id or self._takeover.is_due(row.kind, row.step, row.updated_at)]
        # Read after the plans, because a drill is stored before its ceremonies.
        spared = await self._spared() if plans else ()
        later = await self._database.read(partial(later_digests, current=self._fanout.roster)) if plans else set()
        count = 0
        for envelope in plans:
            try:
                plan = _stored_plan(envelope)
            except KeyquorumError as error:  # for example because a later release has stored it
                _log.error("ceremony.not_resumed", reason=str(error.reason))
                continue
            # With its older roster, this coordinator would ask the wrong custodians, and then cancel the ceremony.
            if plan.roster_digest in later:
                continue
            if plan.ceremony_id not in self._runs and plan.key_id not in spared:
                self._start(plan, envelope)
                count += 1
        return count

    async def cancel(self, ceremony_id: str, why: str = "") -> StoredCeremony:
        """Cancel a ceremony here and at every custodian. Raises ``NOT_FOUND``, or ``STATE`` if it has ended or can't be
        cancelled any more."""
        row = await self._database.read(lambda session: _record(session, ceremony_id))
        if row is None:
            raise StateError(Reason.NOT_FOUND, "no such ceremony", actual=ascii(ceremony_id[:40]))
        kind = CeremonyKind(row.kind)
        if row.step == CeremonyStep.CANCELLED:
            return row
        if CeremonyStep.CANCELLED not in POSITIONS[kind].get(CeremonyStep(row.step), ()):
            last = next((each.step for each in PHASES[kind] if each.binding), CeremonyStep.DONE)
            raise StateError(
                Reason.STATE,
                f"ceremony {ceremony_id} can no longer be cancelled",
                expected=f"a cancellation before step {last}",
                actual=row.step,
            )
        error = RefusedError(Reason.CEREMONY, f"an operator cancelled the ceremony{': ' + why[:200] if why else ''}")
        run = self._runs.get(ceremony_id)
        if run is not None and run.task is not None:
            await asyncio.sleep(0)  # a task that is cancelled before its first step would leave its followers waiting
            if run.task.cancel():
                run.error = error
            await asyncio.gather(run.task, return_exceptions=True)
        plan = _stored_plan(row.plan)
        driver = _DRIVERS[kind](self._database, self._fanout, plan, row.plan, lambda _: None, self._clock, self.changes)
        await driver.cancel(error)
        self._on_end(True)
        found = await self._database.read(lambda session: _record(session, ceremony_id))
        assert found is not None  # noqa: S101 - ceremonies are never deleted
        return found

    async def remember_roster(self, envelope: bytes) -> None:
        """Store the current roster. Custodians that join under a later roster need it."""
        roster = self._fanout.roster
        await self._database.write(lambda session: keep_roster(session, roster, envelope))

    @property
    def running(self) -> int:
        return sum(run.task is not None and not run.task.done() for run in self._runs.values())

    @property
    def driven(self) -> list[CeremonyPlan]:
        """The plans of the ceremonies that this coordinator is driving now."""
        return [run.plan for run in self._runs.values()]

    async def close(self) -> None:
        """Stop driving all ceremonies. Their stored state does not change."""
        tasks = [run.task for run in self._runs.values() if run.task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _open_plan(self, envelope: bytes) -> OrderedPlan:
        roster = self._fanout.roster
        ordered = open_plan(envelope, roster.operator_identities(), roster.operator_threshold)
        quorum = self._fanout.quorum if ordered.plan.kind in MAKING else ordered.plan.quorum
        check_plan(ordered.plan, cluster=roster.cluster, roster_digest=roster.digest, quorum=quorum)
        return ordered

    def _check_same(self, plan: CeremonyPlan, known: bytes) -> None:
        # Compare payloads, not envelopes: signatures are randomised.
        if _stored_plan(known).digest != plan.digest:
            raise StateError(
                Reason.CEREMONY,
                f"ceremony {plan.ceremony_id} began with a different plan",
                expected="the plan with which it began",
                next_step="Make a new plan with a new ceremony id",
            )

    async def _enter(self, plan: CeremonyPlan, envelope: bytes) -> tuple[bool, CeremonyProgress | None]:
        """Store a ceremony. Returns whether it is new, and the last progress of a finished one. For a cancelled one,
        raise the reason."""
        now = int(self._clock())
        total = len(plan.quorum.ids)

        def work(session: Session) -> tuple[bool, CeremonyProgress | None]:
            database = within(session)
            for known, step, certificate, error in database.execute(_BEGUN, (plan.ceremony_id,)).fetchall():
                self._check_same(plan, known)
                if step == CeremonyStep.CANCELLED:
                    raise load_error(error) or StateError(Reason.CEREMONY, "the ceremony was cancelled")
                done = CeremonyProgress(plan.ceremony_id, CeremonyStep.DONE, "", total, total, certificate or b"")
                return False, done if step == CeremonyStep.DONE else None
            _refuse_rivals(session, plan)
            row = (
                plan.ceremony_id,
                str(plan.kind),
                envelope,
                plan.key_id,
                plan.epoch,
                str(CeremonyStep.PROPOSE),
                now,
                now,
            )
            database.execute(_BEGIN, row)
            return True, None

        return await self._database.write(work)

    def _start(
        self, plan: CeremonyPlan, envelope: bytes, question: Question | None = None, *, new: bool = False
    ) -> _Run:
        run = self._runs[plan.ceremony_id] = _Run(plan, envelope, question)
        run.task = asyncio.create_task(self._drive(plan, run, new=new))
        return run

    async def _drive(self, plan: CeremonyPlan, run: _Run, *, new: bool) -> None:
        make = _DRIVERS[plan.kind]
        log = _log.bind(ceremony=plan.ceremony_id, kind=str(plan.kind), key=plan.key_id, epoch=plan.epoch)
        try:
            # It may have ended since ``resume`` saw it running.
            ended = not new and await self._over(plan, run)
            while not ended:
                driver = make(self._database, self._fanout, plan, run.plan_envelope, run.add, self._clock, self.changes)
                driver.question = run.question
                try:
                    with self._takeover.prevented(plan.ceremony_id, new=new):
                        await driver.drive(new=new)
                    break
                except OvertakenError:  # another coordinator moved it on: continue from its current step
                    if await self._over(plan, run):
                        break
                    new = False
                    await asyncio.sleep(_OVERTAKEN_PAUSE)
            log.info("ceremony.done")
        except KeyquorumError as error:
            run.error = error
            log.warning("ceremony.stopped", reason=str(error.reason), message=error.message)
        except Exception as error:
            run.error = KeyquorumError(Reason.INTERNAL, "the ceremony stopped because of an internal error")
            log.error("ceremony.internal_error", **failure(error))
        except asyncio.CancelledError:
            run.error = run.error or UnavailableError(
                Reason.UNAVAILABLE, "the coordinator is stopping; the ceremony continues when it has restarted"
            )
            raise
        finally:
            self._runs.pop(plan.ceremony_id, None)
            self._on_end(_leaves_work(plan, run))
            # The task counts as done only after this function returns, so followers are woken after that.
            asyncio.get_running_loop().call_soon(run.wake)

    async def _over(self, plan: CeremonyPlan, run: _Run) -> bool:
        """Whether another coordinator finished the ceremony. Raises the reason if it was cancelled."""
        _, finished = await self._enter(plan, run.plan_envelope)
        if finished is not None:
            run.add(finished)
        return finished is not None


def _stored_plan(envelope: bytes) -> CeremonyPlan:
    """A plan that was verified before it was stored. Its ceremony must end even if a signer has left the roster."""
    return CeremonyPlan.parse(peek_payload(envelope, PLAN_TYPE, "ceremony plan"))


def _leaves_work(plan: CeremonyPlan, run: _Run) -> bool:
    """False after a rotation in which everyone took part, and whose earlier epoch stays for a while."""
    if plan.kind is not CeremonyKind.ROTATE or run.error is not None or not run.events:
        return True
    retention = plan.policy.retain_seconds
    return run.events[-1].done < len(plan.quorum.ids) or (retention is not None and retention < _LONG_RETENTION)


def _refuse_rivals(session: Session, plan: CeremonyPlan) -> None:
    """Refuse a second ceremony that makes or destroys the same epoch. Raises ``EXISTS``."""
    database, epoch = within(session), (plan.key_id, plan.epoch)
    others = database.execute(_OTHERS, epoch).fetchall()
    if plan.kind in MAKING:
        rival = next((name for name, kind, _ in others if kind in MAKING), "")
    elif plan.kind is CeremonyKind.DESTROY:
        rival = next((name for name, kind, step in others if kind == plan.kind and step != CeremonyStep.DONE), "")
    else:
        return  # several custodians may be repaired at the same time
    made = plan.kind in MAKING and database.execute(_MADE, epoch).fetchall()
    if made:
        raise StateError(
            Reason.EXISTS,
            f"key {plan.key_id} epoch {plan.epoch} already exists",
            actual=rival,
            next_step=f"`keyquorum key show {plan.key_id}` shows the key, and `keyquorum key rotate"
            f" {plan.key_id}` gives it a new epoch. A new key needs another name.",
        )
    if rival:
        raise StateError(
            Reason.EXISTS,
            f"another ceremony is {_DOING[plan.kind]} key {plan.key_id} epoch {plan.epoch}",
            actual=rival,
            next_step=f"Wait for that ceremony, or cancel it: keyquorum key cancel {rival}",
        )


_DOING: Final[Mapping[CeremonyKind, str]] = {
    CeremonyKind.GENERATE: "making",
    CeremonyKind.ROTATE: "making",
    CeremonyKind.DESTROY: "destroying",
}


@dataclass(frozen=True, slots=True)
class _Wanted:
    """The arguments of :meth:`CeremonyManager.keys`."""

    key_id: str
    certificates: bool
    newest: bool
    after: tuple[str, int] | None
    limit: int | None


_ALL: Final = _Wanted("", False, False, None, None)


def _state(session: Session) -> object:
    """A value that changes with every change of an epoch. It is read from an index in about a millisecond."""
    sums = [func.sum(func.coalesce(each, 0)) for each in (KeyRow.created_at, KeyRow.retired_at, KeyRow.ended_at)]
    epochs = session.execute(select(KeyRow.state, func.count(), *sums).group_by(KeyRow.state).order_by(KeyRow.state))
    stale = select(StaleRow.key_id, StaleRow.epoch, StaleRow.custodian)
    return [tuple(row) for row in epochs], {tuple(row) for row in session.execute(stale)}


def _epochs(wanted: _Wanted, session: Session) -> list[KeyEpoch]:
    # Without the certificates, all columns are in one index.
    columns = [
        KeyRow.key_id,
        KeyRow.epoch,
        KeyRow.state,
        KeyRow.certificate_sha256,
        KeyRow.ceremony_id,
        KeyRow.created_at,
        KeyRow.retired_at,
        KeyRow.ended_at,
    ]
    rows = select(*columns, *([KeyRow.certificate] if wanted.certificates else []))
    rows = rows.order_by(KeyRow.key_id, KeyRow.epoch.desc()).limit(wanted.limit)
    stale = select(StaleRow.key_id, StaleRow.epoch, StaleRow.custodian).order_by(StaleRow.custodian)
    if wanted.key_id:
        rows, stale = rows.where(KeyRow.key_id == wanted.key_id), stale.where(StaleRow.key_id == wanted.key_id)
    if wanted.newest:
        last = select(KeyRow.key_id, func.max(KeyRow.epoch).label("epoch")).group_by(KeyRow.key_id).subquery()
        rows = rows.join(last, (last.c.key_id == KeyRow.key_id) & (last.c.epoch == KeyRow.epoch))
    if wanted.after is not None:
        key_id, epoch = wanted.after
        same = (KeyRow.key_id == key_id) & (KeyRow.epoch < epoch)
        rows = rows.where(KeyRow.key_id >= key_id).where((KeyRow.key_id > key_id) | same)
    lacking: dict[tuple[str, int], list[str]] = {}
    for each in session.execute(stale):
        lacking.setdefault((each.key_id, each.epoch), []).append(each.custodian)
    return [
        KeyEpoch(
            row.key_id,
            row.epoch,
            row.state,
            row.certificate if wanted.certificates else b"",
            row.ceremony_id,
            row.created_at,
            row.retired_at or 0,
            row.ended_at or 0,
            tuple(lacking.get((row.key_id, row.epoch), ())),
            row.certificate_sha256,
        )
        for row in session.execute(rows)
    ]


def _one_epoch(key_id: str, epoch: int, database: SqlTransaction) -> KeyEpoch | None:
    """This epoch of a key, or its newest one if ``epoch`` is 0."""
    for *columns, digest in database.execute(_EPOCH, (key_id, epoch, epoch or MAX_INTEGER)).fetchall():
        found = KeyEpoch(*columns)
        stale = tuple(name for (name,) in database.execute(_LACKING, (key_id, found.epoch)).fetchall())
        return replace(found, stale=stale, certificate_sha256=digest)
    return None


def _records(session: Session, key_id: str, running: bool, before: int, limit: int) -> list[StoredCeremony]:
    query = select(CeremonyRow).order_by(CeremonyRow.number.desc(), CeremonyRow.ceremony_id).limit(limit)
    if running:
        query = query.where(CeremonyRow.step.in_(_RUNNING))
    if key_id:
        query = query.where(CeremonyRow.key_id == key_id)
    if before:
        query = query.where(CeremonyRow.number < before)
    rows = list(session.scalars(query))
    receipts: dict[str, dict[str, bytes]] = {}
    if not running:
        ids = [row.ceremony_id for row in rows]
        for each in session.scalars(select(CeremonyReceiptRow).where(CeremonyReceiptRow.ceremony_id.in_(ids))):
            receipts.setdefault(each.ceremony_id, {})[each.custodian] = each.receipt
    return [_of(row, receipts.get(row.ceremony_id, {})) for row in rows]


def _record(session: Session, ceremony_id: str) -> StoredCeremony | None:
    row = session.get(CeremonyRow, ceremony_id)
    if row is None:
        return None
    receipts = session.scalars(select(CeremonyReceiptRow).where(CeremonyReceiptRow.ceremony_id == ceremony_id))
    return _of(row, {each.custodian: each.receipt for each in receipts})


def _of(row: CeremonyRow, receipts: Mapping[str, bytes]) -> StoredCeremony:
    return StoredCeremony(
        row.ceremony_id,
        row.kind,
        row.key_id,
        row.epoch,
        row.step,
        tuple(row.present.split()),
        tuple(row.waiting.split()),
        load_error(row.error),
        row.plan,
        row.created_at,
        row.updated_at,
        receipts,
        row.number,
    )
