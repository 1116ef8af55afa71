"""A read-only file system for the kernel's FUSE protocol (linux/fuse.h, version 7).

The kernel checks permissions, and builds every request. A job chooses only names and positions in them.
"""

from __future__ import annotations

import errno
import mmap
import os
import re
import signal
import stat
import struct
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from enum import IntEnum
from functools import lru_cache, partial
from pathlib import Path
from queue import SimpleQueue
from typing import Final

from keyquorum_gpu_worker.data.streaming.page_cache import PIECE_BYTES, PageCache
from keyquorum_gpu_worker.data.streaming.tree import FileNode
from keyquorum_gpu_worker.data.streaming.window import AbandonedError, BlockWindow
from keyquorum_gpu_worker.sandbox.fuse import READ_AHEAD

_IN: Final = struct.Struct("=IIQQIIII")
_OUT: Final = struct.Struct("=IiQ")
_RANGE: Final = struct.Struct("=8xQI")
_DROP: Final = struct.Struct("=IiQQqq")
_NOTIFY_INVAL_INODE: Final = 2
_NOTHING: Final[Sequence[bytes | memoryview]] = ()
_ATTRIBUTES: Final = struct.Struct("=6Q10I")
_THREADS: Final = 4
_FOREVER: Final = 1 << 31  # seconds for which the kernel may keep an answer: nothing ever changes
_UNCACHED_BYTES: Final = 64 << 20
_ASYNC_READ, _MAX_PAGES, _INIT_EXT = 1, 1 << 22, 1 << 30
_DIRECT_IO_ALLOW_MMAP: Final = 1 << 4  # in the second word of flags, from Linux 6.6 on
_DIRECT_IO, _KEEP_CACHE = 1, 2
_EXITING: Final = 4  # among the flags of a thread


class _Op(IntEnum):
    LOOKUP = 1
    FORGET = 2
    GETATTR = 3
    OPEN = 14
    READ = 15
    STATFS = 17
    RELEASE = 18
    INIT = 26
    OPENDIR = 27
    READDIR = 28
    RELEASEDIR = 29
    INTERRUPT = 36
    DESTROY = 38
    BATCH_FORGET = 42


_READ: Final = int(_Op.READ)
_UNANSWERED: Final = frozenset(map(int, (_Op.FORGET, _Op.BATCH_FORGET, _Op.INTERRUPT)))


