"""Bounds the numbers in custodians' unsigned messages.

Protobuf allows 2⁶⁴ - 1, which fits into no database column, signed document or date.
"""

from __future__ import annotations

from typing import Final

from google.protobuf.message import Message

from keyquorum_core.encoding.names import KEY_ID, MAX_INTEGER
from keyquorum_protos.v1 import custodian_pb2 as pb

LATEST: Final = 1 << 37
"""In unix seconds: the year 6325."""
_TIMES: Final = ("now", "at", "until")  # the last word in the name of a field
_MAX_ENTRIES: Final = 1024


def clamp(message: Message) -> None:
    """Lower each time to :data:`LATEST`, and each other number to 2⁵³ - 1. Lists of messages keep 1024 entries."""
    for field, value in message.ListFields():
        if isinstance(value, int):
            most = LATEST if field.name.rpartition("_")[2] in _TIMES else MAX_INTEGER
            if value > most:
                setattr(message, field.name, most)
        elif isinstance(value, Message):
            clamp(value)
        elif field.message_type is not None:
            del value[_MAX_ENTRIES:]
            for each in value:
                clamp(each)


def is_possible(listed: pb.KeyEpoch) -> bool:
    """Whether an honest custodian could list this epoch."""
    if not KEY_ID.fullmatch(listed.key_id):
        return False
    return 1 <= listed.epoch <= MAX_INTEGER and max(listed.created_at, listed.retired_at) <= LATEST
