"""The contents of changes. They are stored before their leaves. Custodians and the object store keep them too.

So a coordinator whose database is older than its ledger gets them back.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable
from typing import Final

import grpc.aio
from sqlalchemy import and_, func, or_, select
from sqlalchemy.orm import Session

from keyquorum_coordinator.custodians.connection import CustodianLink
from keyquorum_coordinator.custodians.fanout import Fanout
from keyquorum_coordinator.storage.change_table import ChangeRow
from keyquorum_coordinator.storage.database import Database
from keyquorum_coordinator.storage.index import durable_objects
from keyquorum_coordinator.storage.index.records import RecordWriter
from keyquorum_coordinator.storage.plain_sql import within
from keyquorum_coordinator.storage.rosters import older_rosters
from keyquorum_core.cache import Cache
from keyquorum_core.changes import owners, transfers
from keyquorum_core.changes.epochs import EPOCH
from keyquorum_core.changes.rules import MAX_CONTENT, name_of
from keyquorum_core.changes.topics import ROSTER
from keyquorum_core.encoding.strict_json import compact
from keyquorum_core.entries.types import ChangeEntry
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, UnavailableError
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_core.operators.roster import Roster, peek_previous, peek_roster
from keyquorum_core.operators.succession import open_successor, require_consent
from keyquorum_protos.v1 import ledger_copies_pb2 as pb
from keyquorum_runtime.system.logs import logger

_AT_ONCE: Final = 16 << 20
"""After this many bytes of contents, the rest waits for the next message."""
_MOST: Final = 128
"""Contents in one message. A custodian answers nothing else while it verifies them."""
_DAILY: Final = 256 << 20
"""Bytes of changes for each owner and kind, and of offers and reports for each custodian. They are never deleted."""
_LEAST: Final = 4096
"""What the smallest offer counts as. A signature is larger."""
_FREE_REPEATS: Final = 64
"""Offers in one answer. An honest custodian repeats its few until it reads them, which must not use up its quota."""
_MALFORMED: Final = ""
"""The kind of a content that cannot be read."""
_TURN_SECONDS: Final = 0.25
_ANSWER_SECONDS: Final = 5.0
_SAVE_SECONDS: Final = 2.0
_RECENT_BYTES: Final = 1 << 20
_SMALL: Final = 1 << 16
_STORE: Final = """
INSERT INTO changes (content_sha256, digest, kind, owner, size, stored_at, content) VALUES (?, ?, ?, ?, ?, ?, ?)
"""

_log = logger()


class ChangeContents:
    """``clock`` returns unix seconds."""

    def __init__(
        self, database: Database, fanout: Fanout, clock: Callable[[], float], records: RecordWriter | None = None
    ) -> None:
        self._database = database
        self._records = records
        self._fanout = fanout
        self._clock = clock
        self._recent: Cache[str, bytes] = Cache(8)
        """The last contents that came to be stored. The next checkpoints and copies for the custodians need them."""
        self._offered: dict[str, tuple[int, int]] = {}
        """For each custodian: a day, and the bytes that it has offered or reported on that day."""
        self._repeats: dict[str, int] = {}
        """For each custodian: the bytes of repeated contents in its report that have counted for its quota."""
        self._previous: dict[str, str] = {}
        """For the digest of each stored roster: that of the one before it."""
        self._follows: dict[str, bool] = {}
        """For the SHA-256 of a roster's copy: whether it is the valid successor of the roster that it names."""
        self._waited: dict[str, float] = {}
        """For each custodian: the seconds that :meth:`find` has waited for it."""

    async def keep(self, content: bytes, *, limited: bool = True) -> None:
        """Only a ``limited`` change counts for its owner's quota. Raises :class:`MalformedError`, ``QUOTA`` and
        ``STORAGE``."""
        await self._database.write(await self.storing(content, limited=limited))

    async def save(self, sha256: str) -> None:
        """Write a stored content to the object store. Call this before its leaf is written: if only the database had
        it, its loss would leave a leaf that no one can read past. But a revocation must enter while the store fails."""
        if self._records is None:
            return
        try:
            async with asyncio.timeout(_SAVE_SECONDS):
                await self._records.save_if_changed(durable_objects.CHANGE, sha256)
        except (TimeoutError, UnavailableError):
            _log.info("ledger.content_saved_later", digest=sha256)

    async def storing(self, content: bytes, *, limited: bool = True, short: bool = False) -> Callable[[Session], None]:
        """The work of :meth:`keep`, for a transaction of the caller. A ``short`` content needs no other thread."""
        now = int(self._clock()) if limited else 0
        row = _row(content, now) if short else await self._database.call(_row, content, now)
        return self._storing(row, limited=limited)

    def _storing(self, row: ChangeRow, *, limited: bool) -> Callable[[Session], None]:
        def store(session: Session) -> None:
            database = within(session)
            if database.execute("SELECT 1 FROM changes WHERE content_sha256 = ?", (row.content_sha256,)).fetchall():
                return
            if row.owner and limited:
                _check_quota(session, row)
            values = row.content_sha256, row.digest, row.kind, row.owner, row.size, row.stored_at, row.content
            database.execute(_STORE, values)
            durable_objects.changed(session, durable_objects.CHANGE, row.content_sha256)

        if row.size <= _RECENT_BYTES:
            self._recent[row.content_sha256] = row.content
        return store

    async def keep_offered(self, content: bytes, custodian: str, position: int = 0) -> None:
        """Store a change that a custodian offers, at this ``position`` in its answer. Raises as :meth:`keep`, and as
        :func:`open_successor`."""
        if await self.stored(hashlib.sha256(content).hexdigest()) is not None:
            # A liar could keep the database busy with one change.
            if position >= _FREE_REPEATS:
                self._charge(custodian, len(content))
            return
        if (await self._database.call(name_of, content)).topic == ROSTER:
            await self._require_follows(content, custodian)
        self._charge(custodian, len(content))
        # It could also name any owner, and so use up that owner's quota for withdrawals.
        await self.keep(content, limited=False)

    def count_repeat(self, custodian: str, before: int, size: int) -> int:
        """Count a leaf that repeats a content of this ``size``, after ``before`` bytes of repeats in its report. It
        counts once for all attempts. Returns the new sum. Raises ``QUOTA``."""
        # Each custodian judges the whole content again.
        total = before + max(size, _LEAST)
        if (counted := self._repeats.get(custodian, 0)) < total:
            self._charge(custodian, total - counted)
            self._repeats[custodian] = total
        return total

    def _charge(self, custodian: str, size: int) -> None:
        today = int(self._clock()) // 86400
        day, used = self._offered.get(custodian, (today, 0))
        used = (used if day == today else 0) + max(size, _LEAST)
        # One lying custodian could fill the disks of all others.
        if used > _DAILY:
            raise RefusedError(
                Reason.QUOTA,
                f"{custodian} has offered or reported too many changes today",
                expected=f"at most {_DAILY} bytes a day",
            )
        self._offered[custodian] = today, used

    async def _require_follows(self, envelope: bytes, custodian: str) -> None:
        roster = await self._database.call(peek_roster, envelope)
        if roster.digest == self._fanout.roster.cluster_id:
            return
        before = await self.find(roster.previous, named_by=custodian)
        # Each content enters only once, so a roster that comes too early would stay void.
        if before is None:
            raise RefusedError(Reason.ROSTER, "the ledger lacks the roster before the offered one")
        # Clients would get a copy with false signatures, and could not follow the roster.
        await self._database.call(lambda: open_successor(envelope, peek_roster(before.content)))

    async def stored(self, digest: str, *, of_leaf: bool = False) -> ChangeRow | None:
        """A change in the database, by the digest of its envelope or of its payload. A digest ``of_leaf`` is of no
        payload, and its content may be malformed."""
        wanted = ChangeRow.content_sha256 == digest
        if not of_leaf:
            wanted = and_(or_(wanted, ChangeRow.digest == digest), ChangeRow.kind != _MALFORMED)
        query = select(ChangeRow).where(wanted).limit(1)

        def read(session: Session) -> ChangeRow | None:
            row = session.scalar(query)
            session.expunge_all()
            return row

        return await self._database.read(read)

    async def rosters(self, after: int) -> dict[str, bytes]:
        """The stored rosters after this version that lead to the coordinator's own or follow it, by digest.

        A lying custodian can report any others for a new log."""
        found = {}
        roster: Roster | None = self._fanout.roster
        while roster is not None and roster.version > after:
            before = await self.roster(roster.previous)
            if (envelope := await self._copy_to_serve(roster.digest, before)) is not None:
                found[roster.digest] = await unpadded(envelope)
            roster = before
        # A profile may have missed rosters from before the migration, which are not in the ledger.
        if after + len(found) < self._fanout.roster.version:
            for envelope in await self._database.read(lambda session: older_rosters(session, self._fanout.roster)):
                if (earlier := peek_roster(envelope)).version > after:
                    found.setdefault(earlier.digest, envelope)
        # Custodians install a roster before the coordinator does.
        reached = [self._fanout.roster]
        while reached:
            before = reached.pop()
            for digest in await self._claiming_to_follow(before):
                if (envelope := await self._copy_to_serve(digest, before)) is not None:
                    reached.append(await self._database.call(peek_roster, envelope))
                    if reached[-1].version > after:
                        found[digest] = await unpadded(envelope)
        return found

    async def _claiming_to_follow(self, before: Roster) -> list[str]:
        query = select(ChangeRow.digest).where(ChangeRow.kind == ROSTER.kind).distinct()
        for digest in await self._database.read(lambda session: list(session.scalars(query))):
            if digest not in self._previous and (envelope := await self._any_copy(digest)) is not None:
                self._previous[digest] = await self._database.call(peek_previous, envelope)
        return [digest for digest, previous in self._previous.items() if previous == before.digest]

    async def _copy_to_serve(self, digest: str, before: Roster | None) -> bytes | None:
        """The smallest copy with valid signatures, because a liar can pad one. Without ``before``, the largest copy."""
        smallest = None
        for sha256 in await self.copy_digests(digest):
            if before is None:
                return await self._content(sha256)
            # Each call would verify all false copies again.
            if sha256 not in self._follows:
                self._follows[sha256] = await self._database.call(follows, await self._content(sha256), before)
            if self._follows[sha256]:
                smallest = sha256
        return None if smallest is None else await self._content(smallest)

    async def roster(self, digest: str) -> Roster | None:
        """The stored roster with this digest. Its signatures are NOT VERIFIED."""
        envelope = await self._any_copy(digest)
        return None if envelope is None else await self._database.call(peek_roster, envelope)

    async def _any_copy(self, digest: str) -> bytes | None:
        query = select(ChangeRow.content).where(ChangeRow.digest == digest, ChangeRow.kind == ROSTER.kind).limit(1)
        return await self._database.read(lambda session: session.scalar(query))

    async def copies_of_roster(self, digest: str) -> AsyncIterator[bytes]:
        """The stored envelopes of one roster, the largest first. Their signatures are NOT VERIFIED.

        They are loaded one at a time, because a lying custodian can add many. With a limit on their number, it could
        push out the true one."""
        for sha256 in await self.copy_digests(digest):
            yield await self._content(sha256)

    async def copy_digests(self, digest: str) -> list[str]:
        """The SHA-256 of each stored envelope of one roster, the largest first."""
        same = ChangeRow.digest == digest, ChangeRow.kind == ROSTER.kind
        query = select(ChangeRow.content_sha256).where(*same).order_by(ChangeRow.size.desc())
        return await self._database.read(lambda session: list(session.scalars(query)))

    async def _content(self, sha256: str) -> bytes:
        return await self._database.read(lambda session: session.get_one(ChangeRow, sha256).content)

    async def find(self, digest: str, *, of_leaf: bool = False, named_by: str = "") -> ChangeRow | None:
        """As :meth:`stored`, but asks the custodians for a change that the database lacks.

        If the digest is only the word of the custodian ``named_by``, that counts for its quota. Raises ``QUOTA``."""
        if (row := await self.stored(digest, of_leaf=of_leaf)) is not None:
            return row
        links = {name: link for name, link in self._fanout.links.items() if link.connected}
        # In a fixed order, a slow liar could delay each lost content by seconds.
        for name in sorted(links, key=lambda each: int(self._waited.get(each, 0))):
            began = time.monotonic()
            row = await self._fetch(digest, links[name], of_leaf=of_leaf)
            self._waited[name] = self._waited.get(name, 0) + time.monotonic() - began
            if row is not None:
                if named_by:
                    self._charge(named_by, row.size)
                with contextlib.suppress(KeyquorumError):
                    await self._database.write(self._storing(row, limited=False))
                    return row
        _log.error("ledger.content_missing", digest=digest)
        return None

    async def candidates(self, digest: str, *, urgent: bool = False) -> AsyncGenerator[bytes]:
        """The envelopes of one change: a stored one, and then each custodian's. Their signatures are NOT VERIFIED.

        Only ``urgent`` downloads overlap. Large copies that share a slow line could all miss their deadline."""
        turn = _TURN_SECONDS if urgent else None
        if (row := await self.stored(digest)) is not None:
            yield row.content
        links = [link for link in self._fanout.links.values() if link.connected]
        waiting: set[asyncio.Task[ChangeRow | None]] = set()
        try:
            while links or waiting:
                if links:
                    waiting.add(asyncio.create_task(self._fetch(digest, links.pop(0), of_leaf=False)))
                # A custodian that hangs could delay a revocation by seconds.
                done, waiting = await asyncio.wait(waiting, timeout=turn, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    if (row := task.result()) is not None:
                        yield row.content
        finally:
            for task in waiting:
                task.cancel()

    async def _fetch(self, digest: str, link: CustodianLink, *, of_leaf: bool) -> ChangeRow | None:
        request = pb.ReadRequest(content=digest, changes=of_leaf)
        with contextlib.suppress(grpc.aio.AioRpcError, KeyquorumError):
            answer = await link.ledger_copies.Read(request, timeout=_ANSWER_SECONDS)
            row = await self._database.call(any_row if of_leaf else _row, answer.content, 0)
            if digest == row.content_sha256 or (digest == row.digest and not of_leaf):
                return row
        return None

    async def of(self, leaves: Iterable[bytes], *, fetch: bool = True) -> list[bytes]:
        """The contents of the changes among these leaves, up to the first one that is missing or does not fit."""
        found: list[bytes] = []
        size = 0
        for change in ChangeEntry.among(leaves):
            digest = change.content_sha256
            content = self._recent.get(digest)
            if (
                content is None
                and (row := await (self.find if fetch else self.stored)(digest, of_leaf=True)) is not None
            ):
                content = row.content
            if content is None or size > _AT_ONCE or len(found) >= _MOST:
                break
            found.append(content)
            size += len(content)
        return found


def follows(envelope: bytes, before: Roster) -> bool:
    """Whether this roster is the valid successor of ``before``."""
    try:
        require_consent(envelope, before)  # an invented quorum rule can take a second to parse
        open_successor(envelope, before)
    except KeyquorumError:
        return False
    return True


async def unpadded(envelope: bytes) -> bytes:
    """A stored envelope as callers get it. Anyone can add white space to one, until a few fill a whole answer."""
    if len(envelope) <= _SMALL:
        return envelope
    return await asyncio.to_thread(compact, envelope, MAX_CONTENT)


def _row(content: bytes, now: int) -> ChangeRow:
    named = name_of(content)
    kind = named.topic.kind
    # A bulletin can claim this kind. Reading the stored rosters would then fail.
    if kind == ROSTER.kind:
        peek_roster(content)
    if kind == EPOCH:  # owners' notices share this topic with the erasure
        kind = peek_bulletin(content).kind
    return ChangeRow(
        content_sha256=hashlib.sha256(content).hexdigest(),
        digest=named.digest,
        kind=kind,
        owner=_owner_of(kind, content),
        size=len(content),
        stored_at=now,
        content=content,
    )


def any_row(content: bytes, now: int) -> ChangeRow:
    """A hostile coordinator can have any bytes decided, as a void change. Every later log must repeat them."""
    # A lying custodian could report a content that no other one reads.
    if len(content) > MAX_CONTENT:
        raise RefusedError(Reason.TOO_LARGE, "the content is too large", expected=f"at most {MAX_CONTENT} bytes")
    with contextlib.suppress(KeyquorumError):
        return _row(content, now)
    sha256 = hashlib.sha256(content).hexdigest()
    return ChangeRow(
        content_sha256=sha256,
        digest=sha256,
        kind=_MALFORMED,
        owner="",
        size=len(content),
        stored_at=now,
        content=content,
    )


def _owner_of(kind: str, content: bytes) -> str:
    if kind == transfers.KIND:
        found = transfers.OwnerTransfer.read(peek_bulletin(content))
        return "" if found.by_operators else found.owner
    if kind == transfers.ACCEPTANCE:
        return transfers.Acceptance.read(peek_bulletin(content)).owner
    return owners.KINDS[kind].read(peek_bulletin(content)).owner if kind in owners.KINDS else ""


def _check_quota(session: Session, row: ChangeRow) -> None:
    same = ChangeRow.owner == row.owner, ChangeRow.kind == row.kind, ChangeRow.stored_at > row.stored_at - 86400
    if (session.scalar(select(func.sum(ChangeRow.size)).where(*same)) or 0) + row.size > _DAILY:
        raise RefusedError(
            Reason.QUOTA,
            f"{row.owner} has made too many changes of kind {row.kind}",
            expected=f"at most {_DAILY} bytes a day",
            next_step="Try again later.",
        )
