"""Keeps blocks of ciphertext on disk, so that the next job with the same data set downloads nothing.

The disk belongs to the host, which is not trusted: callers verify each block that they read. A disk that is full,
read-only or missing only means that less is cached.
"""

from __future__ import annotations

import fcntl
import os
import re
import shutil
import threading
from collections import OrderedDict
from collections.abc import Collection, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Final

from keyquorum_core.encoding.streams import fill
from keyquorum_core.job.artifact import SEGMENT_BYTES
from keyquorum_gpu_worker.config import WorkerConfig
from keyquorum_runtime.disk.uncached import write_uncached

_BLOCK: Final = re.compile(r"[0-9a-f]{64}\.block")
_DATA_SET: Final = re.compile(r"([0-9a-f]{64})-([0-9a-f]{64}\.block)")  # an empty file that names the first block
_KEEP_FREE: Final = 1 << 30
_RECENT: Final = 32
_FLAGS: Final = os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK


class BlockCache:
    """At most ``limit`` bytes in ``folder``; the least recently used blocks are evicted first.

    Threads can share an instance, and the processes of a worker's jobs can share the folder.
    """

    def __init__(self, folder: Path, limit: int) -> None:
        self._folder = folder
        self._limit = limit
        self._lock = threading.Lock()
        self._id = os.urandom(16)
        self._sizes: OrderedDict[str, int] = OrderedDict()
        self._used = 0
        self._writer = ThreadPoolExecutor(1, "block-cache")
        self._waiting: set[Future[None]] = set()
        self._of_thread = threading.local()

    def data_sets(self) -> list[str]:
        """The digests of recent data sets whose first block is still here. That block is evicted first."""
        with suppress(OSError):
            return sorted(each[1] for each in self._recent() if (self._folder / each[2]).exists())
        return []

    def expect(self, data_set: str, digests: Sequence[bytes]) -> None:
        """Note that the blocks of a data set are in use now."""
        with suppress(OSError), self._alone():
            for name in map(_name, digests):
                if name in self._sizes:
                    self._sizes.move_to_end(name)
            notes = self._folder / "data-sets"
            open(notes / f"{data_set}-{_name(digests[0])}", "wb", opener=_open).close()
            for old in sorted((notes / each[0] for each in self._recent()), key=os.path.getmtime)[:-_RECENT]:
                old.unlink()

    def digests(self) -> set[bytes]:
        """The blocks that are here, after those that are on their way have arrived."""
        wait(self._waiting.copy())
        with suppress(OSError):
            return {bytes.fromhex(name[:64]) for name in os.listdir(self._folder) if _BLOCK.fullmatch(name)}
        return set()

    def get(self, digest: bytes, size: int) -> bytes:
        """At most ``size`` bytes, NOT VERIFIED. Empty if the block is not cached."""
        with suppress(OSError), open(self._folder / _name(digest), "rb", buffering=0, opener=_open) as file:
            os.utime(file.fileno())
            return file.read(size) or b""
        return b""

    def segments(self, digest: bytes, size: int) -> Iterator[memoryview]:
        """As :meth:`get`, in segments. Each is valid until this thread asks for another."""
        if not hasattr(self._of_thread, "segment"):
            self._of_thread.segment = memoryview(bytearray(SEGMENT_BYTES))
        segment: memoryview = self._of_thread.segment
        with suppress(OSError), open(self._folder / _name(digest), "rb", buffering=0, opener=_open) as file:
            os.utime(file.fileno())
            while count := fill(file, segment[:size]):
                size -= count
                yield segment[:count]

    def takes_more(self, backlog: int) -> bool:
        """Whether there is a cache, and fewer than ``backlog`` blocks wait for its disk."""
        return self._limit > 0 and len(self._waiting) < backlog

    def put_later(self, digest: bytes, data: bytes | memoryview, needed: Collection[bytes], backlog: int) -> None:
        """As :meth:`put`, in another thread, so that no job waits for the disk. ``data`` must not change.

        Blocks go past the kernel's cache, which takes almost no CPU time. If half of ``backlog`` wait, that cache helps
        the disk to catch up."""

        def write() -> None:
            self.put(digest, data, needed, uncached=2 * len(self._waiting) <= backlog)

        self._waiting.add(writing := self._writer.submit(write))
        writing.add_done_callback(self._waiting.discard)

    def put(
        self, digest: bytes, data: bytes | memoryview, needed: Collection[bytes], *, uncached: bool = False
    ) -> None:
        """Keep a block, unless one of ``needed`` would have to be evicted for it.

        So a data set that is larger than the cache keeps its first blocks, instead of evicting each before its use."""
        name = _name(digest)
        with suppress(OSError), self._alone():
            self._drop(name)
            fits = len(data) <= self._limit and self._make_room(len(data), needed)
            if fits and shutil.disk_usage(self._folder).free >= _KEEP_FREE + len(data):
                self._sizes[name] = len(data)
                self._used += len(data)
                with open(self._folder / name, "xb", opener=_open) as file:
                    write_uncached(file, data) if uncached else file.write(data)

    def _recent(self) -> list[re.Match[str]]:
        return list(filter(None, map(_DATA_SET.fullmatch, os.listdir(self._folder / "data-sets"))))

    @contextmanager
    def _alone(self) -> Iterator[None]:
        """Lock the folder. The lock file names its last user; after another one, the folder is listed again."""
        (self._folder / "data-sets").mkdir(mode=0o700, parents=True, exist_ok=True)
        with self._lock, open(_open(f"{self._folder}/lock", os.O_RDWR | os.O_CREAT), "r+b", buffering=0) as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if lock.read(len(self._id)) != self._id:
                self._list()
                os.pwrite(lock.fileno(), self._id, 0)
            yield

    def _list(self) -> None:
        names = set(os.listdir(self._folder))
        for name in self._sizes.keys() - names:
            del self._sizes[name]
        new = {name: (self._folder / name).lstat() for name in names - self._sizes.keys() if _BLOCK.fullmatch(name)}
        for name in sorted(new, key=lambda name: new[name].st_mtime_ns):
            self._sizes[name] = new[name].st_size
        self._used = sum(self._sizes.values())
        self._make_room(0, ())

    def _make_room(self, size: int, needed: Collection[bytes]) -> bool:
        while self._used + size > self._limit:
            oldest = next(iter(self._sizes))
            if bytes.fromhex(oldest[:64]) in needed:
                return False
            self._drop(oldest)
        return True

    def _drop(self, name: str) -> None:
        self._used -= self._sizes.pop(name, 0)
        with suppress(OSError):
            (self._folder / name).unlink()


_cache_in = cache(BlockCache)


def cache_of(config: WorkerConfig) -> BlockCache:
    """The cache that all jobs of this process share."""
    return _cache_in(config.cache, config.cache_mib << 20)


def _name(digest: bytes) -> str:
    return f"{digest.hex()}.block"


def _open(path: str, flags: int) -> int:
    return os.open(path, flags | _FLAGS, 0o600)
