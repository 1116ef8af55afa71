"""Adds the epochs that custodians or the ledger have, and that this coordinator's database lacks."""

from __future__ import annotations

import asyncio
import secrets
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Hashable, Sequence
from contextlib import suppress
from functools import partial

from sqlalchemy import select
from sqlalchemy.orm import Session

from keyquorum_coordinator.ceremonies.lost_epochs import LostEpochs
from keyquorum_coordinator.ceremonies.manager import Ceremonies, KeyEpoch
from keyquorum_coordinator.custodians.fanout import Fanout
from keyquorum_coordinator.keys.certificates import fetch_certificate
from keyquorum_coordinator.storage.database import Database, KeyRow
from keyquorum_coordinator.storage.rosters import older_rosters
from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.changes.real_epochs import ClaimedEpoch
from keyquorum_core.changes.statement import Question
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, UnavailableError
from keyquorum_core.operators.roster import Roster, peek_roster
from keyquorum_runtime.system.logs import logger

__all__ = ["Learning"]

_SEARCH_PAUSE = 60.0  # seconds between searches for lost epochs
_DOUBTED_SECONDS = 10.0  # of each round, for the epochs that no quorum lists
_Where = tuple[str, int]

_log = logger()


class Learning:
    """``attempt`` runs a named piece of work unless it has failed recently, and logs its error."""

    def __init__(
        self,
        database: Database,
        fanout: Fanout,
        ceremonies: Ceremonies,
        now: Callable[[], int],
        attempt: Callable[[Hashable, Callable[[], Awaitable[None]]], Awaitable[None]],
    ) -> None:
        self._database = database
        self._fanout = fanout
        self._ceremonies = ceremonies
        self._now = now
        self._attempt = attempt
        self._lost = None if ceremonies.changes is None else LostEpochs(fanout, ceremonies.changes)
        self._next_search = 0.0

    async def learn(self) -> Sequence[KeyEpoch]:
        """Returns all epochs that the coordinator then knows."""
        epochs = await self._ceremonies.keys()
        known = {(each.key_id, each.epoch) for each in epochs}
        listing: dict[_Where, list[str]] = defaultdict(list)
        for link in self._fanout.links.values():
            for where in link.keys.keys() - known:
                listing[where].append(link.id)
        doubted: dict[str, list[_Where]] = defaultdict(list)
        for where, names in sorted(listing.items()):
            if self._fanout.quorum.is_qualified(names):
                await self._attempt(("learn", *where), partial(self._learn_one, *where))
            else:
                for name in names:
                    doubted[name].append(where)
        await asyncio.gather(
            *(self._attempt(("learn from", name), partial(self._learn_from, name, doubted[name])) for name in doubted)
        )
        found_lost = await self._search(known)
        return await self._ceremonies.keys() if found_lost or listing else epochs

    async def _learn_one(self, key_id: str, number: int) -> None:
        await self._store(await fetch_certificate(self._fanout.links, await self._rosters(), key_id, number))

    async def _learn_from(self, name: str, doubted: Sequence[_Where]) -> None:
        """A liar can invent epochs and answer slowly. So its time is limited, and only its own epochs wait for it."""
        link, rosters = {name: self._fanout.links[name]}, await self._rosters()
        real: list[bytes] = []
        problem: KeyquorumError = UnavailableError(Reason.UNAVAILABLE, f"custodian {name} sends no certificate in time")
        with suppress(TimeoutError):
            async with asyncio.timeout(_DOUBTED_SECONDS):
                for where in reversed(doubted):
                    try:
                        envelope = await fetch_certificate(link, rosters, *where)
                        await self._require_real(envelope, rosters)
                        real.append(envelope)
                    except KeyquorumError as error:
                        problem = error
        if not real:
            raise problem
        for envelope in real:
            await self._store(envelope)

    async def _require_real(self, envelope: bytes, rosters: Sequence[Roster]) -> None:
        """A void certificate has valid signatures too. Clients would refuse every list of keys that has it."""
        changes, quorum = self._ceremonies.changes, self._fanout.quorum
        if changes is None or not self._fanout.roster.cluster_id:
            return
        found = await asyncio.to_thread(peek_certificate, envelope)
        claimed = ClaimedEpoch(found.plan.key_id, found.plan.epoch, found.digest)
        question = Question(secrets.token_hex(16), changes=(claimed.digest,), keys=(claimed.name,))
        stated = (await asyncio.to_thread(changes.verified, question, await changes.ask(question))).current
        is_older = any(each.digest == found.plan.roster_digest and not each.cluster_id for each in rosters)
        if not claimed.is_decided(stated, quorum) and not (is_older and claimed.is_uncontested(stated, quorum)):
            raise RefusedError(Reason.EPOCH, f"no quorum of custodians confirms epoch {claimed.name}")

    async def _search(self, known: set[tuple[str, int]]) -> bool:
        """Learn the epochs that only the ledger has, if a search is due. Returns whether there were any."""
        if self._lost is None or not self._fanout.roster.cluster_id or time.monotonic() < self._next_search:
            return False
        if not self._fanout.quorum.is_qualified([link.id for link in self._fanout.links.values() if link.connected]):
            return False
        found = await self._lost.find(known)
        if found is None:
            return False
        self._next_search = time.monotonic() + _SEARCH_PAUSE
        for key_id, numbers in sorted(found.items()):
            await self._attempt(("lost", key_id), partial(self._learn_lost, self._lost, key_id, numbers))
        return bool(found)

    async def _learn_lost(self, lost: LostEpochs, key_id: str, numbers: set[int]) -> None:
        async for envelope in lost.certificates(key_id, numbers):
            await self._store(envelope)

    async def _store(self, envelope: bytes) -> None:
        """Add the epoch of a verified certificate."""
        plan = peek_certificate(envelope).plan
        key_id, number, now = plan.key_id, plan.epoch, self._now()

        def work(session: Session) -> None:
            stored = session.get(KeyRow, (key_id, number))
            if stored is not None and stored.state == "destroyed":  # while the certificate was on its way
                return
            later = session.scalars(
                select(KeyRow).where(KeyRow.key_id == key_id, KeyRow.epoch > number).order_by(KeyRow.epoch)
            ).first()
            session.merge(
                KeyRow(
                    key_id=key_id,
                    epoch=number,
                    state="active" if later is None else "retired",
                    certificate=envelope,
                    ceremony_id=plan.ceremony_id,
                    created_at=plan.created_at,
                    retired_at=None if later is None else now,
                )
            )
            for earlier in session.scalars(
                select(KeyRow).where(KeyRow.key_id == key_id, KeyRow.epoch < number, KeyRow.state == "active")
            ):
                earlier.state, earlier.retired_at = "retired", now

        await self._database.write(work)
        _log.info("key.found", key=key_id, epoch=number)

    async def _rosters(self) -> list[Roster]:
        present = self._fanout.roster
        return [present, *await self._database.read(lambda x: list(map(peek_roster, older_rosters(x, present))))]
