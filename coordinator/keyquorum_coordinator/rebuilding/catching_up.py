"""Reads the records that the database lacks. A start, a restore and a failover all continue from its position."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from sqlalchemy import func, select
from sqlalchemy.orm import Session

from keyquorum_coordinator.ledger.authority import Authority
from keyquorum_coordinator.ledger.sequencer import Sequencer
from keyquorum_coordinator.migration.header_copies import adopt_header_copies
from keyquorum_coordinator.rebuilding import losses
from keyquorum_coordinator.rebuilding.checks import RecordChecks
from keyquorum_coordinator.rebuilding.data_sets import CiphertextNeededError, Evidence, LedgerNeededError
from keyquorum_coordinator.rebuilding.differences import differences
from keyquorum_coordinator.rebuilding.merging import merge
from keyquorum_coordinator.rebuilding.unrecorded import check_ciphertext, check_lost_ciphertext, note_unrecorded
from keyquorum_coordinator.storage.database import Database
from keyquorum_coordinator.storage.index import durable_objects
from keyquorum_coordinator.storage.index.durable_objects import DurableKind, Thing
from keyquorum_coordinator.storage.index.generations import begin_generation
from keyquorum_coordinator.storage.index.records import RecordWriter
from keyquorum_coordinator.storage.index.tables import STORE_POSITION, LossRow, PositionRow, RecordRow
from keyquorum_coordinator.storage.objects import ObjectStorage, stored
from keyquorum_core.errors import RETRY_AFTER, KeyquorumError, Reason, UnavailableError
from keyquorum_runtime.blocks.records import MAX_RECORD, RecordName, StoreRecord
from keyquorum_runtime.readiness.storage import REBUILDING
from keyquorum_runtime.system.logs import logger
from keyquorum_runtime.waiting import set_within

_FIRST: Final = durable_objects.CHANGE, durable_objects.ROSTER, durable_objects.DATA_SET
_PASSES: Final = _FIRST[:2], _FIRST[2:], [each for each in durable_objects.KINDS.values() if each not in _FIRST]
"""The kinds of each pass are checked against those of the passes before it."""
_DOUBTED_SECONDS: Final = 30 * 86400
"""For so long after the store was found old, each start compares all names, because a newer copy may be put back."""
_STORED: Final = (
    "Jobs/", "Artifacts/", "Workers/", "DataStore/", "Services/", "Reviews/", "Channels/", "DataNotices/ListUses",
    "Sealing/GetJobData", "Sealing/FindData", "Sealing/AddGrant", "Sealing/ListGrants", "Keys/Stock", "Software/",
)  # fmt: skip
_ALSO_AT_CUSTODIANS: Final = ("Keys/", "Sealing/GetKey", "DataNotices/", "Changes/Enter")
_PARALLEL: Final = 8
_LEAVES: Final = 1024
_PATIENCE: Final = 5.0
_RETRY_SECONDS: Final = 1.0
_LOOK_SECONDS: Final = 600.0
"""How often the position moves on, so that the next start lists little."""

_log = logger()


class CatchingUp:
    """``on_change`` is called whenever the database has got something, or has caught up."""

    def __init__(
        self,
        database: Database,
        objects: ObjectStorage,
        records: RecordWriter,
        checks: RecordChecks,
        sequencer: Sequencer,
        authority: Authority,
        *,
        clock: Callable[[], float] = time.time,
        on_change: Callable[[], None] = lambda: None,
    ) -> None:
        self._database = database
        self._objects = objects
        self._records = records
        self._checks = checks
        self._sequencer = sequencer
        self._authority = authority
        self._clock = clock
        self._on_change = on_change
        self._caught_up = asyncio.Event()
        self._waking = asyncio.Event()
        self._looking = asyncio.Lock()
        self._merged = 0
        self._trouble = ""
        self._retry_after = 0
        """Above 0 while the trouble is expected to end by itself."""
        self._is_store_away = False
        self._is_suspended = False
        self._first_entry: int | None = None
        """Where the database stood in the ledger when it was found. None once the later leaves were compared."""

    async def note_position(self) -> None:
        """Call this before the ledger is followed."""
        self._first_entry = await self._authority.stored_position()

    async def admit(self, method: str) -> None:
        """Wait a moment if an old database would answer this call wrongly. Raises :class:`UnavailableError` if it still
        would."""
        name = method.removeprefix("/keyquorum.v1.")
        if not name.startswith((*_STORED, *_ALSO_AT_CUSTODIANS)) or self._is_current():
            return
        # Custodians have keys and changes too, so these do not wait for a store that is away.
        can_do_without = not name.startswith(_STORED)
        if not (can_do_without and self._is_store_away):
            await set_within(self._caught_up, _PATIENCE)
        if can_do_without and (self._is_store_away or not self._merged):
            return
        if self._is_suspended:
            raise UnavailableError(
                Reason.UNAVAILABLE,
                "the coordinator serves no jobs or data until custodians confirm that no other coordinator is running",
                next_step="Its admin must start more custodians, or stop the other coordinator."
                " `keyquorum status` shows which",
            )
        if not self._is_current():
            raise UnavailableError(
                Reason.STORAGE if self._is_store_away else Reason.UNAVAILABLE,
                "the coordinator is comparing its database with its store",
                actual=self._progress(),
                next_step="Try again in a moment. `keyquorum status` shows the progress",
                details={RETRY_AFTER: str(self._retry_after)} if self._retry_after else None,
            )

    async def wait(self) -> None:
        """Wait until the database has caught up. Whatever expires or deletes something must do that first."""
        while not self._is_current():
            await self._caught_up.wait()

    async def problems(self) -> dict[str, str]:
        """For the status. Raises ``STORAGE``."""
        found = {} if self._is_current() else {REBUILDING: f"jobs and data wait: {self._progress()}"}
        if lost := await self._database.read(partial(losses.summary, int(self._clock()))):
            found["lost"] = lost
        return found

    def suspend(self) -> None:
        """Consider the database old until :meth:`run` starts, because another coordinator may write meanwhile."""
        self._records.caught_up = None
        self._caught_up.clear()
        self._is_suspended = True

    async def run(self) -> None:
        """Runs until it is cancelled."""
        self._is_suspended = False
        is_news = False
        look_at = 0.0
        while True:
            self._waking.clear()
            try:
                is_news |= not self._records.is_current
                if is_news or time.monotonic() >= look_at:
                    await self.look(is_news=is_news)
                    look_at = time.monotonic() + _LOOK_SECONDS
                is_news = False
                await self._compare_with_ledger()
            except KeyquorumError as error:
                trouble = f"{error.message}: {error.actual}" if error.actual else error.message
                if trouble != self._trouble:
                    _log.error("rebuild.delayed", reason=str(error.reason), message=trouble)
                self._trouble, self._retry_after = trouble, error.retry_after
                self._is_store_away = error.reason is Reason.STORAGE
                await asyncio.sleep(_RETRY_SECONDS)
            else:
                await set_within(self._waking, _LOOK_SECONDS if self._first_entry is None else _RETRY_SECONDS)

    async def look(self, *, is_news: bool = False) -> None:
        """Give the database and the store what only the other one has. ``is_news`` after a start or a failover."""
        async with self._looking:
            server, before = self._database.server, self._merged
            reached = await self._database.read(_highest_number)
            position = await self._first_difference(is_news=is_news)
            await self._fill_database(position, is_news=is_news)
            if is_news:
                await self._database.write(partial(begin_generation, self._clock()))
            self._open(server, self._merged - before, is_news=is_news)
            await self._fill_store(position, is_news=is_news)
            await self._database.write(partial(self._move_on, server, reached if self._merged == before else None))

    def _is_current(self) -> bool:
        if self._records.is_current:
            return True
        self._caught_up.clear()
        self._waking.set()
        return False

    def _progress(self) -> str:
        return self._trouble or f"{self._merged} records were read so far"

    async def _first_difference(self, *, is_news: bool) -> int | None:
        """The position from which to compare. None if database and store agree."""
        now = int(self._clock())
        position = await self._database.read(partial(_store_position, now if is_news else None))
        found = None
        async for difference in differences(self._database, self._objects, position, with_gaps=is_news):
            found = position
            is_old = bool(difference.missing)
            # Then this is another copy of the store than the database has followed, and any folder can differ.
            if is_old or (difference.unknown[0].number <= position and await self._has(difference.unknown[0])):
                await self._database.write(partial(_go_back, now if is_old else None))
                return 0
        return found

    async def _has(self, name: RecordName) -> bool:
        return await stored(self._objects.exists, name.path)

    async def _fill_database(self, position: int | None, *, is_news: bool) -> None:
        unusable = await self._database.read(_unusable) if is_news else []
        for kinds in _PASSES:
            await self._take(unusable, kinds)
            if position is not None:
                async for difference in differences(self._database, self._objects, position):
                    await self._take(difference.unknown, kinds)
        if is_news:
            await adopt_header_copies(self._database, self._objects, self._checks.check_sealer)

    def _open(self, server: str, merged: int, *, is_news: bool) -> None:
        if self._database.server != server:
            raise UnavailableError(Reason.STORAGE, "another database server has taken over meanwhile")
        self._records.caught_up = server
        self._trouble, self._retry_after = "", 0
        self._is_store_away = False
        self._caught_up.set()
        if merged:
            _log.warning("rebuild.done", records=merged)
        if is_news or merged:
            self._on_change()

    async def _fill_store(self, position: int | None, *, is_news: bool) -> None:
        now = int(self._clock())
        if is_news:
            await check_lost_ciphertext(self._database, self._objects, now)
            await note_unrecorded(self._database)
        if position is None:
            return
        async for difference in differences(self._database, self._objects, position):
            missing = [Thing(durable_objects.KINDS[each.kind], each.id) for each in difference.missing]
            await check_ciphertext(self._database, self._objects, missing, now)
            await self._records.write_again(missing)

    async def _take(self, names: Sequence[RecordName], kinds: Collection[DurableKind]) -> None:
        unknown = [each for each in names if durable_objects.KINDS.get(each.kind) in kinds]
        for first in range(0, len(unknown), _PARALLEL):
            some = unknown[first : first + _PARALLEL]
            contents = await asyncio.gather(*(stored(self._read, each) for each in some))
            for name, content in zip(some, contents, strict=True):
                if content is not None:  # otherwise a later record has replaced it
                    await self._merge(name, content)

    def _read(self, name: RecordName) -> bytes | None:
        try:
            return self._objects.get(name.path, 0, MAX_RECORD + 1)
        except FileNotFoundError:
            return None

    async def _merge(self, name: RecordName, content: bytes) -> None:
        thing = Thing(durable_objects.KINDS[name.kind], name.id)
        try:
            record = await asyncio.to_thread(StoreRecord.parse, content)
            await self._checks.check(thing, record)
            await self._enter(thing, name.number, record)
        except UnavailableError:
            raise
        except KeyquorumError as error:
            what = f"{await self._database.read(partial(losses.describe, thing))}: {error.message}"
            _log.error("rebuild.lost", what=what, record=name.path, reason=str(error.reason))
            await self._database.write(partial(losses.note, thing, what, int(self._clock()), number=name.number))
        else:
            self._merged += 1

    async def _enter(self, thing: Thing, number: int, record: StoreRecord) -> None:
        """Most records need no ledger, so they do not wait for the custodians to confirm a restored one."""
        enter = partial(merge, thing, number, record.tables)
        evidence = Evidence()
        while True:
            try:
                return await self._database.write(partial(enter, evidence))
            except CiphertextNeededError:
                has_ciphertext = bool(await stored(self._objects.paths, f"data/{thing.id}"))
                evidence = replace(evidence, has_ciphertext=has_ciphertext)
            except LedgerNeededError:
                await self._authority.current(sure=True)
                evidence = replace(evidence, is_ledger_current=True)

    def _move_on(self, server: str, reached: int | None, session: Session) -> None:
        """Both sides have all records up to ``reached``, by default up to the database's highest one."""
        number = _highest_number(session) if reached is None else reached
        if self._database.server == server:
            row = _store_row(session)
            row.number = max(row.number, number)

    async def _compare_with_ledger(self) -> None:
        """Name what the leaves since the database's position promise, and no record has brought back."""
        start = self._first_entry
        if start is None or self._sequencer.problem is not None:
            return
        await self._authority.current(sure=True)
        size = self._sequencer.latest.checkpoint.size
        for first in range(start, size, _LEAVES):
            changes, jobs = losses.among_entries(await self._sequencer.leaves(first, min(size, first + _LEAVES)))
            # From the ledger's start, the jobs that an earlier release has deleted would all seem lost.
            find = partial(losses.find_missing, changes, jobs if start else [], int(self._clock()))
            for what in await self._database.write(find) if changes or jobs else ():
                _log.error("rebuild.lost", what=what)
        self._first_entry = None


def _highest_number(session: Session) -> int:
    return session.scalar(select(func.max(RecordRow.number))) or 0


def _unusable(session: Session) -> list[RecordName]:
    """The store may have been repaired since."""
    rows = session.execute(select(LossRow.number, LossRow.kind, LossRow.id).where(LossRow.number > 0))
    return sorted(RecordName(*each) for each in rows)


def _store_position(start: int | None, session: Session) -> int:
    """``start`` is the time, if the coordinator has just started."""
    row = session.get(PositionRow, STORE_POSITION)
    if row is None or (start is not None and row.time and start < row.time + _DOUBTED_SECONDS):
        return 0
    return row.number


def _go_back(found_old_at: int | None, session: Session) -> None:
    """The position is stored, so that a crash does not end the comparison."""
    row = _store_row(session)
    row.number = 0
    row.time = found_old_at or row.time


def _store_row(session: Session) -> PositionRow:
    row = session.get(PositionRow, STORE_POSITION) or PositionRow(name=STORE_POSITION, number=0, source="", time=0)
    session.add(row)
    return row
