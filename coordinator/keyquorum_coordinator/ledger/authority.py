"""What is in force by this coordinator's own ledger (docs/spec/changes.md).

One loop judges each change by the custodians' rules. It alone writes the table of topics, in one transaction with its
position. A start, a restore and a failover all continue from that position.

The result guards only what the coordinator has, such as lists and ciphertext. Custodians decide about keys.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Sequence
from functools import cached_property, lru_cache, partial
from typing import Final, NamedTuple

from sqlalchemy import delete
from sqlalchemy.orm import Session

from keyquorum_coordinator.ledger.changes import ChangeRecorder
from keyquorum_coordinator.ledger.sequencer import Sequencer
from keyquorum_coordinator.storage.database import Database
from keyquorum_coordinator.storage.index.tables import PositionRow, TopicRow, ValidChangeRow
from keyquorum_coordinator.storage.plain_sql import SqlTransaction, within
from keyquorum_core.cache import Cache
from keyquorum_core.changes.delegations import Delegations
from keyquorum_core.changes.rules import effect_of
from keyquorum_core.changes.state import Effect, InForce, LedgerState
from keyquorum_core.changes.topics import ROSTER, Topic
from keyquorum_core.entries.types import ChangeEntry
from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_core.ledger.log_keys import log_name
from keyquorum_core.ledger.merkle import leaf_hash
from keyquorum_core.operators.roster import Roster, peek_roster
from keyquorum_runtime.system.logs import logger
from keyquorum_runtime.system.loops import Duty, monitored
from keyquorum_runtime.waiting import outcome_of

FOLLOWING: Final = Duty("following the ledger", essential=True)
_POSITION: Final = "ledger"
_LEAVES: Final = 1024
_CHANGES: Final = 16
"""In one transaction. Other transactions wait while their signatures are verified."""
_UNSTORED: Final = 4096
"""After so many leaves without a change, the position is stored anyway."""
_PATIENCE: Final = 5.0
_FETCH_PAUSE: Final = 2.0
_EVERY_SECONDS: Final = 2.0
_TOPIC: Final = "SELECT digest, means, leaf_index, content_sha256 FROM topics WHERE tag = ?"
_SET_TOPIC: Final = """
INSERT INTO topics (tag, digest, means, leaf_index, content_sha256, owner, fingerprint) VALUES (?, ?, ?, ?, ?, ?, ?)
ON CONFLICT (tag) DO UPDATE SET digest = excluded.digest, means = excluded.means, leaf_index = excluded.leaf_index,
content_sha256 = excluded.content_sha256
"""
_Applied = Callable[[Session, LedgerState, Effect, bytes], None]

_log = logger()
_roster_in = lru_cache(maxsize=1)(peek_roster)


class NewestChange(NamedTuple):
    """The newest valid change of a topic."""

    digest: str
    value: str
    leaf_index: int
    content_sha256: str


class _Found(NamedTuple):
    place: int
    leaf: ChangeEntry
    content: bytes


class TopicTable:
    """The ledger's :class:`LedgerState` inside one transaction."""

    def __init__(self, database: SqlTransaction, cluster_id: str = "", time: int = 0) -> None:
        self._database = database
        self.cluster_id = cluster_id
        self.time = time

    @cached_property
    def roster(self) -> Roster | None:
        found = self.newest(ROSTER)
        return None if found is None else _roster_in(found.content)

    def newest(self, topic: Topic) -> InForce | None:
        found = _stated(topic.tag, self._database)
        if found is None:
            return None
        return InForce(found.digest, found.value, found.leaf_index, partial(self._content, found.content_sha256))

    def has_change(self, digest: str) -> bool:
        return bool(self._database.execute("SELECT 1 FROM valid_changes WHERE digest = ?", (digest,)).fetchall())

    def add(self, found: _Found, effect: Effect) -> None:
        self._database.execute("INSERT INTO valid_changes (digest) VALUES (?)", (effect.digest,))
        team = Delegations.of(found.content) if effect.topic.kind == Delegations.KIND else None
        for topic, means in {**effect.derived_entries, effect.topic: effect.value}.items():
            owner = (team.owner, team.identity.fingerprint) if team and topic == effect.topic else ("", "")
            row = topic.tag, effect.digest, means, found.place, found.leaf.content_sha256, *owner
            self._database.execute(_SET_TOPIC, row)
        if effect.topic == ROSTER:
            self.roster = _roster_in(found.content)

    def _content(self, sha256: str) -> bytes:
        ((content,),) = self._database.execute(
            "SELECT content FROM changes WHERE content_sha256 = ?", (sha256,)
        ).fetchall()
        return bytes(content)


