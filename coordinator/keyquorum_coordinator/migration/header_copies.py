"""Release 0.3 kept a copy of each rewrapped header as ``headers/SET/EPOCH``, for a database from before the rewrap.

Records have taken their place. A copy is entered if the database lacks it, and stays until the next rewrap or removal.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from sqlalchemy.orm import Session

from keyquorum_coordinator.data import catalogue
from keyquorum_coordinator.data.tables import DataSetRow
from keyquorum_coordinator.storage.database import Database
from keyquorum_coordinator.storage.index import durable_objects
from keyquorum_coordinator.storage.index.durable_objects import Thing
from keyquorum_coordinator.storage.index.records import newest_number
from keyquorum_coordinator.storage.objects import ObjectStorage, stored
from keyquorum_core.datasets.header import MAX_HEADER, DataSetHeader
from keyquorum_core.encoding.names import SHA256_HEX
from keyquorum_core.errors import KeyquorumError, UnavailableError
from keyquorum_runtime.system.logs import logger

_PREFIX: Final = "headers"


async def adopt_header_copies(
    database: Database, objects: ObjectStorage, check_sealer: Callable[[DataSetHeader], Awaitable[None]]
) -> None:
    """Raises :class:`UnavailableError`."""
    for digest in filter(SHA256_HEX.fullmatch, await stored(objects.folders, _PREFIX)):
        if await database.read(partial(newest_number, thing=Thing(durable_objects.DATA_SET, digest))):
            continue
        for path in await stored(objects.paths, f"{_PREFIX}/{digest}"):
            try:
                header = await asyncio.to_thread(DataSetHeader.open, await stored(objects.get, path, 0, MAX_HEADER))
                if header.digest == digest and await database.read(partial(_is_later, header)):
                    await check_sealer(header)
                    await database.write(partial(_adopt, header))
            except UnavailableError:
                raise
            except KeyquorumError as error:
                logger().warning("data.header_unusable", object=path, reason=str(error.reason))


async def delete_header_copies(objects: ObjectStorage, digest: str) -> None:
    """Call this after a rewrap or a removal, because the seeds of an earlier epoch may be stolen."""
    await stored(objects.clear, f"{_PREFIX}/{digest}")


def _is_later(header: DataSetHeader, session: Session) -> bool:
    row = session.get(DataSetRow, header.digest)
    return row is None or (row.key_id == header.key_id and row.epoch < header.epoch)


def _adopt(header: DataSetHeader, session: Session) -> None:
    """A data set that the database lacks is entered as incomplete. A push of its earlier file keeps this header."""
    if not _is_later(header, session):
        return
    about = header.description
    row = session.get(DataSetRow, header.digest)
    if row is None:
        name = header.digest if catalogue.is_taken(about.owner, about.name, session) else about.name
        row = DataSetRow(digest=header.digest, owner=about.owner, name=name, key_id=header.key_id, size=about.body_size)
        row.complete = False
        row.created_at = 0
    row.epoch = header.epoch
    row.header = header.encoded
    session.add(row)
    durable_objects.changed(session, durable_objects.DATA_SET, header.digest)
