"""Gets the keys of slots from the custodians: confirmed ones for new data, and those that ciphertexts name."""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from typing import Final, TypeVar

from keyquorum.cluster.asking import gather
from keyquorum.cluster.keys import KeyRecord, require_not_erased
from keyquorum.cluster.progress import silent
from keyquorum.cluster.session import Session
from keyquorum.data.key_requests import make_request
from keyquorum.data.small.epochs import Epochs
from keyquorum.data.small.stock import Stock
from keyquorum.data.small.stock_copies import StockCopies
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.keywrap import LoadedKeys
from keyquorum_core.derivation import Combination
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, UnavailableError
from keyquorum_core.job.basics import DATA_PURPOSE
from keyquorum_core.release.ciphertext import Header, SlotKey
from keyquorum_core.release.key_request import KeyRequest, sign_key_request
from keyquorum_core.release.slot_answers import SlotAnswers
from keyquorum_core.release.slots import SLOT_BYTES, Scope, most_slots, new_slots
from keyquorum_core.release.stock_copy import stock_digest

__all__ = ["Seen", "Source"]

_FIRST_PAUSE: Final = 5.0
_LONGEST_PAUSE: Final = 60.0
_EMPTY: Final = ", and the stock is empty"
_SHORT_GRACE: Final = 1.0
"""Seconds to wait for the last custodians if the stock can replace them."""
_LOG = logging.getLogger("keyquorum")


_Error = TypeVar("_Error", bound=KeyquorumError)


@dataclass
class Seen:
    """The newest epoch of a key that a look-up has found, also if it cannot be used yet.

    Unlike the profile's ended epochs, it needs no statements, so it also works under a roster without a cluster id.
    """

    epoch: int = 0
    roster: str = ""
    """The digest of the roster whose custodians have stated it."""


class _Failures:
    """The last failure to get new slots. The pause after it grows with each one."""

    def __init__(self) -> None:
        self.error: KeyquorumError | None = None
        self._pause = _FIRST_PAUSE
        self._until = 0.0

    def pauses(self) -> bool:
        return time.monotonic() < self._until

    def note(self, error: _Error) -> _Error:
        self.error = error
        if not self.pauses():
            self._until, self._pause = time.monotonic() + self._pause, min(2 * self._pause, _LONGEST_PAUSE)
        return error