class Authority:
    """``on_change`` is called for each valid change, inside the transaction that applies it.

    With ``sure``, a method answers only by a ledger that is known to be the newest, and raises
    :class:`UnavailableError` otherwise. Without it, the part that this coordinator can read counts."""

    def __init__(
        self, database: Database, sequencer: Sequencer, changes: ChangeRecorder, cluster_id: str, on_change: _Applied
    ) -> None:
        self._database = database
        self._sequencer = sequencer
        self._changes = changes
        self._cluster_id = cluster_id
        self._on_change = on_change
        self._log = log_name(sequencer.keys)
        self._server: str | None = None
        """The database server from which the position was read."""
        self._read = 0
        self._stored = 0
        self._following: asyncio.Task[bool] | None = None
        self._fetch_at = 0.0
        self._lacks_content = False
        """Whether it is waiting for a change that only the custodians have."""
        self._known: Cache[str, NewestChange | None] = Cache(8192)
        self.version = 0
        """Rises whenever an answer may have changed."""

    async def newest(self, topic: Topic, *, sure: bool = False) -> NewestChange | None:
        await self.current(sure=sure)
        known = self._known
        tag = topic.tag
        if tag in known:
            return known[tag]
        known[tag] = found = await self._database.read_plain(partial(_stated, tag))
        return found

    async def means(self, topic: Topic, *, sure: bool = False) -> str:
        """Empty if the topic has no change."""
        found = await self.newest(topic, sure=sure)
        return "" if found is None else found.value

    async def has_change(self, digest: str) -> bool:
        """Whether a valid change has this digest. The answer is ``sure``."""
        await self.current(sure=True)
        return await self._database.read_plain(lambda database: TopicTable(database).has_change(digest))

    async def current(self, *, sure: bool = False, everyones: bool = False) -> None:
        """Return when all changes are applied that the ledger had before the call. Without ``sure`` or ``everyones``,
        those that another coordinator has entered in the last seconds can be missing."""
        if sure:
            await self._sequencer.require_writable()
        if (sure or everyones) and self._sequencer.problem is None:
            await self._sequencer.reach(self._sequencer.latest.checkpoint.size + 1)
        size = self._sequencer.latest.checkpoint.size
        if not self._is_behind(size) and not sure:
            return
        try:
            async with asyncio.timeout(_PATIENCE):
                if sure:  # a new log begins with the changes of the old one
                    await self._changes.rosters_entered.wait()
                    size = self._sequencer.latest.checkpoint.size
                while self._is_behind(size):
                    if not await outcome_of(self._follower()):
                        if not sure:
                            return
                        await asyncio.sleep(_FETCH_PAUSE / 4)
        except TimeoutError:
            raise _still_reading(needs_custodians=self._lacks_content) from None

    async def stored_position(self) -> int | None:
        """The number of leaves that the database has applied. None if the ledger has no changes."""
        position = await self._database.read(_position)
        return 0 if position is None else position[0]

    async def run(self) -> None:
        """Follow the ledger, also what other coordinators write. Runs until it is cancelled."""
        while True:
            try:
                with monitored(FOLLOWING, counts_refusals=self._sequencer.problem is None):
                    await self._sequencer.published()
                    await self._follower()
            except KeyquorumError as error:
                if self._sequencer.problem is None:
                    _log.error("ledger.not_followed", reason=str(error.reason), message=error.message)
            await asyncio.sleep(_EVERY_SECONDS)

    async def close(self) -> None:
        if self._following is not None:
            self._following.cancel()
            await asyncio.gather(self._following, return_exceptions=True)

    def _is_behind(self, size: int) -> bool:
        return self._server != self._database.server or self._read < size

    def _follower(self) -> asyncio.Task[bool]:
        if self._following is None or self._following.done():
            self._following = asyncio.create_task(self._follow())
            self._following.add_done_callback(lambda done: done.cancelled() or done.exception())
        return self._following

    async def _follow(self) -> bool:
        """Apply the changes up to the ledger's end. Returns false if that is not possible now."""
        while self._is_behind(size := self._sequencer.latest.checkpoint.size):
            is_placed = self._server == self._database.server
            if not await (self._advance(size) if is_placed else self._find_place(size)):
                return False
        return True

    async def _find_place(self, size: int) -> bool:
        """Continue from the stored position, or from the start if that is in another ledger."""
        position = await self._database.read(_position)
        server = self._database.server
        number, source = position or (0, "")
        is_own = 0 < number <= size and source == self._source(await self._sequencer.leaves(number - 1, number))
        if number and not is_own:
            # Until this ledger is whole, the tables know more than it does.
            if self._sequencer.problem is not None or not self._changes.rosters_entered.is_set():
                return False
            await self._database.write(partial(_begin_again, position))
            return True
        self._server = server
        self._read = self._stored = number
        self._forget()
        return True

    async def _advance(self, size: int) -> bool:
        first = self._read
        leaves = await self._sequencer.leaves(first, min(size, first + _LEAVES))
        found: list[_Found] = []
        end = first
        for data in leaves:
            if (leaf := ChangeEntry.recognise(data)) is not None:
                if len(found) == _CHANGES or (content := await self._content(leaf)) is None:
                    break
                found.append(_Found(end, leaf, content))
            end += 1
        if found or end - self._stored >= _UNSTORED:
            source = self._source(leaves[: end - first])
            if not await self._database.write(partial(self._apply, found, end, source)):
                self._server = None
                return True
            self._stored = end
        if found:
            self._forget()
        self._read = end
        return end > first

    async def _content(self, leaf: ChangeEntry) -> bytes | None:
        contents = self._changes.contents
        self._lacks_content = False  # the database may hang
        row = await contents.stored(leaf.content_sha256, of_leaf=True)
        self._lacks_content = row is None
        # Custodians are connected once the ledger is open.
        if row is None and self._sequencer.problem is None and time.monotonic() >= self._fetch_at:
            with contextlib.suppress(KeyquorumError):
                row = await contents.find(leaf.content_sha256, of_leaf=True)
            if row is None:  # each call would ask all custodians again
                self._fetch_at = time.monotonic() + _FETCH_PAUSE
        self._lacks_content = row is None
        return None if row is None else row.content

    def _apply(self, found: Sequence[_Found], end: int, source: str, session: Session) -> bool:
        """Returns false, and changes nothing, if the database has gone back."""
        position = session.get(PositionRow, _POSITION) or PositionRow(name=_POSITION, number=0, source="", time=0)
        if position.number < self._stored:
            return False
        if position.number >= end:  # another coordinator was faster
            return True
        state = TopicTable(within(session), self._cluster_id, position.time)
        for each in found:
            if each.place < position.number:
                continue
            state.time = max(state.time, each.leaf.time)
            effect = effect_of(each.leaf, each.content, state, state.has_change)
            if isinstance(effect, Effect):
                state.add(each, effect)
                self._on_change(session, state, effect, each.content)
        position.number = end
        position.source = source
        position.time = state.time
        session.add(position)
        return True

    def _source(self, leaves: Sequence[bytes]) -> str:
        return f"{self._log} {leaf_hash(leaves[-1]).hex()}"

    def _forget(self) -> None:
        self._known = Cache(8192)
        self.version += 1


def _stated(tag: str, database: SqlTransaction) -> NewestChange | None:
    rows = database.execute(_TOPIC, (tag,)).fetchall()
    return NewestChange(*rows[0]) if rows else None


def _position(session: Session) -> tuple[int, str] | None:
    row = session.get(PositionRow, _POSITION)
    return None if row is None else (row.number, row.source)


def _begin_again(position: tuple[int, str] | None, session: Session) -> None:
    if _position(session) == position:  # otherwise another coordinator has begun
        forget_ledger(session)


def forget_ledger(session: Session) -> None:
    """Have the database follow the ledger again from its first entry."""
    session.execute(delete(TopicRow))
    session.execute(delete(ValidChangeRow))
    session.execute(delete(PositionRow).filter_by(name=_POSITION))


def _still_reading(*, needs_custodians: bool) -> UnavailableError:
    remedy = (
        "start the custodians: they have the changes that it lacks"
        if needs_custodians
        else "its admin checks its database. `keyquorum-coordinator status` shows the cause"
    )
    return UnavailableError(
        Reason.UNAVAILABLE,
        "the coordinator has not read all changes in its ledger yet",
        next_step=f"Try again in a moment. If this lasts, {remedy}",
    )
