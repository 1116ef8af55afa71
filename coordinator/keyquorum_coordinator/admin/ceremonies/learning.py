"""Adds the epochs and erasures that custodians or the ledger have, and that this coordinator's database lacks."""

from __future__ import annotations

import asyncio
import secrets
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import aclosing, suppress
from functools import partial
from itertools import islice, pairwise

from sqlalchemy.orm import Session

from keyquorum_coordinator.admin.ceremonies.destroy import mark_destroyed
from keyquorum_coordinator.admin.ceremonies.lost_epochs import LostEpochs
from keyquorum_coordinator.admin.ceremonies.manager import CeremonyManager, KeyEpoch
from keyquorum_coordinator.admin.keys.certificates import fetch_certificate
from keyquorum_coordinator.admin.keys.epochs import store_epoch
from keyquorum_coordinator.admin.keys.stored_certificates import EpochId, pages, stored_certificates
from keyquorum_coordinator.custodians.connection import CustodianLink
from keyquorum_coordinator.custodians.fanout import Fanout
from keyquorum_coordinator.data.retained_headers import may_be_erased
from keyquorum_coordinator.ledger.contents import ChangeContents, follows, unpadded
from keyquorum_coordinator.pacing import Pacer
from keyquorum_coordinator.storage.database import Database
from keyquorum_coordinator.storage.plain_sql import within
from keyquorum_coordinator.storage.rosters import keep_roster, older_rosters
from keyquorum_core.ceremony.certified import open_certificate, peek_certificate
from keyquorum_core.ceremony.make import EpochCertificate
from keyquorum_core.changes.epochs import ERASED, epoch_topic
from keyquorum_core.changes.real_epochs import UnverifiedEpoch
from keyquorum_core.changes.statement import LedgerStatement, Question
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, UnavailableError
from keyquorum_core.joining.documents import Document
from keyquorum_core.operators.roster import Roster, peek_roster
from keyquorum_runtime.system.logs import logger

_SEARCH_PAUSE = 60.0  # seconds between searches for lost epochs
_DOUBTED_SECONDS = 10.0  # of each round, for the epochs that no quorum lists
_RETIRED_IN_A_ROUND = 64  # certificates to verify. There can be thousands, and rotations wait for them

_log = logger()


