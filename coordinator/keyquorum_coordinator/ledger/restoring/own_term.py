"""This coordinator's fencing term, and the highest one that it has heard of (docs/spec/fencing.md).

Invariants:

- The term rises only on a command's request, or because a coordinator on the same database has raised it.
- It is in the database and in the folder before anyone else sees it, so it survives the loss of either.
- A custodian's report counts only with the tag of the ledger's key. So one report is proof, and none can be invented.
- Each change of the store follows a look at the store's term that is at most a second old.
"""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import math
import re
import secrets
import socket
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from keyquorum_coordinator.ledger.restoring.takeover_request import (
    TakeoverRequest,
    forget_takeover,
    request_takeover,
    requested_takeover,
)
from keyquorum_coordinator.storage.database import Database
from keyquorum_coordinator.storage.index.generations import keep_term, term_of
from keyquorum_coordinator.storage.objects import ObjectStorage, stored
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, StateError
from keyquorum_core.ledger.log_keys import LogSigner
from keyquorum_runtime.blocks.records import generation_at
from keyquorum_runtime.disk.atomic import replace_file
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.rpc.fencing import FencingTerm
from keyquorum_runtime.system.logs import logger

_FILE: Final = ".term"
_OBJECT: Final = "term"
_MAX_BYTES: Final = 512
_MAX_NUMBER: Final = 95 * 10**13
"""Record numbers begin at the term's number, and have at most 15 digits."""
_FRESH_SECONDS: Final = 1.0
_STORE_SECONDS: Final = 5.0
_CLOCK_ERROR: Final = 86400

_log = logger()


class OwnTerm:
    """Loads the term, which blocks. The checks before a write are for any thread, and the rest for the event loop."""

    def __init__(
        self, directory: Path, database: Database, store: ObjectStorage, signer: LogSigner, clock: Callable[[], float]
    ) -> None:
        self._directory = directory
        self._database = database
        self._store = store
        self._clock = clock
        self._key = _key_of(signer)
        self._reported = FencingTerm()
        self._in_store = FencingTerm()
        self._store_read_at = -math.inf
        self.request = requested_takeover(directory)
        self.on_change: Callable[[FencingTerm], None] = lambda term: None
        in_folder = _term_in_folder(directory)
        self.held = _tagged(self._key, database.run_write(partial(keep_term, in_folder)))
        if self.held > in_folder:
            self._write_file(self.held)

    @property
    def replaced_by(self) -> FencingTerm | None:
        highest = max(self._reported, self._in_store)
        return highest if highest > self.held else None

    def hear(self, text: str) -> bool:
        """Note a custodian's term. Returns False if it is malformed, or higher than this one and not genuine."""
        try:
            term = FencingTerm.parse(text)
        except MalformedError:
            return False
        if term > self.held and not _is_genuine(self._key, term):
            return False
        self._reported = max(self._reported, term)
        return True

    async def refresh(self) -> bool:
        """Notice a command's request, and a takeover on the same database. Returns whether the term has risen."""
        self.request = requested_takeover(self._directory)
        if self.replaced_by is None or (shared := await self._database.read(term_of)) <= self.held:
            return False
        await self._hold(shared)
        return True

    def decline(self) -> None:
        """The coordinator that a restore was meant to replace is running. Only an order takes over from now on."""
        if requested_takeover(self._directory) is TakeoverRequest.UNLESS_RUNNING:
            request_takeover(self._directory, TakeoverRequest.DECLINED)
            self.request = TakeoverRequest.DECLINED

    async def take_over(self) -> None:
        """Begin a term above all known ones. Raises ``STORAGE``, and ``STATE`` if there is none."""
        await self.look_at_store()
        now = self._clock()
        number = max(generation_at(now), max(self.held, self._reported, self._in_store).number + 1)
        if number > _MAX_NUMBER:
            raise StateError(
                Reason.STATE,
                "someone with the ledger's keys has used up the fencing terms",
                next_step="Replace the coordinator; see docs/guides/incidents/coordinator-compromise.md",
            )
        host = re.sub(r"[^A-Za-z0-9._-]", "-", socket.gethostname())[:253] or "unknown"
        term = _tagged(self._key, FencingTerm(number, secrets.token_hex(8), int(now), host))
        await self._hold(await self._database.write(partial(keep_term, term)))
        forget_takeover(self._directory)
        self.request = None
        _log.info("ledger.took_over", term=self.held.number)
        await self._try_store(self.check_store)
        await asyncio.sleep(_FRESH_SECONDS)  # the replaced coordinator relies on its last look for so long

    async def look_at_store(self) -> None:
        """Note the store's term, if the store answers in time."""
        await self._try_store(self._read_store)

    def check_store(self) -> None:
        """Call this before each change of the store. Raises if this coordinator was replaced, or if the store fails."""
        now = time.monotonic()
        if self.replaced_by is None and now - self._store_read_at >= _FRESH_SECONDS:
            if self._read_store() < self.held:
                self._store_read_at = now  # the write comes back to this method
                try:
                    self._store.put(_OBJECT, self.held.encode().encode())
                except BaseException:
                    self._store_read_at = -math.inf
                    raise
            self._store_read_at = now
        self.require_not_replaced()

    def require_not_replaced(self) -> None:
        """Raises if a takeover is known already. It does not ask the store."""
        if (newer := self.replaced_by) is not None:
            raise newer.refusal()

    def _read_store(self) -> FencingTerm:
        term = _term_in_store(self._store, self._key, self._clock())
        self._in_store = max(self._in_store, term)
        return term

    @staticmethod
    async def _try_store(call: Callable[[], object]) -> None:
        """Keys must work without the store. It gets the term before its next change."""
        with contextlib.suppress(KeyquorumError, TimeoutError):
            async with asyncio.timeout(_STORE_SECONDS):
                await stored(call)

    async def _hold(self, term: FencingTerm) -> None:
        term = _tagged(self._key, term)
        await asyncio.to_thread(self._write_file, term)
        self.held = term
        self._store_read_at = -math.inf
        self.on_change(term)

    def _write_file(self, term: FencingTerm) -> None:
        replace_file(self._directory / _FILE, term.encode().encode())


