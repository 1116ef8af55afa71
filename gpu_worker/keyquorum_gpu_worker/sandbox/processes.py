"""Finds, measures and ends the processes of a job with the help of ``/proc``.

While a job runs, the worker is a *subreaper*: orphaned processes of the job become the worker's children. No process
can hide by forking.
"""

from __future__ import annotations

import math
import os
import re
import signal
import stat
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass
from pathlib import Path

_LOOKS = 4
_LISTS_CHILDREN = os.path.exists(f"/proc/self/task/{os.getpid()}/children")
"""Only kernels with CONFIG_PROC_CHILDREN have these lists."""
_TOTAL = re.compile(rb"\nPss_(Anon|Shmem): +(\d+)")
_NAMELESS = re.compile(
    rb"^[0-9a-f-]+ \S+ \S+ (\S+) (\d+) +(?:\[anon_shmem:.*|.* \(deleted\))\n(?:.*\n)*?Pss: +(\d+)", re.MULTILINE
)


@dataclass(frozen=True, slots=True)
class Usage:
    """The resources that a set of processes uses now."""

    processes: int
    memory_bytes: int
    """An upper bound for :func:`exact_memory` that is quick to read."""
    unlinked_bytes: int
    """Size of deleted files that are still open."""
    shared_files: dict[tuple[int, int], int]
    """The sizes of such files in a served /dev/shm, by device and inode. They count as memory instead."""
    mapped_file_bytes: int
    """The resident pages of mapped files and devices, which ``memory_bytes`` leaves out."""


def children_of(pid: int) -> list[int]:
    """The direct children of a process. The list is empty if it has ended."""
    return _child_finder()(pid)


def _child_finder() -> Callable[[int], list[int]]:
    """A function like :func:`children_of`, for one walk through the processes."""
    if _LISTS_CHILDREN:
        return _listed_children
    # With a search for each process, a job with many of them could keep the worker from watching it.
    by_parent = _search_children()
    return lambda pid: by_parent.pop(pid, [])


def _listed_children(pid: int) -> list[int]:
    out: list[int] = []
    try:
        tasks = os.listdir(f"/proc/{pid}/task")
    except OSError:
        return out
    for task in tasks:
        try:
            out += map(int, _read(f"/proc/{pid}/task/{task}/children").split())
        except OSError:
            continue  # the thread ended
    return out


def _search_children() -> dict[int, list[int]]:
    """All processes, by their parents."""
    out: dict[int, list[int]] = {}
    for name in filter(str.isdigit, os.listdir("/proc")):
        try:
            # The name that the process chose is in brackets, and can contain brackets itself.
            after_name = _read(f"/proc/{name}/stat").rpartition(b")")[2].split()
        except OSError:
            continue  # the process ended
        if len(after_name) > 1:
            out.setdefault(int(after_name[1]), []).append(int(name))
    return out


def _read(path: str) -> bytes:
    with open(path, "rb", buffering=0) as file:
        return file.read()


def descendants(pid: int, most: float = math.inf) -> list[int]:
    """The descendants of ``pid``, parents before children. The search ends when it has more than ``most``."""
    return _walk(_child_finder(), pid, most)


def _walk(find: Callable[[int], list[int]], pid: int, most: float = math.inf) -> list[int]:
    out: list[int] = []
    pending = [pid]
    while pending and len(out) <= most:
        found = find(pending.pop())
        out += found
        pending += found
    return out


def usage_of(pids: Collection[int], counted: Collection[int], shared: str = "") -> Usage:
    """``counted`` are devices whose files the caller counts itself. The folder ``shared`` is the job's /dev/shm."""
    memory = mapped = 0
    unlinked: dict[tuple[int, int], int] = {}
    in_memory: dict[tuple[int, int], int] = {}
    count = 0
    for pid in pids:
        resident = _resident(pid)
        if resident is None:
            continue
        count += 1
        memory += resident[0]
        mapped += resident[1]
        for file, (path, size) in _unlinked(pid).items():
            if shared and path.startswith(f"{shared}/"):
                in_memory[file] = size
            elif file[0] not in counted:
                unlinked[file] = size
    return Usage(count, memory, sum(unlinked.values()), in_memory, mapped)


