"""Who acts for an owner's name or identity, as a quorum of custodians states it (docs/spec/transfer.md).

The coordinator judges no change. It asks the custodians, but only about owners for which it has seen a transfer whose
waiting period may be over. So the calls of all other owners cost nothing.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import time
from functools import partial
from typing import Final

from sqlalchemy import select
from sqlalchemy.orm import Session

from keyquorum_coordinator.custodians.fanout import Fanout
from keyquorum_coordinator.ledger.changes import Changes
from keyquorum_coordinator.storage.change_table import ChangeRow
from keyquorum_coordinator.storage.database import Database
from keyquorum_core.changes import transfers, waiting
from keyquorum_core.changes.statement import Question
from keyquorum_core.changes.topics import Topic
from keyquorum_core.changes.transfers import Step, Transfer, follow_stated, retired, transferred, walk_steps
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, UnavailableError
from keyquorum_core.operators.bulletin import Bulletin, peek_bulletin

__all__ = ["Heirs"]

_FRESH_SECONDS: Final = 2.0
_MOST_KEPT: Final = 100_000
_AT_ONCE: Final = 500


class Heirs:
    """With ``sure``, a method asks the custodians in any case, and raises ``NO_QUORUM`` if they do not agree. Without
    it, the last answer counts while they are away."""

    def __init__(self, changes: Changes, fanout: Fanout, database: Database) -> None:
        self._changes = changes
        self._fanout = fanout
        self._database = database
        self._seen: set[str] = set()
        """The digests of the changes in which custodians say that a period is over."""
        self._counted: set[str] = set()
        """The digests of the changes whose period is over, as someone claims."""
        self._unread: set[str] = set()
        """Those of them that the database has not had so far."""
        self._involved: set[Topic] = set()
        self._looked = -_FRESH_SECONDS
        self._looking = asyncio.Lock()
        self._stated: dict[Topic, tuple[str, float]] = {}

    async def of_name(self, name: str, *, sure: bool = False) -> Step | None:
        """The last of the transfers that lead to the owner that controls this name. None if there is none."""
        first = await self._means(transferred(name), sure)
        steps = await self.steps(first, sure=sure) if first else []
        return steps[-1] if steps else None

    async def steps(self, fingerprint: str, *, sure: bool = False) -> list[Step]:
        """The transfers that lead from this identity to the one that acts for it now."""
        first = retired(fingerprint)
        # A restored database can lack the later transfers too.
        means = partial(self._means, also_unseen=sure)
        return await follow_stated(walk_steps(fingerprint), lambda mark: means(mark, sure and mark == first))

    async def may_be_retired(self, fingerprint: str) -> bool:
        """Whether someone claims that the waiting period of this identity's transfer is over."""
        return bool(self._fanout.roster.cluster_id) and retired(fingerprint) in await self._may_have_changed()

    async def has_name(self, name: str, fingerprint: str) -> bool:
        """Whether a quorum knows this identity under this name now. Raises ``NO_QUORUM``."""
        return fingerprint == await self.fingerprint_of(name)

    async def fingerprint_of(self, name: str) -> str | None:
        """The identity that a quorum knows under this name now, if any. Raises ``NO_QUORUM``."""
        if not self._fanout.roster.cluster_id:  # custodians state nothing
            return None
        question = Question(secrets.token_hex(16), owner=name)
        statements = await asyncio.to_thread(self._changes.verified, question, await self._changes.ask(question))
        try:
            return statements.fingerprint_of(name)
        except RefusedError:
            return None

    async def _means(self, topic: Topic, sure: bool, *, also_unseen: bool = False) -> str:
        if not self._fanout.roster.cluster_id:
            return ""
        means, at = self._stated.get(topic, ("", -_FRESH_SECONDS))
        is_fresh = time.monotonic() - at < _FRESH_SECONDS
        if means and (is_fresh or topic.kind == retired("").kind):  # a decided retirement is final
            return means
        if not sure and (is_fresh or not (also_unseen or topic in await self._may_have_changed())):
            return means
        question = Question(secrets.token_hex(16), (topic.tag,))
        try:
            answer = await self._changes.ask(question, urgent=True)
            statements = await asyncio.to_thread(self._changes.verified, question, answer)
            means = statements.decided(topic).means
        except KeyquorumError as error:
            if error.reason is not Reason.NO_QUORUM or (sure and not means):
                raise
        if not means and topic.kind == retired("").kind:  # another call can have learned of it meanwhile
            means, _ = self._stated.get(topic, ("", 0.0))
        if len(self._stated) >= _MOST_KEPT:
            # A retired owner could fill this with invented signers, so that its own transfer is forgotten.
            self._stated = {each: stated for each, stated in self._stated.items() if stated[0]}
        self._stated[topic] = means, time.monotonic()
        return means

    async def _may_have_changed(self) -> set[Topic]:
        async with self._looking:
            if time.monotonic() - self._looked >= _FRESH_SECONDS:
                # Owners must still get the status while the database is away.
                with contextlib.suppress(UnavailableError):
                    await self._look()
                self._looked = time.monotonic()
        return self._involved

    async def _look(self) -> None:
        for digest, sha256 in await self._database.read(partial(_new_words, self._seen)):
            counted = waiting.Waited.read(await self._change(sha256)).change
            # A liar can offer thousands of words for one large transfer.
            if counted not in self._counted:
                self._counted.add(counted)
                self._unread.add(counted)
            self._seen.add(digest)
        if not self._unread:
            return
        # It can also offer the real words before the coordinator has got a lost transfer back.
        for digest, kind, sha256 in await self._database.read(partial(_stored, list(self._unread))):
            if kind == transfers.KIND and digest in self._unread:
                found = Transfer.read(await self._change(sha256))
                self._involved |= {transferred(found.owner), retired(found.identity.fingerprint)}
            self._unread.discard(digest)

    async def _change(self, sha256: str) -> Bulletin:
        content = await self._database.read(lambda session: session.get_one(ChangeRow, sha256).content)
        return await asyncio.to_thread(peek_bulletin, content)


def _new_words(known: set[str], session: Session) -> list[tuple[str, str]]:
    counted = select(ChangeRow.digest, ChangeRow.content_sha256).filter_by(owner="", kind=waiting.KIND)
    return [(digest, sha256) for digest, sha256 in session.execute(counted) if digest not in known]


def _stored(digests: list[str], session: Session) -> list[tuple[str, str, str]]:
    query = select(ChangeRow.digest, ChangeRow.kind, ChangeRow.content_sha256)
    # A malformed content can be the bare payload of a transfer.
    query = query.where(ChangeRow.digest != ChangeRow.content_sha256)
    found: list[tuple[str, str, str]] = []
    for first in range(0, len(digests), _AT_ONCE):
        rows = session.execute(query.where(ChangeRow.digest.in_(digests[first : first + _AT_ONCE])))
        found += [(digest, kind, sha256) for digest, kind, sha256 in rows]
    return found
