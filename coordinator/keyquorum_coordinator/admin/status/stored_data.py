"""Finds stored data sets that cannot be pulled, although custodians would release their keys.

A pull needs the data set's blocks in the store, and its name in the ledger. A large store cannot be checked for each
status, so each look takes the next few data sets in turn. A wrong or empty bucket thus shows at once.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from functools import partial
from typing import Final

from sqlalchemy import select
from sqlalchemy.orm import Session

from keyquorum_coordinator.data.blocks import Blocks
from keyquorum_coordinator.data.tables import DataSetRow
from keyquorum_coordinator.ledger.authority import Authority
from keyquorum_coordinator.sharing.transfers import NameHolders
from keyquorum_coordinator.storage.database import Database
from keyquorum_coordinator.storage.objects import ObjectStorage
from keyquorum_core.changes.owners import data_set_topic
from keyquorum_core.changes.topics import ROSTER, UPGRADED
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.errors import UnavailableError
from keyquorum_runtime.blocks.layout import BlockLayout
from keyquorum_runtime.readiness.storage import MAX_UNUSABLE, data_tag

_BATCH: Final = 8
_FOLLOW_UP_SECONDS: Final = 1.0
_MAX_LISTED_BLOCKS: Final = 1000
"""Of a larger data set, only the list of its blocks is looked for."""
_NO_BLOCKS: Final = (
    "the object store lacks blocks of the data set, so the store must be restored, or the owner must push it again"
)
_NO_NAME: Final = (
    "the ledger does not list the data set under its name, so its owner must run `keyquorum data push DIGEST` or remove"
    " it"
)


class StoredData:
    """Only one call of :meth:`look` may run at a time."""

    def __init__(
        self, database: Database, objects: ObjectStorage, authority: Authority, name_holders: NameHolders
    ) -> None:
        self._name_holders = name_holders
        self._database = database
        self._objects = objects
        self._authority = authority
        self._last_digest = ""
        self._unusable: dict[str, str] = {}
        """The reasons by digest. The one that was checked longest ago is first."""

    @property
    def unusable(self) -> dict[str, str]:
        """The reason for each data set that cannot be pulled, by its tag."""
        return {data_tag(digest): why for digest, why in self._unusable.items()}

    async def look(self) -> None:
        """Check the next data sets, and some of those that were unusable. Raises ``STORAGE``.

        Losses and repairs seldom concern only one data set, so it goes on for a moment while it finds changes."""
        deadline = time.monotonic() + _FOLLOW_UP_SECONDS
        while await self._look_at_next() and time.monotonic() < deadline:
            pass

    async def _look_at_next(self) -> bool:
        """Returns whether any data set has become usable or unusable."""
        following = await self._database.read(partial(_following, self._last_digest))
        self._last_digest = following[-1] if following else ""
        digests = list(dict.fromkeys([*following, *list(self._unusable)[:_BATCH]]))
        reasons = await asyncio.gather(*map(self._why_unusable, digests))
        has_changed = False
        for digest, why in zip(digests, reasons, strict=True):
            was_unusable = self._unusable.pop(digest, None) is not None
            if why and len(self._unusable) < MAX_UNUSABLE:
                self._unusable[digest] = why
            has_changed |= was_unusable != (digest in self._unusable)
        return has_changed

    async def _why_unusable(self, digest: str) -> str:
        stored = await self._database.read(partial(self._stored, digest))
        if stored is None:
            return ""
        header, has_name = stored
        about = header.description
        blocks = Blocks(self._objects, BlockLayout(digest, about.body_size, about.block_hash))
        if has_name and not await self._has_usable_name(header):
            why = _NO_NAME
        elif not await _has_blocks(blocks, bytes.fromhex(about.body_sha256)):
            why = _NO_BLOCKS
        else:
            return ""
        latest = await self._database.read(partial(self._stored, digest))
        is_unchanged = latest is not None and (latest[0].encoded, latest[1]) == (header.encoded, has_name)
        return why if is_unchanged else ""  # its owner has just removed or replaced it

    def _stored(self, digest: str, session: Session) -> tuple[DataSetHeader, bool] | None:
        """The data set, and whether it still has its name. None if it is not stored any more."""
        query = select(DataSetRow.header, DataSetRow.name).filter_by(digest=digest, complete=True)
        row = session.execute(query).first()
        return None if row is None else (DataSetHeader.open(row.header), row.name != digest)

    async def _has_usable_name(self, header: DataSetHeader) -> bool:
        """Clients do without the name's entry in a cluster from release 0.2, which entered no names. After a restore
        with missing history, they also do so for a data set that its owner has signed itself."""
        about = header.description
        entered = await self._authority.newest(data_set_topic(about.owner_identity, about.owner, about.name))
        if entered is not None:
            return entered.value == header.digest
        if await self._authority.newest(ROSTER) is None or await self._authority.newest(UPGRADED) is not None:
            return True
        try:
            holder = await self._name_holders.holder_of(about.owner)
        except UnavailableError:  # the status names the missing quorum as the cause
            return True
        is_own = header.signer == about.owner_identity and holder.fingerprint == header.signer.fingerprint
        return is_own and holder.lost_before > 0


async def _has_blocks(blocks: Blocks, root: bytes) -> bool:
    if blocks.layout.count > _MAX_LISTED_BLOCKS:
        return await blocks.has_list(root)
    return len(await blocks.present()) == blocks.layout.count + 1


def _following(last_digest: str, session: Session) -> Sequence[str]:
    """The digests of the next complete data sets. After the last one, it begins again with the first."""
    complete = select(DataSetRow.digest).where(DataSetRow.complete).order_by(DataSetRow.digest)
    later = session.scalars(complete.where(DataSetRow.digest > last_digest).limit(_BATCH)).all()
    earlier = session.scalars(complete.where(DataSetRow.digest <= last_digest).limit(_BATCH - len(later))).all()
    return [*later, *earlier]