def replacement_in(
    store: ObjectStorage, directory: Path, signer: LogSigner, now: float, in_database: Callable[[], FencingTerm]
) -> FencingTerm | None:
    """For commands: the store's term, if it has replaced this folder's coordinator. Raises the store's errors."""
    term = _term_in_store(store, _key_of(signer), now)
    return term if term > _term_in_folder(directory) and term > in_database() else None


def _term_in_store(store: ObjectStorage, key: bytes, now: float) -> FencingTerm:
    try:
        term = FencingTerm.parse(store.get(_OBJECT, 0, _MAX_BYTES).decode("ascii", "replace"))
    except (FileNotFoundError, MalformedError):
        return FencingTerm()
    # A replacement has other keys, so its tag cannot be checked. An absurd number must not block every takeover.
    if not _is_genuine(key, term) and term.number > generation_at(now + _CLOCK_ERROR):
        return FencingTerm()
    return term


def _term_in_folder(directory: Path) -> FencingTerm:
    file = directory / _FILE
    if not file.exists():
        return FencingTerm()
    return FencingTerm.parse(read_bytes(file, "the fencing term", _MAX_BYTES).decode("ascii", "replace"))


def _key_of(signer: LogSigner) -> bytes:
    return hmac.digest(b"".join(signer.seeds()), b"keyquorum/v1/fencing-term", "sha256")


def _tagged(key: bytes, term: FencingTerm) -> FencingTerm:
    """With the tag of the present key, because a successor ledger continues in the same term."""
    message = replace(term, tag="").encode().encode()
    return replace(term, tag=hmac.digest(key, message, "sha256")[:16].hex())


def _is_genuine(key: bytes, term: FencingTerm) -> bool:
    return hmac.compare_digest(term.tag, _tagged(key, term).tag)
