"""Copies of rewrapped headers in the object store (docs/spec/data-store.md).

A restored database has the header from before a rewrap, but custodians no longer keep that epoch."""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import count
from typing import Final

from keyquorum_coordinator.data import catalogue, kept_headers
from keyquorum_coordinator.storage.database import Database
from keyquorum_coordinator.storage.objects import ObjectStorage, stored
from keyquorum_core.datasets.header import MAX_HEADER, DataSetHeader
from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_runtime.system.logs import logger

__all__ = ["HeaderCopies"]

_LOOK_SECONDS: Final = 5.0
_LOOKS_PER_RETRY: Final = 12
_EPOCH: Final = re.compile(r"/([0-9]{1,19})\Z")
_NOT_YET: Final = Reason.EPOCH, Reason.NO_QUORUM, Reason.UNKNOWN_OWNER
"""A restored coordinator can still learn a copy's epoch and signer, and an erasure can still be decided."""
_Check = Callable[[DataSetHeader, int], Awaitable[None]]
"""Raises unless this copy may replace a header of that epoch."""

_log = logger()


class HeaderCopies:
    """Methods raise :class:`UnavailableError` (``STORAGE``)."""

    def __init__(self, database: Database, objects: ObjectStorage) -> None:
        self._database = database
        self._objects = objects

    async def keep(self, header: DataSetHeader) -> None:
        await stored(self._objects.put, f"headers/{header.digest}/{header.epoch}", header.encoded)

    async def forget_before(self, header: DataSetHeader) -> None:
        """Delete the copies of earlier epochs, whose seeds may be stolen."""
        if earlier := [path for epoch, path in await self._copies(header.digest) if epoch < header.epoch]:
            await stored(self._objects.delete, earlier)

    async def newest(self, digest: str) -> DataSetHeader | None:
        """The last copy of a data set's header. Its signer is NOT CHECKED. Raises as :meth:`DataSetHeader.open`."""
        copies = await self._copies(digest)
        return header if copies and (header := await self._read(copies[0][1])).digest == digest else None

    async def remove(self, digest: str) -> None:
        await stored(self._objects.clear, f"headers/{digest}")

    async def run(self, check: _Check) -> None:
        """Call :meth:`recover` at the start, after each erasure, and when another data set has an erased epoch."""
        stranded = set[tuple[str, int]]()
        handled = Counter[str](), stranded
        for look in count():
            await asyncio.sleep(_LOOK_SECONDS)
            try:
                erasures = await self._database.read(kept_headers.erasures)
                # While a receipt is missing, a thief of the TLS key can enter a header of the erased epoch.
                if erasures and look % _LOOKS_PER_RETRY == 0:
                    stranded = set(await self._database.read(catalogue.stranded))
                if (erasures, stranded) == handled or await self.recover(check):
                    handled = erasures, stranded
                    continue
            except KeyquorumError as error:
                _log.error("data.headers_not_recovered", reason=str(error.reason), message=error.message)
            await asyncio.sleep(_LOOK_SECONDS * _LOOKS_PER_RETRY)

    async def recover(self, check: _Check) -> bool:
        """Give each data set of an erased epoch its newest usable copy. Returns False if it is worth another try."""
        is_final = True
        for digest, epoch in await self._database.read(catalogue.stranded):
            try:
                is_final &= await self._recover(digest, epoch, check)
            except UnavailableError as error:
                _log.error("data.headers_not_recovered", reason=str(error.reason), message=error.message)
                is_final = False
        return is_final

    async def _recover(self, digest: str, erased: int, check: _Check) -> bool:
        is_final = True
        for path in [path for epoch, path in await self._copies(digest) if epoch > erased]:
            try:
                header = await self._read(path)
                await check(header, erased)
                await self._database.write(partial(catalogue.recover, digest, erased, header))
            except KeyquorumError as error:
                _log.warning("data.header_unusable", object=path, reason=str(error.reason))
                if isinstance(error, UnavailableError) or error.reason in _NOT_YET:
                    is_final = False
            else:
                _log.info("data.header_recovered", data_set=digest, epoch=header.epoch)
                return True
        return is_final

    async def _read(self, path: str) -> DataSetHeader:
        return await asyncio.to_thread(DataSetHeader.open, await stored(self._objects.get, path, 0, MAX_HEADER))

    async def _copies(self, digest: str) -> list[tuple[int, str]]:
        """Epoch and path, the newest first."""
        paths = await stored(self._objects.paths, f"headers/{digest}")
        return sorted(((int(name[1]), path) for path in paths if (name := _EPOCH.search(path))), reverse=True)
