"""Keeps blocks of ciphertext on disk, so that the next job with the same data set downloads nothing.

The disk belongs to the host, which is not trusted: callers verify each block that they read. A disk that is full,
read-only or missing only means that less is cached.
"""

from __future__ import annotations

import os
import re
import shutil
import threading
from collections import OrderedDict, deque
from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

__all__ = ["BlockCache"]

_NAME: Final = re.compile(r"([0-9a-f]{64})\.block")
_KEEP_FREE: Final = 1 << 30
_RECENT: Final = 32
_FLAGS: Final = os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK


class BlockCache:
    """At most ``limit`` bytes in ``folder``; the blocks that were used longest ago go first. Threads can share it."""

    def __init__(self, folder: Path, limit: int) -> None:
        self._folder = folder
        self._limit = limit
        self._lock = threading.Lock()
        self._recent: deque[tuple[str, bytes]] = deque(maxlen=_RECENT)
        found = []
        with suppress(OSError):
            for path in folder.iterdir():
                if name := _NAME.fullmatch(path.name):
                    facts = path.lstat()
                    found.append((facts.st_mtime_ns, bytes.fromhex(name[1]), facts.st_size))
        self._sizes = OrderedDict((digest, size) for _, digest, size in sorted(found))
        self._used = sum(self._sizes.values())
        self._make_room(0, ())

    def data_sets(self) -> list[str]:
        """The digests of recent data sets whose first block is still here. That block is the first to go."""
        return sorted({name for name, first in self._recent.copy() if first in self._sizes})

    def expect(self, data_set: str, digests: Sequence[bytes]) -> None:
        """Note that the blocks of a data set are in use now."""
        with self._lock:
            if (data_set, digests[0]) not in self._recent:
                self._recent.append((data_set, digests[0]))
            for digest in digests:
                if digest in self._sizes:
                    self._sizes.move_to_end(digest)

    def get(self, digest: bytes, size: int) -> bytes:
        """At most ``size`` bytes, NOT VERIFIED. Empty if the block is not cached."""
        with suppress(OSError), open(self._path(digest), "rb", buffering=0, opener=_open) as file:
            os.utime(file.fileno())
            return file.read(size) or b""
        return b""

    def put(self, digest: bytes, data: bytes, needed: Collection[bytes]) -> None:
        """Keep a block, unless one of ``needed`` would have to go for it.

        So a data set that is larger than the cache keeps its first blocks, instead of evicting each before its use."""
        with self._lock:
            self._drop(digest)
            if len(data) > self._limit or not self._make_room(len(data), needed):
                return
            with suppress(OSError):
                self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
                if shutil.disk_usage(self._folder).free >= _KEEP_FREE + len(data):
                    self._sizes[digest] = len(data)
                    self._used += len(data)
                    with open(self._path(digest), "xb", opener=_open) as file:
                        file.write(data)

    def _make_room(self, size: int, needed: Collection[bytes]) -> bool:
        while self._used + size > self._limit:
            oldest = next(iter(self._sizes))
            if oldest in needed:
                return False
            self._drop(oldest)
        return True

    def _drop(self, digest: bytes) -> None:
        self._used -= self._sizes.pop(digest, 0)
        with suppress(OSError):
            self._path(digest).unlink()

    def _path(self, digest: bytes) -> Path:
        return self._folder / f"{digest.hex()}.block"


def _open(path: str, flags: int) -> int:
    return os.open(path, flags | _FLAGS, 0o600)