class Source:
    """The slots of one scope. It keeps no keys. ``stock`` is the number of confirmed slots to keep ready."""

    def __init__(self, session: Session, keys: LoadedKeys, scope: Scope, stock: int, seen: Seen) -> None:
        self._session = session
        self._keys = keys
        self.owner = keys.owner_identity
        self.scope = scope
        self.digest = scope.digest
        self.epochs = Epochs(session, scope, keys.owner_identity)
        self._stock_size = stock
        self._copies = StockCopies(session, scope, keys.identity)
        self._seen = seen
        self._present: tuple[KeyRecord, Stock] | None = None
        self._kept_under = ""
        """The digest of the roster whose custodians have stated that they keep the present epoch."""
        self._changing = asyncio.Lock()
        self._filling = False
        self._needs_approvals = False  # then a call must not wait for people a second time, only for the stock
        self._doubt = False  # whether the last new slots were not certain
        self._failed = _Failures()

    # -- new data ------------------------------------------------------------------------------------------------------

    async def prepare(self) -> int:
        """Move to the newest epoch, fill its stock if that is needed, and return its number."""
        record, stock = await self._newest()
        if self._stock_size:
            await self._copies.synchronise(stock)
        try:
            await self._fill(record, stock)
        except KeyquorumError:
            if not stock.entries:
                raise
        return record.epoch

    async def newest_epoch(self) -> int:
        """Move to the newest epoch, and return its number."""
        return (await self._newest())[0].epoch

    async def _newest(self, *, unless_known: bool = False) -> tuple[KeyRecord, Stock]:
        async with self._changing:
            if unless_known and self._present is not None:
                return self._present
            while True:
                roster = self._session.profile.roster.digest
                record = await self._session.newest(self._session.connection("owner"), self.scope.key_id)
                if roster == self._session.profile.roster.digest:
                    break
            # A custodian that stays away can delay the next steps. That must not keep a retired epoch's key in use.
            if roster != self._seen.roster:  # earlier custodians could have invented a high number
                self._seen.roster, self._seen.epoch = roster, 0
            self._seen.epoch = max(record.epoch, self._seen.epoch)
            await self._session.check_usable(record)
            is_same = self._present is not None and self._present[0].certificate_sha256 == record.certificate_sha256
            if not is_same or self._kept_under != roster:
                await self.epochs.keep(record.epoch)
                self._kept_under = roster
            if self._present is None or not is_same:
                made_for = stock_digest(self.digest, record.certificate_sha256, self._keys.identity.public)
                path = self._session.profile.state_dir / "slots" / self.digest.hex()[:32]
                self._present = record, await asyncio.to_thread(Stock, path, made_for)
                self._failed = _Failures()
            return self._present

    async def for_new_data(self, count: int) -> list[SlotKey]:
        """Confirmed keys of the newest epoch: at least one, and at most ``count`` or what one request has room for.

        A quorum that answers a request for new data has not retired the epoch. So a known epoch needs no look-up.
        """
        record, stock = self._present or await self._newest(unless_known=True)
        if record.epoch < self._seen.epoch or self._session.profile.has_ended(self.scope.key_id, record.epoch):
            record, stock = await self._newest()
        while True:
            try:
                await self._session.check_usable(record)
                keys = await self._under(record, stock, min(count, most_slots(record.quorum)))
                # Earlier custodians could have stated a registration that the ledger lacks.
                if self._kept_under != (roster := self._session.profile.roster.digest):
                    await self.epochs.keep(record.epoch)
                    self._kept_under = roster
                self._session.require_not_ended(record.key_id, record.epoch)
            except KeyquorumError as error:
                if not _may_be_rotated(error):
                    raise
                tried, (record, stock) = record.certificate_sha256, await self._newest()
                if record.certificate_sha256 == tried:
                    raise
            else:
                return keys

    async def _under(self, record: KeyRecord, stock: Stock, count: int) -> list[SlotKey]:
        if not (stock.entries and self._doubt and self._failed.pauses()):
            grace = min(self._session.grace, _SHORT_GRACE) if stock.entries else self._session.grace
            keys = await self._new(record, _tickets(count), grace)
            if isinstance(keys, list):
                await self._top_up(record, stock)
                return keys
            if self._stock_size and not stock.entries:
                await self._copies.synchronise(stock)
            if not stock.entries:
                raise keys
            _LOG.warning("warning: %s. The stock is used.", keys.message.removesuffix(_EMPTY))
        return await self._from_stock(record, stock, count)

    async def _new(self, record: KeyRecord, tickets: Sequence[bytes], grace: float) -> list[SlotKey] | UnavailableError:
        """The keys of new slots, or why they are not certain."""
        # Each slot counts in the owner's quota, also if it cannot be used. So after a failure, one is tried first.
        if (
            self._doubt
            and len(tickets) > 1
            and not isinstance(tried := await self._new(record, _tickets(1), grace), list)
        ):
            return tried
        answers, found = await self._ask(record, tickets, new_data=True, grace=grace)
        self._needs_approvals = answers.needed_approvals
        if (keys := answers.new_keys(found)) is None:
            self._doubt = True
            return self._failed.note(_not_confirmed(record, found))
        if self._doubt:
            self._doubt, self._failed = False, _Failures()
        return keys

    async def _from_stock(self, record: KeyRecord, stock: Stock, count: int) -> list[SlotKey]:
        tickets, checks = zip(*stock.take(count), strict=True)
        slots = new_slots(self._keys.identity.public, tickets)
        wanted = [Header.of(self.digest, record.epoch, *each).to_bytes() for each in zip(slots, checks, strict=True)]
        answers, found = await self._ask(record, tickets, new_data=True, wanted=wanted)
        # Only now: a process that has missed a rotation must not replace the new epoch's stock with its own.
        await asyncio.to_thread(stock.save)
        keys = list(answers.wanted_keys(found).values()) or answers.new_keys(found)
        if keys is None:
            raise _not_confirmed(record, found)
        return [keys[each % len(keys)] for each in range(count)]

    async def _top_up(self, record: KeyRecord, stock: Stock) -> None:
        """The caller has its keys, so a failure is only a warning."""
        if self._filling or self._failed.pauses() or self._needs_approvals:
            return
        self._filling = True
        try:
            await self._fill(record, stock)
        except KeyquorumError as error:
            _LOG.warning("warning: the stock of slots for key %s can't be filled (%s).", record.key_id, error.reason)
        finally:
            self._filling = False

    async def _fill(self, record: KeyRecord, stock: Stock) -> None:
        size = min(self._stock_size, most_slots(record.quorum))
        if len(stock.entries) >= size and not (size and stock.taken):
            return
        if self._failed.error is not None and self._failed.pauses():
            raise self._failed.error.with_traceback(None)
        tickets = _tickets(size)
        try:
            keys = await self._new(record, tickets, self._session.grace)
        except KeyquorumError as error:
            self._failed.note(error)
            raise
        if not isinstance(keys, list):
            raise keys
        stock.fill([(ticket, key.key_check) for ticket, key in zip(tickets, keys, strict=True)])
        await asyncio.to_thread(stock.save)
        await self._copies.replace(stock)

    # -- stored data ---------------------------------------------------------------------------------------------------

    async def named_by(self, headers: Collection[Header]) -> dict[bytes, SlotKey | KeyquorumError]:
        """For each header, by its bytes: its key, or why there is none."""
        by_epoch: dict[int, list[Header]] = {}
        for header in headers:
            by_epoch.setdefault(header.epoch, []).append(header)
        outcomes: dict[bytes, SlotKey | KeyquorumError] = {}
        for epoch, left in by_epoch.items():
            try:
                record = await self._session.certified(self._session.connection("owner"), self.scope.key_id, epoch)
                size = most_slots(record.quorum)
                while left:
                    outcomes |= await self._open(record, left[:size])
                    del left[:size]
            except KeyquorumError as error:
                outcomes |= {each.to_bytes(): error for each in left}
        return outcomes

    async def _open(self, record: KeyRecord, headers: Sequence[Header]) -> dict[bytes, SlotKey | KeyquorumError]:
        wanted, slots = [each.to_bytes() for each in headers], list(dict.fromkeys(each.slot for each in headers))
        answers, found = await self._ask(record, slots, new_data=False, wanted=wanted)
        if self._session.has_earlier_rule(record):
            await require_not_erased(self._session.connection("owner"), self._session.profile, record)
            await self.epochs.require_permitted(record.epoch)
        keys = answers.wanted_keys(found)
        return {each: keys.get(each) or _no_match(found, certain=answers.is_certain(found)) for each in wanted}

    # -- one request ---------------------------------------------------------------------------------------------------

    async def _ask(
        self,
        record: KeyRecord,
        slots: Sequence[bytes],
        *,
        new_data: bool,
        wanted: Collection[bytes] = (),
        grace: float | None = None,
    ) -> tuple[SlotAnswers, Combination]:
        session, scope = self._session, self.scope
        await session.keep_up(scope.key_id)
        if new_data:  # the roster may have changed just now
            record.require_rule_of(session.profile)
        keys = await session.unlocked("owner")  # with a workload's present token

        def prepare() -> tuple[RecipientKey, KeyRequest, bytes]:
            recipient = RecipientKey.generate(record.suite)
            request = make_request(
                keys,
                recipient,
                key_id=scope.key_id,
                epoch=record.epoch,
                purpose=DATA_PURPOSE,
                name=scope.name,
                classification=scope.classification,
                export_control=scope.export_control,
                now=int(session.clock()),
                new_data=new_data,
            )
            request = replace(request, slots=b"".join(slots))
            return recipient, request, sign_key_request(request, keys.identity)

        recipient, request, envelope = await asyncio.to_thread(prepare)
        roster = session.profile.roster
        answers = SlotAnswers(request, roster, record.quorum, recipient, clock=session.clock, wanted=wanted)
        try:
            found = await gather(
                session.connection("owner"),
                answers,
                answers.binding.job_id,
                grace=session.grace if grace is None else grace,
                progress=silent,
                total=len(answers.committee),
                request=envelope,
            )
        except KeyquorumError:
            if not await session.has_new_custodians(answers, roster, scope.key_id):
                raise
            return await self._ask(record, slots, new_data=new_data, wanted=wanted, grace=grace)
        await session.require_roster(scope.key_id)  # the coordinator could hold the request until the roster has ended
        for custodian in found.blamed:
            _LOG.warning("key %s: custodian %s gave a wrong answer", scope.key_id, custodian)
        return answers, found


