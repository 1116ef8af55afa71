"""Owners' delegations and the operators' issuers (docs/spec/delegations.md)."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from sqlalchemy import select
from sqlalchemy.orm import Session

from keyquorum_coordinator.ledger.authority import Authority
from keyquorum_coordinator.ledger.contents import ChangeContents
from keyquorum_coordinator.sharing.transfers import NameHolder, NameHolders
from keyquorum_coordinator.storage.change_table import ChangeRow
from keyquorum_coordinator.storage.collateral_table import stored_key_set
from keyquorum_coordinator.storage.database import Database
from keyquorum_coordinator.storage.index.tables import TopicRow
from keyquorum_core.cache import Cache
from keyquorum_core.changes.delegations import Delegation, Delegations, sealer
from keyquorum_core.changes.owner_value import from_lost_history
from keyquorum_core.changes.topics import Topic
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_core.workloads import ISSUERS, Issuer, IssuerKeys, Issuers

_FRESH_SECONDS: Final = 10.0
_OLDEST_SECONDS: Final = 30.0
"""A name that passes to another identity takes at most this long to count here. Custodians apply that at once."""
_DOUBTED_SECONDS: Final = 1.0


class _Stated[T]:
    """One value that custodians state. While the custodians are away, their last answer counts."""

    def __init__(self, ask: Callable[[], Awaitable[T]]) -> None:
        self._ask = ask
        self._asking: asyncio.Task[T] | None = None
        self._known: tuple[T, float] | None = None

    async def get(self, *, doubted: bool) -> T:
        """Calls in use do not wait for a newer answer, because one silent custodian makes that slow."""
        if self._known is None:
            return await asyncio.shield(self._renewal())
        value, age = self._known[0], time.monotonic() - self._known[1]
        if age >= (_DOUBTED_SECONDS if doubted else _OLDEST_SECONDS):
            return await asyncio.shield(self._renewal())
        if age >= _FRESH_SECONDS:
            self._renewal()
        return value

    def _renewal(self) -> asyncio.Task[T]:
        if self._asking is None or self._asking.done():
            self._asking = asyncio.create_task(self._renew())
            # A caller that waits gets the error. Without one, the next call asks again.
            self._asking.add_done_callback(lambda done: done.cancelled() or done.exception())
        return self._asking

    async def _renew(self) -> T:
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

    def __init__(
        self, authority: Authority, database: Database, name_holders: NameHolders, contents: ChangeContents
    ) -> None:
        self._authority = authority
        self._database = database
        self._name_holders = name_holders
        self._contents = contents
        self._holders: Cache[str, _Stated[NameHolder]] = Cache(4096)
        self._lists: Cache[tuple[str, str], tuple[int, Delegations | None]] = Cache(4096)
        self._issuers = "", Issuers({})

    async def of(self, owner: str, *, doubted: bool = False) -> Delegations | None:
        """The newest list of the identity that has this name now."""
        await self._authority.current(everyones=doubted)
        # Without a list under this name, no custodian is asked. So strangers cannot keep them busy.
        if owner not in self._holders and await self._list(owner, "") is None:
            return None
        fingerprint = (await self._holder(owner, doubted=doubted)).fingerprint
        return None if fingerprint is None else await self._list(owner, fingerprint)

    async def require_after_loss(self, team: Delegations, delegation: Delegation) -> None:
        """Raises ``REVOKED`` if the team's last list from before a loss of history has this delegation."""
        lost_before = (await self._holder(team.owner, doubted=False)).lost_before
        newest = await self._authority.newest(team.topic) if lost_before else None
        digest = "" if newest is None else newest.digest
        while digest:
            row = await self._contents.find(digest)
            if row is not None and (change := peek_bulletin(row.content)).issued_at >= lost_before:
                digest = change.replaces
            elif row is None or Delegations.of(row.content).find(delegation.name) == delegation:
                raise from_lost_history(f"the delegation to {delegation.name}", team.owner, lost_before)
            else:
                return

    async def _holder(self, owner: str, *, doubted: bool) -> NameHolder:
        stated = self._holders.use(owner)
        if stated is None:
            stated = self._holders[owner] = _Stated(partial(self._name_holders.holder_of, owner))
        return await stated.get(doubted=doubted)

    async def issuers(self, *, doubted: bool = False) -> Issuers:
        await self._authority.current(everyones=doubted)
        stated = await self._authority.newest(Topic(ISSUERS.name))
        if stated is None:
            return Issuers({})
        if self._issuers[0] != stated.digest:
            content = await self._database.read(partial(_content, stated.content_sha256))
            self._issuers = stated.digest, await asyncio.to_thread(lambda: Issuers.read(peek_bulletin(content)))
        return self._issuers[1]

    async def issuer(self, name: str, now: int, *, doubted: bool = False) -> Issuer:
        """An issuer with the keys that count now. Raises ``TOKEN`` and ``EXPIRED``."""
        issuer = (await self.issuers(doubted=doubted)).get(name)
        envelope = await self._database.read(partial(stored_key_set, name)) if issuer.fetcher else b""
        return issuer.with_fetched(IssuerKeys.peek(envelope) if envelope else None, at=now, now=now)

    async def is_of_member(self, header: DataSetHeader) -> bool:
        """Whether the header's signer was ever allowed to store its owner's data. Raises as :class:`Authority`."""
        mark = sealer(header.description.owner, header.description.owner_identity, header.signer.fingerprint)
        return await self._authority.newest(mark, sure=True) is not None

    def changed(self, owner: str) -> None:
        """The list may be the first one of another identity with this name."""
        self._holders.pop(owner, None)

    async def _list(self, owner: str, fingerprint: str) -> Delegations | None:
        """An earlier owner of this name has a list too. Without a fingerprint, this returns any of them."""
        version = self._authority.version
        known = self._lists.use((owner, fingerprint))
        if known is not None and known[0] == version:
            return known[1]
        query = select(ChangeRow.content).join(TopicRow, TopicRow.content_sha256 == ChangeRow.content_sha256)
        query = query.where(TopicRow.owner == owner, TopicRow.fingerprint.startswith(fingerprint)).limit(1)
        content = await self._database.read(lambda session: session.scalar(query))
        found = None if content is None else await asyncio.to_thread(Delegations.of, content)
        self._lists[owner, fingerprint] = version, found
        return found


def _content(sha256: str, session: Session) -> bytes:
    return session.get_one(ChangeRow, sha256).content
