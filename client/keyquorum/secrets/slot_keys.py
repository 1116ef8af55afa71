"""Gets the keys of slots from the custodians: confirmed ones for new data, and those that ciphertexts name."""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from typing import Final

from keyquorum.cluster.key_release import gather
from keyquorum.cluster.keys import KeyRecord, require_not_erased
from keyquorum.cluster.presumed_epochs import under_epoch
from keyquorum.cluster.progress import silent
from keyquorum.cluster.session import Session
from keyquorum.data.key_requests import make_request
from keyquorum.secrets.epochs import SecretEpochs
from keyquorum.secrets.reserve import Entry, SlotReserve
from keyquorum.secrets.reserve_copies import ReserveCopies
from keyquorum.secrets.reserve_marks import ReserveMarks
from keyquorum.secrets.reserve_size import SMALL_STOCK, default_size, spare_size
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.keywrap import LoadedKeys
from keyquorum_core.derivation import Combination
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, UnavailableError
from keyquorum_core.job.shared_fields import DATA_PURPOSE
from keyquorum_core.release.ciphertext import Header, SlotKey
from keyquorum_core.release.key_request import KeyRequest, sign_key_request
from keyquorum_core.release.reserve_copy import reserve_digest
from keyquorum_core.release.slot_answers import SlotAnswers
from keyquorum_core.release.slots import SLOT_BYTES, SlotScope, most_slots, new_slots
from keyquorum_runtime.rpc.retry import Backoff

_FIRST_PAUSE: Final = 5.0
_LONGEST_PAUSE: Final = 60.0
_RECOUNT_SECONDS: Final = 60.0
_RESIZE_SECONDS: Final = 600.0
_COPY_SECONDS: Final = 3600.0
"""The pause between two renewals of the coordinator's copy. A store that loses it must not use up the quota."""
_REFUSALS_OF_SIZE: Final = (Reason.POLICY, Reason.QUOTA, Reason.APPROVAL)
_SHORT_GRACE: Final = 1.0
"""Seconds to wait for the last custodians if the reserve can replace them."""
_LOG = logging.getLogger("keyquorum")


class _NotConfirmedError(UnavailableError):
    """A quorum has answered, but too few custodians agree to confirm a new slot."""


class ReserveUsedUpError(UnavailableError):
    """A custodian is offline, and each slot of the reserve has been used. Decrypting still works."""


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
        self._backoff = Backoff(first=_FIRST_PAUSE, longest=_LONGEST_PAUSE)
        self._until = 0.0

    def pauses(self) -> bool:
        return time.monotonic() < self._until

    def note[Error: KeyquorumError](self, error: Error) -> Error:
        self.error = error
        if not self.pauses():
            self._until = time.monotonic() + self._backoff.next_pause()
        return error


