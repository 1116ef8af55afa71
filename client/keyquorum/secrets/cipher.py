"""Encrypts and decrypts small secrets under slots (docs/guides/owner/secrets.md)."""

from __future__ import annotations

import asyncio
import os
import sys
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self
from weakref import WeakSet, WeakValueDictionary

from keyquorum.cluster.arguments import Duration, seconds, wrong
from keyquorum.cluster.ledger.data_uses import EpochUse, find_slot_uses
from keyquorum.cluster.session import Session
from keyquorum.secrets.batching import Batcher, Outcomes
from keyquorum.secrets.epochs import CipherState
from keyquorum.secrets.slot_keys import Seen, SlotKeySource
from keyquorum_core.cache import Cache
from keyquorum_core.errors import KeyquorumError, Reason, StateError
from keyquorum_core.release.ciphertext import HEADER_BYTES, NONCE_BYTES, OVERHEAD, Header, SlotKey, check_sizes
from keyquorum_core.release.slots import MAX_SLOTS, SlotScope

_LONGEST_REUSE: Final = 86400
_KEPT_KEYS: Final = 10_000
_SHARED_SLOTS: Final = 4096
_LEAST_SHARE: Final = 32  # a request takes memory too
_BATCHED_EPOCHS: Final = 16
_BITS: Final = (128, 256, 512)

Item = bytes | tuple[bytes, bytes]
"""A plaintext or a ciphertext, alone or with its associated data."""
_Keys = dict[bytes, SlotKey | KeyquorumError]
# A key's time must also pass while the machine is suspended.
_now: Callable[[], float] = (
    partial(time.clock_gettime, time.CLOCK_BOOTTIME) if sys.platform == "linux" else time.monotonic
)


@dataclass(frozen=True, slots=True)
class WrappedKey:
    """A new data key. Encrypt with ``plaintext``, which is SECRET, and store ``ciphertext`` with the data."""

    plaintext: bytes = field(repr=False)
    ciphertext: bytes


