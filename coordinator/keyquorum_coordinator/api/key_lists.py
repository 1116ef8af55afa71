"""Pages of the lists of keys, epochs and ceremonies.

Rows are read a few at a time, because one certificate can have megabytes.
"""

from __future__ import annotations

from typing import Final

from keyquorum_coordinator.api.messages import ceremony_message, key_message
from keyquorum_coordinator.ceremonies.manager import Ceremonies
from keyquorum_core.encoding.names import MAX_INTEGER
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_protos.wire.paging import fill_page

__all__ = ["ceremonies_page", "keys_page"]

_ROWS: Final = 64
_CEREMONIES: Final = 1000


async def keys_page(ceremonies: Ceremonies, key_id: str, after_key: str, after_epoch: int) -> pb.ListKeysResponse:
    """The epochs of ``key_id``, or the newest epoch of each key. The page begins after the given key and epoch."""
    after = (after_key, min(after_epoch, MAX_INTEGER)) if after_key else None
    page: list[pb.Key] = []
    while True:
        rows = await ceremonies.keys(key_id, certificates=True, newest=not key_id, after=after, limit=_ROWS)
        page, more = fill_page([*page, *map(key_message, rows)])
        if more or len(rows) < _ROWS:
            return pb.ListKeysResponse(keys=page, more=more)
        after = rows[-1].key_id, rows[-1].epoch


async def ceremonies_page(ceremonies: Ceremonies, request: pb.ListCeremoniesRequest) -> pb.ListCeremoniesResponse:
    """The latest ceremonies before the position ``request.before``."""
    before, most = min(request.before, MAX_INTEGER), min(request.limit or _CEREMONIES, _CEREMONIES)
    page: list[pb.Ceremony] = []
    numbers: list[int] = []
    while True:
        rows = await ceremonies.records(request.key_id, before=before, limit=_ROWS)
        numbers += [each.number for each in rows]
        page, more = fill_page([*page, *map(ceremony_message, rows)], most)
        if more or len(rows) < _ROWS:
            return pb.ListCeremoniesResponse(ceremonies=page, next_before=numbers[len(page) - 1] if more else 0)
        before = numbers[-1]