class Learning:
    """``attempt`` runs a named piece of work unless it has failed recently, and logs its error."""

    def __init__(
        self,
        database: Database,
        fanout: Fanout,
        ceremonies: CeremonyManager,
        lost: LostEpochs,
        now: Callable[[], int],
        attempt: Callable[[Hashable, Callable[[], Awaitable[None]]], Awaitable[None]],
    ) -> None:
        self._database = database
        self._fanout = fanout
        self._ceremonies = ceremonies
        self._now = now
        self._attempt = attempt
        self._lost = lost
        self._next_search = 0.0
        self._has_rosters = False
        self._intact: set[EpochId] = set()
        """The epochs whose stored certificates were verified since the start."""

    async def learn(self) -> None:
        """Store the unknown epochs that custodians confirm."""
        await self._attempt("rosters", self._learn_rosters)
        known = {(each.key_id, each.epoch) for each in await self._ceremonies.keys()}
        listing: dict[EpochId, list[str]] = defaultdict(list)
        for link in self._fanout.links.values():
            for where in link.keys.keys() - known:
                listing[where].append(link.id)
        doubted: dict[str, list[EpochId]] = defaultdict(list)
        for where, names in sorted(listing.items()):
            if self._fanout.quorum.is_qualified(names):
                await self._attempt(("learn", *where), partial(self._learn_one, *where))
            else:
                for name in names:
                    doubted[name].append(where)
        await asyncio.gather(
            *(self._attempt(("learn from", name), partial(self._learn_from, name, doubted[name])) for name in doubted)
        )
        await self._search(known)

    async def verify_stored(self, pacer: Pacer) -> bool:
        """Replace the stored certificates that are invalid, or are not those that a quorum holds. Clients refuse a
        list of keys that has one false epoch. Returns whether one was replaced."""
        epochs = await self._ceremonies.keys()
        held = dict(self._unverified(epochs, "active"))
        held.update(islice(self._unverified(epochs, "retired"), _RETIRED_IN_A_ROUND))
        if not held:
            return False
        rosters = await self._rosters()
        has_replaced = False
        for page in pages(list(held)):
            async with pacer.step():
                stored = await stored_certificates(self._database, page)
                self._intact |= await asyncio.to_thread(_intact_among, stored, held, rosters)
            for where in sorted(stored.keys() - self._intact):
                await self._attempt(("mend", *where), partial(self._mend, *where))
                has_replaced |= where in self._intact
        return has_replaced

    def _unverified(self, epochs: Sequence[KeyEpoch], state: str) -> Iterator[tuple[EpochId, str]]:
        """The epochs in this state that are not verified yet, each with the digest that a quorum holds."""
        for each in epochs:
            where = each.key_id, each.epoch
            if each.state == state and where not in self._intact and (digest := self._held_digest(where)):
                yield where, digest

    def _held_digest(self, where: EpochId) -> str:
        """The digest of the certificate that a quorum holds. Empty if there is none."""
        holders: dict[str, list[str]] = defaultdict(list)
        for link in self._fanout.links.values():
            if link.connected and not link.restored and where in link.digests:
                holders[link.digests[where]].append(link.id)
        return next((digest for digest, names in holders.items() if self._fanout.quorum.is_qualified(names)), "")

    async def _mend(self, key_id: str, number: int) -> None:
        await self._learn_one(key_id, number)
        self._intact.add((key_id, number))

    async def _learn_rosters(self) -> None:
        """Store the ledger's rosters that this database has missed. No epoch from before a gap could be verified."""
        changes = self._ceremonies.changes
        if self._has_rosters:
            return
        while (oldest := (await self._rosters())[-1]).first_roster:
            found = None
            async with aclosing(changes.contents.candidates(oldest.previous, urgent=True)) as copies:
                async for copy in copies:
                    found = await asyncio.to_thread(_predecessor, await unpadded(copy), oldest) or found
                    if found is not None and not found.missing(found.roster):
                        break
            if found is None:
                return
            await self._database.write(partial(keep_roster, roster=found.roster, envelope=found.envelope))
        pairs = [each for each in pairwise(await self._rosters()) if each[0].first_roster]
        kept = [await _keep_successor(changes.contents, *each) for each in pairs]
        # Without the first roster, clients would get a liar's copy of the second one.
        has_first = not pairs or await changes.contents.find(self._fanout.roster.cluster_id) is not None
        self._has_rosters = has_first and all(kept)

    async def _learn_one(self, key_id: str, number: int) -> None:
        await self._store(await self._fetch(self._fanout.links, await self._rosters(), key_id, number))

    async def _learn_from(self, name: str, doubted: Sequence[EpochId]) -> None:
        """A liar can invent epochs and answer slowly. So its time is limited, and only its own epochs wait for it."""
        link, rosters = {name: self._fanout.links[name]}, await self._rosters()
        real: list[bytes] = []
        problem: KeyquorumError = UnavailableError(Reason.UNAVAILABLE, f"custodian {name} sends no certificate in time")
        with suppress(TimeoutError):
            async with asyncio.timeout(_DOUBTED_SECONDS):
                for where in reversed(doubted):
                    try:
                        real.append(await self._fetch(link, rosters, *where))
                    except KeyquorumError as error:
                        problem = error
        if not real:
            raise problem
        for envelope in real:
            await self._store(envelope)

    async def _fetch(
        self, links: Mapping[str, CustodianLink], rosters: Sequence[Roster], key_id: str, number: int
    ) -> bytes:
        return await fetch_certificate(links, rosters, key_id, number, confirm=partial(self._require_real, rosters))

    async def _require_real(self, rosters: Sequence[Roster], found: EpochCertificate) -> None:
        """Raise ``EPOCH`` unless custodians confirm this certificate. Valid signatures are not enough: it can be void,
        erased, or forged by a quorum of an earlier roster. Clients would refuse every list of keys that has it."""
        if not (self._is_listed(found) or await self._is_stated(rosters, found)):
            raise RefusedError(Reason.EPOCH, f"no quorum confirms epoch {found.plan.key_id}/{found.plan.epoch}")

    def _is_listed(self, found: EpochCertificate) -> bool:
        """Whether enough custodians describe themselves as holders of this certificate."""
        holders = [name for name, digest in self._listed(found).items() if digest == found.digest]
        return self._fanout.quorum.is_qualified(holders)

    def _listed(self, found: EpochCertificate) -> dict[str, str]:
        """The digest that each custodian lists for this certificate's epoch."""
        where = found.plan.key_id, found.plan.epoch
        # The list of an absent or restored custodian can be older than an erasure.
        current = [link for link in self._fanout.links.values() if link.connected and not link.restored]
        return {link.id: link.digests[where] for link in current if where in link.digests}

    async def _is_stated(self, rosters: Sequence[Roster], found: EpochCertificate) -> bool:
        """Whether a quorum states that the epoch is real, and not erased."""
        changes, quorum = self._ceremonies.changes, self._fanout.quorum
        claimed = UnverifiedEpoch(found.plan.key_id, found.plan.epoch, found.digest)
        tag = epoch_topic(claimed.key_id, claimed.epoch).tag
        question = Question(secrets.token_hex(16), topics=(tag,), changes=(claimed.digest,), keys=(claimed.name,))
        current = (await asyncio.to_thread(changes.verified, question, await changes.ask(question))).current
        stated = {name: each for name, each in current.items() if not _says_erased(each, claimed, tag)}
        if claimed.is_committed(stated, quorum):
            return True
        is_older = any(each.digest == found.plan.roster_digest and not each.cluster_id for each in rosters)
        return is_older and claimed.is_uncontested(stated, quorum)

    async def _search(self, known: set[tuple[str, int]]) -> None:
        """Learn the epochs and erasures that only the ledger has, if a search is due."""
        if time.monotonic() < self._next_search:
            return
        if not self._fanout.quorum.is_qualified([link.id for link in self._fanout.links.values() if link.connected]):
            return
        found = await self._lost.find(known)
        if found is None:
            return
        self._next_search = time.monotonic() + _SEARCH_PAUSE
        for key_id, numbers in sorted(found.items()):
            await self._attempt(("lost", key_id), partial(self._learn_lost, key_id, numbers))
        await self._attempt("erasures", self._learn_erasures)

    async def _learn_erasures(self) -> None:
        def is_held(where: EpochId) -> bool:
            links = self._fanout.links.values()
            return self._fanout.quorum.is_qualified([link.id for link in links if where in link.keys])

        def mark(key_id: str, epoch: int, session: Session) -> None:
            if not may_be_erased(key_id, epoch, session):  # otherwise its ceremony still collects receipts
                mark_destroyed(session, key_id, epoch, self._now())

        live = [(each.key_id, each.epoch) for each in await self._ceremonies.keys() if each.state != "destroyed"]
        async for where in self._lost.erased([where for where in live if not is_held(where)]):
            await self._database.write(partial(mark, *where))

    async def _learn_lost(self, key_id: str, numbers: set[int]) -> None:
        async for envelope in self._lost.certificates(key_id, numbers):
            await self._store(envelope)

    async def _store(self, envelope: bytes) -> None:
        """Add the epoch of a confirmed certificate."""
        found, now = peek_certificate(envelope), self._now()
        await self._database.write(lambda session: store_epoch(within(session), envelope, found, now))
        _log.info("key.found", key=found.plan.key_id, epoch=found.plan.epoch)

    async def _rosters(self) -> list[Roster]:
        present = self._fanout.roster
        return [present, *await self._database.read(lambda x: list(map(peek_roster, older_rosters(x, present))))]