def exact_memory(pids: Collection[int], counted: Collection[int], files: Collection[tuple[int, int]] = ()) -> int:
    """The resident memory of the processes. Shared pages count once.

    Pages of mapped files do not count if the file has a name, or is on one of the ``counted`` devices, or is
    one of ``files`` (device and inode).
    """
    skipped = {_device_name(device) for device in counted}
    skipped |= {b"%s %d" % (_device_name(device), inode) for device, inode in files}
    return sum(_own_share(pid, skipped) for pid in pids)


def _device_name(device: int) -> bytes:
    return b"%02x:%02x" % (os.major(device), os.minor(device))


def _own_share(pid: int, skipped: Collection[bytes]) -> int:
    try:
        totals = dict(_TOTAL.findall(Path(f"/proc/{pid}/smaps_rollup").read_bytes()))
        kib = int(totals[b"Anon"])
        if int(totals[b"Shmem"]):
            mappings = _NAMELESS.findall(Path(f"/proc/{pid}/smaps").read_bytes())
            for device, inode, share in mappings:
                if device not in skipped and b"%s %s" % (device, inode) not in skipped:
                    kib += int(share)
    except (OSError, KeyError):
        return (_resident(pid) or (0, 0))[0]  # the process has ended, or hides its mappings
    return 1024 * kib


def _resident(pid: int) -> tuple[int, int] | None:
    """The bytes of the process's own pages, and those of its mapped files."""
    try:
        # As text, a carriage return in the name that the job chose would begin a line of its own.
        status = Path(f"/proc/{pid}/status").read_bytes()
    except OSError:
        return None
    own = mapped = 0
    for line in status.split(b"\n"):
        if line.startswith((b"RssAnon:", b"RssShmem:")):
            own += 1024 * int(line.split()[1])
        elif line.startswith(b"RssFile:"):
            mapped = 1024 * int(line.split()[1])
    return own, mapped


def _unlinked(pid: int) -> dict[tuple[int, int], tuple[str, int]]:
    """Open regular files of a process without a name, including memfds, as (device, inode) → (path, bytes)."""
    out: dict[tuple[int, int], tuple[str, int]] = {}
    try:
        descriptors = os.listdir(f"/proc/{pid}/fd")
    except OSError:
        return out  # the process has ended, or it is the launcher, whose files need not be counted
    for descriptor in descriptors:
        try:
            found = os.stat(f"/proc/{pid}/fd/{descriptor}")
            if stat.S_ISREG(found.st_mode) and found.st_nlink == 0:
                out[found.st_dev, found.st_ino] = (os.readlink(f"/proc/{pid}/fd/{descriptor}"), found.st_blocks * 512)
        except OSError:
            continue
    return out


def end_all(spare: Collection[int], *, patience: float = 10.0) -> list[int]:
    """Kill and collect all children of this process and their descendants, except for the children in ``spare``.

    This process is a subreaper and inherits orphans, so this repeats until no children are left. Each round reads the
    process IDs again, because the kernel can reuse them. Returns the processes that are still alive after ``patience``
    seconds. This happens only if a process is stuck in a system call.
    """
    deadline = time.monotonic() + patience
    while True:
        find = _child_finder()
        children = [child for child in find(os.getpid()) if child not in spare]
        if not children:
            return []
        everything = [pid for child in children for pid in (child, *_walk(find, child))]
        for pid in everything:
            try:
                os.kill(pid, signal.SIGKILL)
            except (ProcessLookupError, PermissionError):
                continue  # the process has ended
        if time.monotonic() > deadline:
            return everything
        for _ in range(_LOOKS):
            if not (children := [child for child in children if not _collected(child)]):
                break
            time.sleep(0.0005)


def _collected(child: int) -> bool:
    try:
        return os.waitpid(child, os.WNOHANG)[0] != 0
    except ChildProcessError:  # collected elsewhere
        return True
