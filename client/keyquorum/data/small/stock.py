"""The stock: slots whose keys were confirmed while enough custodians answered. It contains no secrets."""

from __future__ import annotations

import logging
import os
import struct
from pathlib import Path
from typing import Final

from keyquorum_core.errors import KeyquorumError
from keyquorum_core.release.slots import MAX_SLOTS
from keyquorum_core.release.stock_copy import ENTRY
from keyquorum_runtime.disk import atomic

__all__ = ["Stock"]

_HEAD: Final = struct.Struct(">32sQ")
_LOG = logging.getLogger("keyquorum")


class Stock:
    """Tickets with their key checks, in memory and in the file ``path``. The methods block.

    ``made_for`` is a digest of all that the slots depend on. A file with another one counts as empty. A damaged file
    gives no wrong key, because a key must match its check. Processes that share the file may take the same slot.
    """

    def __init__(self, path: Path, made_for: bytes) -> None:
        self._path = path
        self.made_for = made_for
        self.entries: list[tuple[bytes, bytes]] = []
        self.taken = 0
        """How often a slot was taken since the stock was filled."""
        try:
            with path.open("rb") as file:
                data = file.read(_HEAD.size + MAX_SLOTS * ENTRY.size)
            found, taken = _HEAD.unpack_from(data)
            entries = dict(ENTRY.iter_unpack(data[_HEAD.size :]))
        except (OSError, struct.error):
            return
        if found == made_for:
            self.entries, self.taken = list(entries.items()), min(taken, 1 << 62)

    def fill(self, entries: list[tuple[bytes, bytes]]) -> None:
        """Replace all slots."""
        self.entries, self.taken = entries, 0

    def restore(self, entries: list[tuple[bytes, bytes]]) -> None:
        """Take the slots of a copy. Others may have used any of them, so they count as taken, from a random place."""
        self.entries = entries
        self.taken = 1 + int.from_bytes(os.urandom(4))

    def take(self, count: int) -> list[tuple[bytes, bytes]]:
        """The next slots, each at most once. After the last one, the first is taken again."""
        first, size = self.taken, len(self.entries)
        self.taken += count
        return [self.entries[(first + each) % size] for each in range(min(count, size))]

    def save(self) -> None:
        """A profile may be read-only. The stock then ends with the process."""
        data = _HEAD.pack(self.made_for, self.taken) + b"".join(ENTRY.pack(*each) for each in self.entries)
        try:
            self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            atomic.replace_file(self._path, data)
        except (OSError, KeyquorumError) as error:
            _LOG.warning("the stock of slots can't be written to %s: %s", self._path, error)