async def _keep_successor(contents: ChangeContents, roster: Roster, before: Roster) -> bool:
    """Store an envelope that clients can follow, if there is one. They also need the earlier operators' signatures."""
    async with aclosing(contents.candidates(roster.digest, urgent=True)) as copies:
        async for copy in copies:
            if await asyncio.to_thread(follows, copy, before):
                await contents.keep(copy)
                return True
    return False


def _predecessor(envelope: bytes, later: Roster) -> Document | None:
    """The roster before ``later``, with only its operators' valid signatures. A liar could pad or spoil its copy."""
    with suppress(KeyquorumError):
        roster = peek_roster(envelope)
        if roster.digest == later.previous and roster.version < later.version:
            found = Document.peek(envelope).verified([roster], search=[roster])
            # A hostile coordinator could have entered the first roster without signatures, which is valid.
            return None if roster.first_roster and found.missing(roster) else found
    return None


def _intact_among(
    stored: Mapping[EpochId, bytes], held: Mapping[EpochId, str], rosters: Sequence[Roster]
) -> set[EpochId]:
    return {where for where, envelope in stored.items() if _is_intact(envelope, held[where], rosters)}


def _is_intact(envelope: bytes, digest: str, rosters: Sequence[Roster]) -> bool:
    """Whether the certificate has this digest, and valid signatures if its roster is known."""
    try:
        found = peek_certificate(envelope)
        if any(each.digest == found.plan.roster_digest for each in rosters):
            open_certificate(envelope, rosters)
    except KeyquorumError:
        return False
    return found.digest == digest


def _says_erased(statement: LedgerStatement, claimed: UnverifiedEpoch, tag: str) -> bool:
    return statement.topic(tag).decided_means == ERASED or claimed.was_erased(statement)
