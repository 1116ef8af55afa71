"""Owners' delegations and the operators' issuers, as a quorum of custodians states them (docs/spec/delegations.md)."""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, Generic, TypeVar

from sqlalchemy import select
from sqlalchemy.orm import Session

from keyquorum_coordinator.custodians.fanout import Fanout
from keyquorum_coordinator.ledger.changes import Changes
from keyquorum_coordinator.ledger.heirs import Heirs
from keyquorum_coordinator.storage.change_table import ChangeRow
from keyquorum_coordinator.storage.database import Database
from keyquorum_core.cache import Cache
from keyquorum_core.changes.delegations import Delegations, sealer
from keyquorum_core.changes.statement import Question
from keyquorum_core.changes.topics import Topic
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_core.workloads import ISSUERS, Issuers

__all__ = ["Teams"]

_FRESH_SECONDS: Final = 10.0
_OLDEST_SECONDS: Final = 30.0
"""A change that another coordinator entered takes at most this long to count here. Custodians apply it at once."""
_DOUBTED_SECONDS: Final = 1.0
_T = TypeVar("_T")


class _Stated(Generic[_T]):
    """One value. While the custodians are away, their last answer counts."""

    def __init__(self, ask: Callable[[], Awaitable[_T]]) -> None:
        self._ask = ask
        self._asking: asyncio.Task[_T] | None = None
        self._known: tuple[_T, float] | None = None

    async def get(self, *, doubted: bool) -> _T:
        """Calls in use do not wait for a newer answer, because one silent custodian makes that slow."""
        if self._known is None:
            return await asyncio.shield(self._renewal())
        value, age = self._known[0], time.monotonic() - self._known[1]
        if age >= (_DOUBTED_SECONDS if doubted else _OLDEST_SECONDS):
            return await asyncio.shield(self._renewal())
        if age >= _FRESH_SECONDS:
            self._renewal()
        return value

    def _renewal(self) -> asyncio.Task[_T]:
        if self._asking is None or self._asking.done():
            self._asking = asyncio.create_task(self._renew())
            # A caller that waits gets the error. Without one, the next call asks again.
            self._asking.add_done_callback(lambda done: done.cancelled() or done.exception())
        return self._asking

    async def _renew(self) -> _T:
        try:
            value = await self._ask()
        except KeyquorumError as error:
            if error.reason is not Reason.NO_QUORUM or self._known is None:
                raise
            value = self._known[0]
        self._known = value, time.monotonic()
        return value


class Teams:
    """Methods raise ``NO_QUORUM``. With ``doubted``, they ask again unless the last answer is very recent."""

    def __init__(self, changes: Changes, fanout: Fanout, database: Database, heirs: Heirs) -> None:
        self._changes = changes
        self._fanout = fanout
        self._database = database
        self._heirs = heirs
        self._lists: Cache[str, _Stated[Delegations | None]] = Cache(4096)
        self._signers: dict[str, str] = {}
        """For the SHA-256 of a stored list: the fingerprint that it names. So a false list is read only once."""
        self._issuers = _Stated(self._ask_issuers)

    async def of(self, owner: str, *, doubted: bool = False) -> Delegations | None:
        """The newest list of the identity that has this name now."""
        if not self._fanout.roster.cluster_id:
            return None
        stated = self._lists.use(owner)
        if stated is None:
            stated = self._lists[owner] = _Stated(lambda: self._ask_list(owner))
        return await stated.get(doubted=doubted)

    async def issuers(self, *, doubted: bool = False) -> Issuers:
        if doubted:  # the operators may have listed a key since the last answer, however recent that is
            await asyncio.sleep(_DOUBTED_SECONDS)
        return await self._issuers.get(doubted=doubted)

    async def is_of_member(self, header: DataSetHeader) -> bool:
        """Whether the header's signer was ever allowed to store its owner's data."""
        mark = sealer(header.description.owner, header.description.owner_identity, header.signer.fingerprint)
        return bool(self._fanout.roster.cluster_id and await self._digest(mark))

    def changed(self, owner: str) -> None:
        self._lists[owner] = _Stated(lambda: self._ask_list(owner))

    async def _ask_list(self, owner: str) -> Delegations | None:
        query = select(ChangeRow.content_sha256).filter_by(owner=owner, kind=Delegations.KIND)
        query = query.order_by(ChangeRow.stored_at.desc())
        stored = await self._database.read(lambda session: list(session.scalars(query)))
        # Without a stored list, no custodian is asked. So strangers cannot keep them busy.
        fingerprint = await self._heirs.fingerprint_of(owner) if stored else None
        topic = await self._topic_of(fingerprint, stored) if fingerprint else None
        content = None if topic is None else await self._newest(topic)
        return None if content is None else Delegations.of(content)

    async def _topic_of(self, fingerprint: str, stored: list[str]) -> Topic | None:
        """An earlier owner of this name has lists too. A lying custodian or a thief of the owner's TLS key can add any
        number of them."""
        for sha256 in stored:
            if self._signers.get(sha256, fingerprint) != fingerprint:
                continue
            claimed = await asyncio.to_thread(Delegations.of, await self._database.read(partial(_content, sha256)))
            self._signers[sha256] = claimed.identity.fingerprint
            if claimed.identity.fingerprint == fingerprint:
                return claimed.topic
        return None

    async def _ask_issuers(self) -> Issuers:
        content = await self._newest(Topic(ISSUERS.name))
        return Issuers({}) if content is None else await asyncio.to_thread(lambda: Issuers.read(peek_bulletin(content)))

    async def _newest(self, topic: Topic) -> bytes | None:
        digest = await self._digest(topic)
        row = await self._changes.contents.find(digest) if digest else None
        return None if row is None else row.content

    async def _digest(self, topic: Topic) -> str:
        question = Question(secrets.token_hex(16), (topic.tag,))
        statements = await asyncio.to_thread(self._changes.verified, question, await self._changes.ask(question))
        return statements.newest(topic).digest


def _content(sha256: str, session: Session) -> bytes:
    return session.get_one(ChangeRow, sha256).content