class SlotKeySource:
    """The slots of one scope. It keeps no keys. ``stock`` is the size of the reserve, or None for the default."""

    def __init__(self, session: Session, keys: LoadedKeys, scope: SlotScope, stock: int | None, seen: Seen) -> None:
        self._session = session
        self._keys = keys
        self.owner = keys.owner_identity
        self.scope = scope
        self.digest = scope.digest
        self.epochs = SecretEpochs(session, scope, keys.owner_identity)
        self._stock_size = stock
        self._default_size = SMALL_STOCK
        self._resize_at = 0.0
        self._recount_at = 0.0
        self._renew_copy_at = 0.0
        self._copies = ReserveCopies(session, scope, keys.identity)
        self._marks = ReserveMarks(session, scope)
        self._seen = seen
        self._present: tuple[KeyRecord, SlotReserve] | None = None
        self._kept_under = ""
        """The digest of the roster whose custodians have stated that they keep the present epoch."""
        self._changing = asyncio.Lock()
        self._filling = False
        self._needs_approvals = False  # then a call must not wait for people a second time, only for the reserve
        self._doubt = False  # whether the last new slots were not certain
        self._failed = _Failures()

    # -- new data ------------------------------------------------------------------------------------------------------

    async def prepare(self) -> int:
        """Move to the newest epoch, fill its reserve if that is needed, and return its number."""
        record, stock = await self._newest()
        if self._stock_size == 0:
            return record.epoch
        await asyncio.to_thread(stock.refresh)
        spare = await self._copies.count(stock)
        try:
            await self._fill(record, stock)
            await self._fill_copy(record, stock, spare)
        except KeyquorumError as error:
            if not self.slots_left:
                raise self._without_reserve(error, stock) from None
        return record.epoch

    @property
    def slots_left(self) -> int:
        """How many encryptions the reserve had left at the last count. After a state loss, the copy is part of it."""
        if self._present is None:
            return 0
        stock = self._present[1]
        return stock.left if stock.size else stock.left + self._copies.left

    async def newest_epoch(self) -> int:
        """Move to the newest epoch, and return its number."""
        return (await self._newest())[0].epoch

    async def _newest(self, *, unless_known: bool = False) -> tuple[KeyRecord, SlotReserve]:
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
                made_for = reserve_digest(self.digest, record.certificate_sha256, self._keys.identity.public)
                state_dir = self._session.profile.state_dir
                self._present = (
                    record,
                    await asyncio.to_thread(SlotReserve, state_dir, self.scope, record.epoch, made_for),
                )
                self._copies = ReserveCopies(self._session, self.scope, self._keys.identity)
                self._renew_copy_at = 0.0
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

    async def _under(self, record: KeyRecord, stock: SlotReserve, count: int) -> list[SlotKey]:
        if self.slots_left and self._doubt and self._failed.pauses() and (entries := await self._take(stock, count)):
            return await self._from_reserve(record, stock, entries)
        grace = min(self._session.grace, _SHORT_GRACE) if self.slots_left else self._session.grace
        keys = await self._new(record, _tickets(count), grace)
        if isinstance(keys, list):
            await self._top_up(record, stock)
            return keys
        if not (entries := await self._take(stock, count)):
            raise self._without_reserve(keys, stock)
        _LOG.warning("warning: %s. The reserve has key slots for %d more encryptions.", keys.message, self.slots_left)
        return await self._from_reserve(record, stock, entries)

    async def _new(
        self, record: KeyRecord, tickets: Sequence[bytes], grace: float, *, ask_approvers: bool = True
    ) -> list[SlotKey] | UnavailableError:
        """The keys of new slots, or why they are not certain."""
        # Each slot counts in the owner's quota, also if it cannot be used. So after a failure, one is tried first.
        if (
            self._doubt
            and len(tickets) > 1
            and not isinstance(tried := await self._new(record, _tickets(1), grace), list)
        ):
            return tried
        answers, found = await self._ask(record, tickets, new_data=True, grace=grace, ask_approvers=ask_approvers)
        self._needs_approvals = answers.needed_approvals
        if (keys := answers.new_keys(found)) is None:
            self._doubt = True
            return self._failed.note(_not_confirmed(record, found))
        if self._doubt:
            self._doubt, self._failed = False, _Failures()
        return keys

    # -- the reserve ---------------------------------------------------------------------------------------------------

    async def _take(self, stock: SlotReserve, count: int) -> list[Entry]:
        """Up to ``count`` slots that no other call will get. The copy is only for a state folder without a reserve."""
        if self._stock_size == 0:
            return []
        entries = await self._marks.take(stock, count)
        return entries if entries or stock.size else await self._copies.claim(stock, count)

    async def _from_reserve(self, record: KeyRecord, stock: SlotReserve, entries: Sequence[Entry]) -> list[SlotKey]:
        tickets, checks = zip(*entries, strict=True)
        slots = new_slots(self._keys.identity.public, tickets)
        wanted = [Header.of(self.digest, record.epoch, *each).to_bytes() for each in zip(slots, checks, strict=True)]
        try:
            answers, found = await self._ask(record, tickets, new_data=True, wanted=wanted)
        except (KeyquorumError, asyncio.CancelledError):
            # Nothing was encrypted. Callers that retry after refusals or timeouts must not empty the reserve.
            await asyncio.to_thread(stock.give_back, entries)
            raise
        keys = list(answers.wanted_keys(found).values()) or answers.new_keys(found)
        if keys is None:
            raise _not_confirmed(record, found)
        return keys

    def _without_reserve(self, error: KeyquorumError, stock: SlotReserve) -> KeyquorumError:
        """Adds to the failure to confirm a slot why the reserve cannot help."""
        if not isinstance(error, _NotConfirmedError):
            return error.with_traceback(None)
        is_used_up = stock.has_had_slots or self._copies.exists
        return (ReserveUsedUpError if is_used_up else UnavailableError)(
            error.reason,
            f"{error.message}, and the reserve of key slots is {'used up' if is_used_up else 'empty'}",
            expected=error.expected,
            actual=error.actual,
            next_step="Try again when these custodians answer. Decrypting works meanwhile. "
            + (
                "Each slot encrypts once: set `reuse` to make the reserve last longer in the next outage."
                if is_used_up
                else "An identity needs them once for each name, and again after each rotation, to fill its reserve."
            ),
        )

    async def _top_up(self, record: KeyRecord, stock: SlotReserve) -> None:
        """The caller has its keys, so a failure is only a warning."""
        if self._stock_size == 0 or self._filling or self._failed.pauses() or self._needs_approvals:
            return
        self._filling = True
        try:
            if time.monotonic() >= self._recount_at:  # other processes take slots too
                self._recount_at = time.monotonic() + _RECOUNT_SECONDS
                await asyncio.to_thread(stock.refresh)
            if stock.left < max(stock.size, self._stock_size or 1) and await self._fill(record, stock):
                await self._fill_copy(record, stock, await self._copies.count(stock))
        except KeyquorumError as error:
            _LOG.warning("warning: the reserve of slots for key %s cannot be filled (%s).", record.key_id, error.reason)
        finally:
            self._filling = False

    async def _size(self, record: KeyRecord) -> int:
        if self._stock_size is None and time.monotonic() >= self._resize_at:
            self._default_size = await default_size(self._session)
            self._resize_at = time.monotonic() + _RESIZE_SECONDS
        return min(self._default_size if self._stock_size is None else self._stock_size, most_slots(record.quorum))

    async def _fill(self, record: KeyRecord, stock: SlotReserve) -> bool:
        """Replace the used slots. Returns whether any were missing."""
        size = await self._size(record)
        if stock.size and stock.left >= size:
            return False
        # A policy may limit the slots of one request, or require approvals for many. The default then gives way.
        can_shrink = self._stock_size is None and size > SMALL_STOCK
        try:
            entries = await self._confirmed(record, max(1, size - stock.left), can_shrink=can_shrink)
        except KeyquorumError as error:
            if not (can_shrink and error.reason in _REFUSALS_OF_SIZE):
                raise
            self._default_size = SMALL_STOCK
            return await self._fill(record, stock)
        await asyncio.to_thread(stock.fill, entries, size)
        return True

    async def _fill_copy(self, record: KeyRecord, stock: SlotReserve, spare: int | None) -> None:
        """Renew the coordinator's copy if its ``spare`` slots are too few."""
        size = spare_size(await self._size(record))
        if spare is not None and spare < size and time.monotonic() >= self._renew_copy_at:
            entries = await self._confirmed(record, size)
            self._renew_copy_at = time.monotonic() + _COPY_SECONDS
            await self._copies.replace(stock, entries)

    async def _confirmed(self, record: KeyRecord, count: int, *, can_shrink: bool = False) -> list[Entry]:
        if self._failed.error is not None and self._failed.pauses():
            raise self._failed.error.with_traceback(None)
        tickets = _tickets(count)
        try:
            keys = await self._new(record, tickets, self._session.grace, ask_approvers=not can_shrink)
        except KeyquorumError as error:
            if not (can_shrink and error.reason in _REFUSALS_OF_SIZE):
                self._failed.note(error)
            raise
        if not isinstance(keys, list):
            raise keys
        return [(ticket, key.key_check) for ticket, key in zip(tickets, keys, strict=True)]

    # -- stored data ---------------------------------------------------------------------------------------------------

    async def named_by(self, headers: Collection[Header]) -> dict[bytes, SlotKey | KeyquorumError]:
        """For each header, by its bytes: its key, or why there is none."""
        by_epoch: dict[int, list[Header]] = {}
        for header in headers:
            by_epoch.setdefault(header.epoch, []).append(header)
        outcomes: dict[bytes, SlotKey | KeyquorumError] = {}
        for epoch, left in by_epoch.items():
            try:
                while left:
                    outcomes |= await self._open_under(epoch, left)
                    left[:] = (header for header in left if header.to_bytes() not in outcomes)
            except KeyquorumError as error:
                outcomes |= {each.to_bytes(): error for each in left}
        return outcomes

    async def _open_under(self, epoch: int, headers: Sequence[Header]) -> dict[bytes, SlotKey | KeyquorumError]:
        return await under_epoch(self._session, self.scope.key_id, epoch, lambda record: self._open(record, headers))

    async def _open(self, record: KeyRecord, headers: Sequence[Header]) -> dict[bytes, SlotKey | KeyquorumError]:
        """The keys of as many of these headers as one request can name."""
        headers = headers[: most_slots(record.quorum)]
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
        ask_approvers: bool = True,
    ) -> tuple[SlotAnswers, Combination]:
        session, scope = self._session, self.scope
        await session.keep_up(scope.key_id)
        if new_data:  # the roster may have changed just now
            await session.require_new_work(record)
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
                ask_approvers=ask_approvers,
            )
        except KeyquorumError:
            if not await session.has_new_custodians(answers, roster, scope.key_id):
                raise
            return await self._ask(
                record, slots, new_data=new_data, wanted=wanted, grace=grace, ask_approvers=ask_approvers
            )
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
    return _NotConfirmedError(
        Reason.NO_QUORUM,
        f"no new slot of key {record.key_id} can be confirmed without {', '.join(away)}",
        expected="enough matching answers to prove that a ciphertext can be decrypted again",
        actual=f"matching answers of {', '.join(found.used)}",
        next_step="Try again when these custodians answer. Decrypting works meanwhile.",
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