def new_key(bits: int) -> bytes:
    """Raises :class:`MalformedError` for a size that data keys do not have."""
    if type(bits) is not int or bits not in _BITS:
        raise wrong("bits", "128, 256 or 512", bits)
    return os.urandom(bits // 8)


def _bytes(value: object, what: str) -> bytes:
    if type(value) is bytes:
        return value
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    raise wrong(what, "bytes", type(value), "Call encode() on a text.")  # the value may be a secret


def _pair(item: object, what: str) -> tuple[bytes, bytes]:
    data, associated = item if isinstance(item, tuple) and len(item) == 2 else (item, b"")
    return _bytes(data, what), _bytes(associated, "the associated data")


def _one(outcomes: Sequence[bytes | KeyquorumError]) -> bytes:
    if isinstance(outcomes[0], KeyquorumError):
        raise outcomes[0]
    return outcomes[0]


class KeyCacheLimit:
    """The limit for the keys that all ciphers of one client keep. Use it on their event loop."""

    def __init__(self) -> None:
        self.limit = _KEPT_KEYS
        self.shared = 0
        """The slots in requests that go on without their callers."""
        self.seen = WeakValueDictionary[str, Seen]()
        """By the key's id. So a rotation that one cipher finds ends the reused keys of all."""
        self.ciphers = WeakSet[AsyncCipher]()
        self._caches = WeakValueDictionary[int, Cache[bytes, tuple[SlotKey, float]]]()

    def trim(self, grown: Cache[bytes, tuple[SlotKey, float]]) -> None:
        """The cipher with the most keys loses its oldest, so a busy one cannot take the share of another."""
        self._caches[id(grown)] = grown
        caches = list(self._caches.values())
        for _ in range(sum(map(len, caches)) - self.limit):
            max(caches, key=len).popitem(last=False)


class AsyncCipher:
    """A cipher that encrypts and decrypts small secrets. Create it with :meth:`AsyncClient.cipher`, and use it on one
    event loop.

    The batch methods do not raise :class:`KeyquorumError`. They return the error in place of the item that failed.
    """

    def __init__(
        self,
        session: Session,
        key: str,
        name: str,
        labels: tuple[str, str],
        reuse: Duration,
        stock: int | None,
        room: KeyCacheLimit,
    ) -> None:
        self._scope = SlotScope(key, session.profile.principal("owner").name, name, *labels)
        self._reuse = seconds(reuse, "reuse")
        if self._reuse > _LONGEST_REUSE:
            raise wrong("reuse", "at most one day", reuse)
        if stock is not None and (type(stock) is not int or not 0 <= stock <= MAX_SLOTS):
            raise wrong("stock", f"0…{MAX_SLOTS}", stock)
        self._session = session
        self._stock = stock
        self._room = room
        self._opened: SlotKeySource | None = None
        self._opened_under: object = None
        self._closed = False
        self._seen = room.seen.setdefault(key, Seen())
        # Keys are kept with the time at which they end. The two tasks are requests that simultaneous calls share.
        self._writing: tuple[SlotKey, float] | None = None
        self._reading: Cache[bytes, tuple[SlotKey, float]] = Cache(_KEPT_KEYS)
        self._renewing: asyncio.Task[SlotKey] | None = None
        self._fetching: dict[bytes, asyncio.Task[_Keys]] = {}
        self._new_slots = Batcher[int]()
        self._stored_slots: Cache[int, Batcher[Header]] = Cache(_BATCHED_EPOCHS)  # a request is for one epoch
        self._sweep: asyncio.TimerHandle | None = None
        self._limits = 0  # how often this client has set the oldest epoch

    def __repr__(self) -> str:
        return f"AsyncCipher({self._scope.key_id}, {self._scope.name}, {self._scope.classification})"

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Discard all keys. It is safe to call this more than once."""
        self._closed, self._opened = True, None
        self._forget()

    # -- one item ------------------------------------------------------------------------------------------------------

    async def encrypt(self, plaintext: bytes, associated_data: bytes = b"") -> bytes:
        """Encrypt up to 1 MiB under the newest epoch. The ciphertext is 77 bytes longer than the plaintext.

        ``associated_data`` is not stored, so you must supply it again to decrypt. Raises :class:`UnavailableError`
        (``NO_QUORUM``) if too few custodians answer, and :class:`RefusedError` if they refuse.
        """
        found = self._encrypt_at_once(plaintext, associated_data)
        return _one(await self.encrypt_many([(plaintext, associated_data)])) if found is None else found

    async def decrypt(self, ciphertext: bytes, associated_data: bytes = b"") -> bytes:
        """Decrypt a ciphertext of any epoch that the owner allows.

        Raises the errors of :meth:`encrypt`, and :class:`MalformedError` if the input is not a ciphertext. The reason
        is ``UNKNOWN_KEY`` if the ciphertext is from another cipher, ``UNSEAL`` if it or the associated data was
        changed, and ``EPOCH`` if it is too old.
        """
        found = self._decrypt_at_once(ciphertext, associated_data)
        return _one(await self.decrypt_many([(ciphertext, associated_data)])) if found is None else found

    async def rewrap(self, ciphertext: bytes, associated_data: bytes = b"") -> bytes:
        """Re-encrypt a ciphertext under the newest epoch. The old ciphertext stays valid."""
        return _one(await self.rewrap_many([(ciphertext, associated_data)]))

    async def data_key(self, bits: int = 256, associated_data: bytes = b"") -> WrappedKey:
        """Generate a random key of 128, 256 or 512 bits, and return it with its ciphertext."""
        key = new_key(bits)
        return WrappedKey(key, await self.encrypt(key, associated_data))

    # -- many items ----------------------------------------------------------------------------------------------------

    async def encrypt_many(self, items: Iterable[Item]) -> list[bytes | KeyquorumError]:
        """Encrypt each item. Without ``reuse``, one request fetches the slots for up to 1,000 items."""
        outcomes: list[bytes | KeyquorumError] = []
        left: list[tuple[int, bytes, bytes]] = []
        for at, item in enumerate(items):
            try:
                plaintext, associated = _pair(item, "the plaintext")
                check_sizes(plaintext, associated)
            except KeyquorumError as error:
                outcomes.append(error)
            else:
                outcomes.append(b"")
                left.append((at, plaintext, associated))
        for key, (at, plaintext, associated) in zip(await self._new_keys(len(left)), left, strict=True):
            if isinstance(key, KeyquorumError):
                outcomes[at] = key
            else:
                outcomes[at] = key.encrypt(os.urandom(NONCE_BYTES), plaintext, associated)
        return outcomes

    async def decrypt_many(self, items: Iterable[Item]) -> list[bytes | KeyquorumError]:
        """Decrypt each item. One request fetches the keys for up to 1,000 slots of one epoch."""
        outcomes: list[bytes | KeyquorumError] = []
        left: list[tuple[int, bytes, bytes]] = []
        headers, digest = dict[bytes, Header](), self._scope.digest
        for at, item in enumerate(items):
            try:
                ciphertext, associated = _pair(item, "the ciphertext")
                header = Header.parse(ciphertext)
                header.require_scope(self._scope, digest)
                check_sizes(b"", associated)
            except KeyquorumError as error:
                outcomes.append(error)
            else:
                outcomes.append(b"")
                left.append((at, ciphertext, associated))
                headers[ciphertext[:HEADER_BYTES]] = header
        keys = await self._named_keys(headers)
        for at, ciphertext, associated in left:
            key = keys[ciphertext[:HEADER_BYTES]]
            try:
                outcomes[at] = key if isinstance(key, KeyquorumError) else key.decrypt(ciphertext, associated)
            except KeyquorumError as error:
                outcomes[at] = error
        return outcomes

    async def rewrap_many(self, items: Iterable[Item]) -> list[bytes | KeyquorumError]:
        """Rewrap each item, as :meth:`rewrap` does."""
        given = list(items)
        outcomes = await self.decrypt_many(given)
        opened = {at: (each, _pair(given[at], "")[1]) for at, each in enumerate(outcomes) if isinstance(each, bytes)}
        # The caller may next give up the old epoch. So a kept key or a known epoch must not hide a rotation.
        if opened:
            try:
                await (await self._source()).newest_epoch()
            except KeyquorumError as error:
                return [error if at in opened else each for at, each in enumerate(outcomes)]
        for at, each in zip(opened, await self.encrypt_many(opened.values()), strict=True):
            outcomes[at] = each
        return outcomes

    # -- epochs --------------------------------------------------------------------------------------------------------

    async def prepare(self) -> int:
        """Switch to the newest epoch, fill its reserve of key slots, and return the epoch's number.

        :meth:`encrypt` does this automatically. A program that rarely encrypts should call this method about once a
        minute, so that it has a reserve soon after each rotation. The method raises an error only if encryption would
        fail. To save quota, it may repeat that error for up to a minute after the custodians are back.
        """
        await (await self._source()).prepare()
        return self._seen.epoch

    async def state(self) -> CipherState:
        """Return the key's epochs, which of them ciphertexts may depend on, and the oldest that may still decrypt."""
        return await (await self._source()).epochs.state()

    async def uses(self, *, log: str | None = None, ca: str | os.PathLike[str] | None = None) -> tuple[EpochUse, ...]:
        """Verify the whole ledger, and return how often slots of each epoch of the key were requested.

        ``log`` is the ledger's URL or folder, and defaults to the one in the roster. ``ca`` is the CA certificate for
        its server.
        """
        roster = await self._session.roster_for_log(log)
        return await find_slot_uses(roster, self._scope.key_id, log, Path(ca) if ca else None)

    async def set_oldest(self, epoch: int) -> None:
        """Make the custodians refuse ciphertexts of earlier epochs. A lower number allows them again.

        The limit applies to all ciphers with this key and name. Other processes keep their cached keys until their
        ``reuse`` period expires.
        """
        if not isinstance(epoch, int):
            raise wrong("the epoch", "a number", epoch)
        try:
            await (await self._source()).epochs.set_oldest(epoch)
        finally:
            for each in list(self._room.ciphers):
                if (each._scope.key_id, each._scope.name) == (self._scope.key_id, self._scope.name):
                    each._limits += 1
                    each._forget()

    async def release_epochs(self) -> tuple[int, ...]:
        """Give up the epochs before the oldest allowed one, and return them.

        Once they are erased, their ciphertexts can no longer be decrypted. The change takes effect after the
        custodians' waiting period, and calling :meth:`set_oldest` with a lower number cancels it.
        """
        return await (await self._source()).epochs.release()

    # -- keys that are reused ------------------------------------------------------------------------------------------

    def _encrypt_at_once(self, plaintext: bytes, associated_data: bytes) -> bytes | None:
        """None unless a kept key does it. Any thread may call this."""
        key = self._for_writing()
        if key is None or type(plaintext) is not bytes or type(associated_data) is not bytes:
            return None
        check_sizes(plaintext, associated_data)
        return key.encrypt(os.urandom(NONCE_BYTES), plaintext, associated_data)

    def _for_writing(self) -> SlotKey | None:
        """The kept key, until its time ends or a look-up finds a rotation, an erasure or a roster."""
        kept = self._writing if self._is_present() else None
        if kept is None or _now() >= kept[1] or kept[0].epoch < self._seen.epoch:
            return None
        return None if self._session.pinned.has_ended(self._scope.key_id, kept[0].epoch, from_memory=True) else kept[0]

    def _decrypt_at_once(self, ciphertext: bytes, associated_data: bytes) -> bytes | None:
        """As :meth:`_encrypt_at_once`."""
        if type(ciphertext) is not bytes or type(associated_data) is not bytes or len(ciphertext) < OVERHEAD:
            return None
        kept = self._reading.get(ciphertext[:HEADER_BYTES])
        if kept is None or _now() >= kept[1] or not self._is_present():
            return None
        Header.require_size(ciphertext)
        check_sizes(b"", associated_data)
        return kept[0].decrypt(ciphertext, associated_data)

    def _missing_keys(self, ciphertexts: Iterable[bytes]) -> int:
        """How many releases it would take to decrypt these now."""
        return sum(header not in self._reading for header in {each[:HEADER_BYTES] for each in ciphertexts})

    def _slots_left(self) -> int:
        """How many more slots the reserve can give while a custodian is offline, as last counted."""
        return 0 if self._opened is None else self._opened.slots_left

    def _is_present(self) -> bool:
        """Whether the kept keys are from the pinned roster. Earlier custodians could have invented them."""
        return self._opened_under is self._session.pinned.roster

    async def _source(self) -> SlotKeySource:
        if self._opened_under is not self._session.profile.roster and not self._closed:
            await self._open()
        if self._opened is None or self._closed:
            raise StateError(Reason.STATE, "this cipher is closed", next_step="Get another one from the client.")
        return self._opened

    async def _open(self) -> None:
        roster, keys = self._session.profile.roster, await self._session.unlocked("owner")
        if self._opened is not None and self._opened_under is not roster:
            self._forget()
        # Simultaneous calls share one. Earlier custodians could have stated a false identity of the team.
        if self._opened is None or self._opened.owner != keys.owner_identity:
            self._opened = SlotKeySource(self._session, keys, self._scope, self._stock, self._seen)
        self._opened_under = roster
        self._room.ciphers.add(self)

    async def _from_present[T](self, ask: Callable[[SlotKeySource], Awaitable[T]]) -> T:
        """Get keys. If the client pins another roster or sets the oldest epoch meanwhile, get them again."""
        while True:
            roster, limits = self._session.profile.roster, self._limits
            keys = await ask(await self._source())
            # The coordinator could delay the answers of earlier custodians, until later calls share the request.
            if roster is self._session.profile.roster and limits == self._limits:
                return keys

    async def _new_keys(self, count: int) -> Outcomes:
        """Returns a key or an error for each item."""
        if not count:
            return []
        if not self._reuse:
            return await self._new_slots.share(range(count), self._ask_for_new)
        try:
            return [await self._reused_key()] * count
        except KeyquorumError as error:
            return [error] * count

    async def _ask_for_new(self, items: Sequence[int]) -> Outcomes:
        keys: Outcomes = []
        try:
            while missing := len(items) - len(keys):
                keys += await self._from_present(lambda source: source.for_new_data(missing))
        except KeyquorumError as error:
            keys += [error] * missing
        return keys

    async def _reused_key(self) -> SlotKey:
        if (kept := self._for_writing()) is not None:
            return kept
        least = self._seen.epoch
        while True:
            joins = self._renewing is not None
            if self._renewing is None:
                self._renewing = _shared(self._renew())
            key = await asyncio.shield(self._renewing)
            # The coordinator could delay an earlier call's request until this client has seen the epoch end.
            if joins and self._session.pinned.has_ended(self._scope.key_id, key.epoch, from_memory=True):
                continue
            # Otherwise the request began before a look-up found a rotation.
            if key.epoch >= min(least, self._seen.epoch):
                return key

    async def _renew(self) -> SlotKey:
        try:
            # The time counts from before the request, so a coordinator that delays the answers cannot extend it.
            reading, until = self._reading, _now() + self._reuse
            (key,) = await self._from_present(lambda source: source.for_new_data(1))
            if self._keep([key], until, reading):
                self._writing = key, until
            return key
        finally:
            self._renewing = None

    async def _named_keys(self, headers: dict[bytes, Header]) -> _Keys:
        if not self._reuse:
            return await self._ask(headers)
        now, keys = _now(), _Keys()
        for each in headers:
            if (kept := self._reading.get(each)) is not None and now < kept[1] and self._is_present():
                keys[each] = kept[0]
        missing = headers.keys() - keys.keys()
        tasks = {self._fetching[each] for each in missing if each in self._fetching}
        if new := {each: headers[each] for each in missing if each not in self._fetching}:
            share = max(len(new), _LEAST_SHARE)
            # A shared request outlives a caller that gives up. Callers could fill the memory with such requests.
            if self._room.shared + share > _SHARED_SLOTS:
                keys |= await self._fetch(new)
            else:
                self._room.shared += share
                tasks.add(task := _shared(self._fetch_for_all(new, share)))
                self._fetching |= dict.fromkeys(new, task)
        for task in tasks:
            keys |= await asyncio.shield(task)
        return keys

    async def _ask(self, headers: dict[bytes, Header]) -> _Keys:
        keys = _Keys()
        by_epoch: dict[int, list[Header]] = {}
        for header in headers.values():
            by_epoch.setdefault(header.epoch, []).append(header)
        for epoch, named in by_epoch.items():
            batcher = self._stored_slots[epoch] = self._stored_slots.get(epoch) or Batcher()
            outcomes = await batcher.share(named, self._ask_for_stored)
            keys.update(zip(map(Header.to_bytes, named), outcomes, strict=True))
        return keys

    async def _ask_for_stored(self, headers: Sequence[Header]) -> Outcomes:
        distinct = {each.to_bytes(): each for each in headers}
        try:
            keys = await self._from_present(lambda source: source.named_by(distinct.values()))
        except KeyquorumError as error:
            return [error] * len(headers)
        return [keys[each.to_bytes()] for each in headers]

    async def _fetch(self, headers: dict[bytes, Header]) -> _Keys:
        reading, until = self._reading, _now() + self._reuse
        keys = await self._ask(headers)
        self._keep([each for each in keys.values() if isinstance(each, SlotKey)], until, reading)
        return keys

    async def _fetch_for_all(self, headers: dict[bytes, Header], share: int) -> _Keys:
        try:
            return await self._fetch(headers)
        finally:
            self._room.shared -= share
            for each in headers:
                del self._fetching[each]

    def _keep(self, keys: Iterable[SlotKey], until: float, reading: object) -> bool:
        """Returns False if all keys were forgotten since ``reading`` was the cache."""
        if reading is not self._reading:
            return False
        for key in keys:
            self._reading[key.header] = key, until
        self._room.trim(self._reading)
        if self._sweep is None:
            self._drop_ended()
        return True

    def _drop_ended(self) -> None:
        """An idle process must not keep keys in its memory either."""
        now, reading, writing = _now(), self._reading, self._writing  # another thread may close the cipher
        for header in [header for header, (_, until) in reading.items() if until <= now]:
            del reading[header]
        if writing is not None and writing[1] <= now:
            self._writing = None
        self._sweep = None
        if reading:
            pause = min(until for _, until in reading.values()) - now
            self._sweep = asyncio.get_running_loop().call_later(max(pause, 1.0), self._drop_ended)

    def _forget(self) -> None:
        self._writing, self._reading = None, Cache(_KEPT_KEYS)


def _shared[T](work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """A task whose error needs no reader, because all callers may have been cancelled."""
    task = asyncio.get_running_loop().create_task(work)
    task.add_done_callback(lambda done: done.cancelled() or done.exception())
    return task