class FuseServer:
    """Answers on ``device`` in its own threads. After the unmount, it closes ``device`` and calls ``ended``.

    The files belong to ``owner``, a user and a group. Those who may read them by ``mode`` may also enter the folders
    and execute the programs. ``room`` is for the :class:`PageCache`; without it, the kernel keeps what it likes."""

    def __init__(
        self,
        device: int,
        nodes: Sequence[FileNode],
        window: BlockWindow,
        owner: tuple[int, int],
        ended: Callable[[], None],
        mode: int = 0o400,
        room: int | None = None,
    ) -> None:
        self._read_bits = mode & 0o444
        self._device, self._nodes, self._window, self._owner = device, nodes, window, owner
        self._maps_uncached = False
        self._unwanted: SimpleQueue[tuple[int, int] | None] = SimpleQueue()
        put = self._unwanted.put  # a cycle through ``self`` would keep the data set's key after the unmount
        self._cache = None if room is None else PageCache(room, lambda *piece: put(piece))
        self._names = lru_cache(64)(lambda number: list((nodes[number - 1].children or {}).items()))
        threading.Thread(target=self._run, args=(ended,), name="data-set", daemon=True).start()

    def _run(self, ended: Callable[[], None]) -> None:
        threads = [threading.Thread(target=self._serve, name="data-set", daemon=True) for _ in range(_THREADS)]
        dropping = threading.Thread(target=self._drop_unwanted, name="data-set", daemon=True)
        for thread in (*threads, dropping):
            thread.start()
        for thread in threads:
            thread.join()
        self._unwanted.put(None)
        dropping.join()
        os.close(self._device)
        ended()

    def _drop_unwanted(self) -> None:
        """The kernel waits for pages that are being read, so a thread that answers reads must not do this. Pages that
        a program has changed in its private mapping stay."""
        while piece := self._unwanted.get():
            with suppress(OSError):  # the kernel has forgotten the file
                os.write(self._device, _DROP.pack(_DROP.size, _NOTIFY_INVAL_INODE, 0, *piece, PIECE_BYTES))

    def _serve(self) -> None:
        while True:
            try:
                request = os.read(self._device, 1 << 14)
            except FileNotFoundError:  # the request was withdrawn
                continue
            except OSError:
                return
            _, operation, unique, number, _, _, process, _ = _IN.unpack_from(request)
            if operation in _UNANSWERED:
                continue
            node = self._nodes[number - 1] if 0 < number <= len(self._nodes) else FileNode()
            error, answer = 0, _NOTHING
            try:
                # Each copy empties the processor's cache, so every line that a read passes is slow.
                if operation == _READ:
                    offset, size = _RANGE.unpack_from(request, _IN.size)
                    size = min(size, node.size - offset)
                    answer = self._window.read(node.offset + offset, size, partial(_killed, process))
                    if self._cache is not None and size > 0 and node.size >= _UNCACHED_BYTES:
                        self._cache.note(number, node.size, offset, size)
                else:
                    answer = self._answer(operation, number, node, request[_IN.size :])
            except AbandonedError:
                error = errno.EIO
            except OSError as refusal:
                error = refusal.errno or errno.EIO
            try:
                os.writev(self._device, [_OUT.pack(_OUT.size + sum(map(len, answer)), -error, unique), *answer])
            except OSError:  # the reader may be gone
                continue

    def _answer(self, operation: int, number: int, node: FileNode, body: bytes) -> Sequence[bytes]:
        match operation:
            case _Op.LOOKUP:
                found = (node.children or {}).get(body.rstrip(b"\0"))
                if found is None:
                    raise OSError(errno.ENOENT, "no such file")
                return [struct.pack("=4Q2I", found, 0, _FOREVER, _FOREVER, 0, 0), self._attributes(found)]
            case _Op.GETATTR:
                return [struct.pack("=QII", _FOREVER, 0, 0), self._attributes(number)]
            case _Op.OPEN | _Op.OPENDIR:
                # A large file is copied straight to its reader, and so does not fill the kernel's cache.
                uncached = self._maps_uncached and node.size >= _UNCACHED_BYTES
                return [struct.pack("=QII", 0, _DIRECT_IO if uncached else _KEEP_CACHE, 0)]
            case _Op.READDIR:
                return [self._list(number, *struct.unpack_from("=QI", body, 8))]
            case _Op.STATFS:
                return [
                    struct.pack(
                        "=5Q4I24x", -(-self._window.size // 4096), 0, 0, len(self._nodes), 0, 4096, 255, 4096, 0
                    )
                ]
            case _Op.INIT:
                return [self._agree(body)]
            case _Op.RELEASE | _Op.RELEASEDIR | _Op.DESTROY:
                return []
        raise OSError(errno.ENOSYS, "not supported")

    def _agree(self, body: bytes) -> bytes:
        _, minor, _, offered = struct.unpack_from("=4I", body)
        more = struct.unpack_from("=I", body, 16)[0] & _DIRECT_IO_ALLOW_MMAP if offered & _INIT_EXT else 0
        self._maps_uncached = bool(more)
        flags = offered & (_ASYNC_READ | _MAX_PAGES | _INIT_EXT)
        pages = READ_AHEAD // mmap.PAGESIZE  # the kernel lowers it to fs.fuse.max_pages_limit
        return struct.pack("=4I2H2I2HI28x", 7, min(minor, 39), READ_AHEAD, flags, 64, 48, 4096, 1, pages, 0, more)

    def _mode(self, number: int) -> int:
        node, with_execute = self._nodes[number - 1], self._read_bits | self._read_bits >> 2
        if node.children is not None:
            return stat.S_IFDIR | with_execute
        return stat.S_IFREG | (with_execute if node.executable else self._read_bits)

    def _attributes(self, number: int) -> bytes:
        size = self._nodes[number - 1].size
        times = (0,) * 6
        return _ATTRIBUTES.pack(
            number, size, -(-size // 512), *times, self._mode(number), 1, *self._owner, 0, 1 << 20, 0
        )

    def _list(self, number: int, start: int, room: int) -> bytes:
        out = bytearray()
        for position, (name, child) in enumerate(self._names(number)[start : start + room // 32], start + 1):
            entry = struct.pack("=QQII", child, position, len(name), self._mode(child) >> 12) + name
            entry += bytes(-len(entry) % 8)
            if len(out) + len(entry) > room:
                break
            out += entry
        return bytes(out)


def _killed(process: int) -> bool:
    """Whether this thread has ended, is ending or is being killed. It can end only after its reads were answered."""
    try:
        status = Path(f"/proc/{process}/status").read_bytes()
        flags = int(Path(f"/proc/{process}/stat").read_bytes().rpartition(b")")[2].split()[6])
    except (FileNotFoundError, ProcessLookupError):
        return process != 0
    except OSError:  # a living program must not get an error, so look again later
        return False
    # It closes its files now, and no signal reaches it. A store that withholds blocks could keep it there for ever.
    if flags & _EXITING:
        return True
    pending = re.findall(rb"\n(?:SigPnd|ShdPnd):\t([0-9a-f]+)", status)
    return any(int(each, 16) >> (signal.SIGKILL - 1) & 1 for each in pending)
