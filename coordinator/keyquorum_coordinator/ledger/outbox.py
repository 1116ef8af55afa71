"""Leaves that are not in the ledger yet. Each is stored in the transaction of the change that it reports.

A background task then puts them into the ledger. After a kill, the next start continues, so each leaf gets into the
ledger exactly once. Releases don't use the outbox: their leaf must be in the ledger before custodians are asked.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Sequence

from sqlalchemy import bindparam, select
from sqlalchemy.orm import Session

from keyquorum_coordinator.ledger.sequencer import Sequencer
from keyquorum_coordinator.ledger.stores.entry_store import RELEASE_PREFIX
from keyquorum_coordinator.storage.database import Database, OutboxRow
from keyquorum_coordinator.storage.plain_sql import within
from keyquorum_core.encoding.transcript import H
from keyquorum_core.entries.types import (
    ChangeEntry,
    JobSubmitted,
    LedgerEntry,
    ResultEntry,
    RosterInUseEntry,
    TelemetryEntry,
    parse_ledger_entry,
)
from keyquorum_core.errors import KeyquorumError, Reason, StateError
from keyquorum_core.release.protocol import ReleaseEntry
from keyquorum_runtime.system.logs import logger

_AT_ONCE = 256
_RETRY_SECONDS = 1.0
_TIDY_SECONDS = 1.0
_NAMED = select(OutboxRow.leaf).where(OutboxRow.request_id == bindparam("name"))
_OLDEST = "SELECT request_id, leaf FROM ledger_outbox ORDER BY number LIMIT ?"
_ENTER = "INSERT INTO ledger_outbox (request_id, leaf) VALUES (?, ?) ON CONFLICT (request_id) DO NOTHING"
_FORGET = "DELETE FROM ledger_outbox WHERE request_id = ?"

_log = logger()


def request_id(kind: str, *subject: str) -> bytes:
    """The request id of the only leaf of type ``kind`` about this subject. 32 bytes."""
    return H("keyquorum/v1/ledger-request", kind.encode(), *(part.encode() for part in subject))


def release_id(leaf: bytes) -> bytes:
    """The request id of the leaf that announces a release."""
    return RELEASE_PREFIX + hashlib.sha256(leaf).digest()


def enter(session: Session, leaf: LedgerEntry, *subject: str) -> bytes:
    """Put a leaf into the outbox, once for its type and subject. Call this inside a transaction. Returns the request
    id."""
    name = request_id(leaf.TYPE, *subject)
    within(session).execute(_ENTER, (name, leaf.to_bytes()))
    return name


def find_request_ids(database: Database, leaves: Sequence[bytes]) -> list[bytes | None]:
    """The request ids of leaves that are in the ledger, but whose ids were lost. None if an id is not known.

    A leaf that waits in the outbox has its id there. The ids of releases, submissions, results, telemetry, changes and
    rosters follow from their leaves. An event of another type can be entered a second time after a restore.
    Blocking. Raises ``STORAGE``.
    """
    waiting = database.run_read(
        lambda session: {
            bytes(leaf): bytes(name) for name, leaf in session.execute(select(OutboxRow.request_id, OutboxRow.leaf))
        }
    )
    return [waiting.get(leaf) or _derived(leaf) for leaf in leaves]


def _derived(data: bytes) -> bytes | None:
    try:
        leaf = parse_ledger_entry(data)
    except KeyquorumError:  # written by a later release
        return None
    match leaf:
        case ReleaseEntry():
            return release_id(data)
        case JobSubmitted() | ResultEntry():
            return request_id(leaf.TYPE, leaf.job_id)
        case TelemetryEntry():
            return request_id(leaf.TYPE, leaf.job_id, leaf.worker_sha256, str(leaf.sequence))
        case ChangeEntry():
            return request_id(leaf.TYPE, leaf.content_sha256)
        case RosterInUseEntry():
            return request_id(leaf.TYPE, leaf.roster_sha256)
    return None


class Outbox:
    """Moves leaves from the outbox to the ledger in the background, in order."""

    def __init__(self, database: Database, sequencer: Sequencer) -> None:
        self._database = database
        self._sequencer = sequencer
        self._waking = asyncio.Event()
        self._tidying: asyncio.TimerHandle | None = None

    def wake(self) -> None:
        """Continue now, because a leaf was added."""
        self._waking.set()

    async def write(self, leaf: LedgerEntry, *subject: str) -> None:
        """Put a leaf into the outbox in a transaction of its own. Raises ``STORAGE``."""
        await self._database.write(lambda session: enter(session, leaf, *subject))
        self.wake()

    async def settle(self, name: bytes) -> None:
        """Move the leaf with this request id to the ledger now, if it is in the outbox.

        Raises as :meth:`Sequencer.append`. The leaf then stays in the outbox."""
        leaf = await self._database.read(lambda session: session.scalar(_NAMED, {"name": name}))
        if leaf is not None:
            await self.append(name, leaf)
            await self._forget([name])

    def tidy_soon(self) -> None:
        """Continue within a second, so that several leaves share their transactions. A caller that cannot wait appends
        its leaf itself."""
        if self._tidying is None:
            self._tidying = asyncio.get_running_loop().call_later(_TIDY_SECONDS, self.wake)

    async def run(self) -> None:
        """Move all leaves, first those from before a restart. Runs until it is cancelled."""
        while True:
            await self._sequencer.writable()
            self._waking.clear()
            if self._tidying is not None:
                self._tidying.cancel()
                self._tidying = None
            try:
                more = await self._some()
            except KeyquorumError as error:
                _log.error("ledger.outbox_delayed", reason=str(error.reason), message=error.message)
                await asyncio.sleep(_RETRY_SECONDS)
                continue
            if not more:
                await self._waking.wait()

    async def _some(self) -> bool:
        """Move the oldest leaves. Returns whether there may be more."""
        rows = await self._database.read_plain(lambda database: database.execute(_OLDEST, (_AT_ONCE,)).fetchall())
        await asyncio.gather(*(self.append(bytes(name), bytes(leaf)) for name, leaf in rows))
        if rows:
            await self._forget([name for name, _ in rows])
        return len(rows) == _AT_ONCE

    async def append(self, name: bytes, leaf: bytes) -> None:
        """Put a leaf into the ledger now. A leaf that reports no change in the database needs no outbox."""
        try:
            await self._sequencer.append(leaf, name)
        except StateError as error:
            if error.reason is not Reason.EXISTS:
                raise
            # The ledger already has this leaf with another time, for example a repeated denial or a roster in use
            # again.

    async def _forget(self, names: list[bytes]) -> None:
        await self._database.write(lambda session: within(session).executemany(_FORGET, [(name,) for name in names]))
