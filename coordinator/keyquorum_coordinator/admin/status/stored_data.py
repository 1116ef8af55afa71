"""Finds stored data sets that cannot be pulled, although custodians would release their keys.

A pull needs the data set's blocks in the store, and its name in the ledger. A large store cannot be checked for each
status, so each look takes the next few data sets in turn. A wrong or empty bucket thus shows at once.

A data set without its name is no loss of the cluster, unless it is from before a loss of the ledger's history: its
owner's push or removal was interrupted.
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
from keyquorum_coordinator.data.versions import number_of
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
_LOST_NAME: Final = (
    "the ledger does not list the data set under its name, so its owner must run `keyquorum data push DIGEST` or remove"
    " it"
)
_UNFINISHED: Final = "unfinished"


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
        """The reason for each data set that the cluster has damaged, by its tag."""
        return {data_tag(digest): why for digest, why in self._unusable.items() if why != _UNFINISHED}

    @property
    def unfinished(self) -> frozenset[str]:
        """The tags of the data sets whose push or removal was interrupted."""
        return frozenset(data_tag(digest) for digest, why in self._unusable.items() if why == _UNFINISHED)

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
            # One owner's unfinished data sets must leave room for real losses.
            if why and len(self._unusable) < (MAX_UNUSABLE // 2 if why == _UNFINISHED else MAX_UNUSABLE):
                self._unusable[digest] = why
            has_changed |= was_unusable != (digest in self._unusable)
        return has_changed

    async def _why_unusable(self, digest: str) -> str:
        stored = await self._database.read(partial(self._stored, digest))
        if stored is None:
            return ""
        header, has_name, created_at = stored
        about = header.description
        blocks = Blocks(self._objects, BlockLayout(digest, about.body_size, about.block_hash))
        if not await _has_blocks(blocks, bytes.fromhex(about.body_sha256)):
            why = _NO_BLOCKS
        elif has_name and not await self._has_usable_name(header):
            why = _LOST_NAME if await self._may_be_lost(about.owner, created_at) else _UNFINISHED
        else:
            return ""
        latest = await self._database.read(partial(self._stored, digest))
        is_unchanged = latest is not None and (latest[0].encoded, latest[1]) == (header.encoded, has_name)
        return why if is_unchanged else ""  # its owner has just removed or replaced it

    def _stored(self, digest: str, session: Session) -> tuple[DataSetHeader, bool, int] | None:
        """The data set, whether it still has its name, and when its push began. None if it is not stored any more."""
        query = select(DataSetRow.header, DataSetRow.name, DataSetRow.created_at).filter_by(
            digest=digest, complete=True
        )
        row = session.execute(query).first()
        return None if row is None else (DataSetHeader.open(row.header), row.name != digest, row.created_at)

    async def _may_be_lost(self, owner: str, created_at: int) -> bool:
        """Whether the name of a data set from this unix time could have been in a lost part of the ledger."""
        try:
            return created_at <= (await self._name_holders.holder_of(owner)).lost_before
        except UnavailableError:  # the status names the missing quorum as the cause
            return False

    async def _has_usable_name(self, header: DataSetHeader) -> bool:
        """Clients do without the name's entry in a cluster from release 0.2, which entered no names. After a restore
        with missing history, they also do so for a data set that its owner has signed itself."""
        about = header.description
        entered = await self._authority.newest(data_set_topic(about.owner_identity, about.owner, about.name))
        if entered is not None:
            return entered.value == header.digest or bool(await self._database.read(partial(number_of, header)))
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