def _tickets(count: int) -> list[bytes]:
    return [os.urandom(SLOT_BYTES) for _ in range(count)]


def _may_be_rotated(error: KeyquorumError) -> bool:
    """While a rotation ends, only some custodians refuse. The error's details then have their reasons."""
    own = error.reason in (Reason.KEY_STATE, Reason.QUORUM_RULE, Reason.EPOCH)
    return own or any(each.startswith(Reason.KEY_STATE) for each in error.details.values())


def _not_confirmed(record: KeyRecord, found: Combination) -> UnavailableError:
    away = sorted(set(record.quorum.ids) - set(found.used))
    rotated = f" The rotation to epoch {record.epoch} retired the earlier stock." if record.epoch > 1 else ""
    return UnavailableError(
        Reason.NO_QUORUM,
        f"no new slot of key {record.key_id} can be confirmed without {', '.join(away)}{_EMPTY}",
        expected="enough matching answers to prove that a ciphertext will open again",
        actual=f"matching answers of {', '.join(found.used)}",
        next_step="Try again when these custodians answer: each identity needs them once for each name and epoch."
        f" Decrypting works meanwhile.{rotated}",
    )


def _no_match(found: Combination, *, certain: bool) -> KeyquorumError:
    if not certain and (found.suspected or found.blamed):
        return RefusedError(
            Reason.BLAME,
            f"no answers give the ciphertext's key: {found.doubt}",
            next_step="Try again when more custodians answer.",
        )
    doubt = "" if certain else f", unless custodians gave wrong answers ({found.doubt})"
    return RefusedError(
        Reason.UNSEAL,
        f"the ciphertext was changed or is from another cluster{doubt}",
        expected="the key check of its slot",
        next_step="Restore the ciphertext from a backup.",
    )
