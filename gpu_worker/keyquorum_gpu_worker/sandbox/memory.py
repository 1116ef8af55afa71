"""How much more the files on a tmpfs may take.

Each tmpfs has a limit of its own, but all share the machine's memory, and the kernel cannot free their files by ending
a process. So workers and agents on one machine go by the memory that is left, and keep a reserve for the programs.
"""

from __future__ import annotations

from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Final

from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_gpu_worker.sandbox.scratch import ScratchFolder, file_system_of

_MEMINFO: Final = Path("/proc/meminfo")
_CGROUP: Final = Path("/sys/fs/cgroup")
_LARGEST_RESERVE: Final = 2 << 30


def spare_memory(meminfo: Path = _MEMINFO, cgroup: Path = _CGROUP) -> int:
    """The available bytes of this machine or container, less a reserve: a sixteenth of all, and at most 2 GiB."""
    machine = _numbers(meminfo)
    total, available = machine["MemTotal:"] << 10, machine["MemAvailable:"] << 10
    with suppress(OSError, ValueError, KeyError):  # without a limit, the file says "max"
        limit, used = int((cgroup / "memory.max").read_text()), int((cgroup / "memory.current").read_text())
        kinds = _numbers(cgroup / "memory.stat")
        reclaimable = kinds["file"] - kinds["shmem"] + kinds["slab_reclaimable"]
        total, available = min(total, limit), min(available, limit - used + reclaimable)
    return available - min(_LARGEST_RESERVE, total // 16)


def free_space(folder: ScratchFolder) -> int:
    """The bytes that can still be written to a folder."""
    free = folder.free_bytes()
    return max(0, min(free, spare_memory())) if is_in_memory(folder.path.parent) else free


def lacks_memory(folder: Path, size: int) -> bool:
    """Whether ``folder`` is in memory, and ``size`` more bytes would take some of the reserve."""
    return is_in_memory(folder) and spare_memory() < size


def require_memory(folder: Path) -> None:
    """Raises :class:`UnavailableError` (``STORAGE``) if ``folder`` is in memory, and only the reserve is left."""
    if lacks_memory(folder, 0):
        raise UnavailableError(
            Reason.STORAGE,
            "the machine has too little free memory for the packages or the image",
            next_step="Give it more memory, or run fewer workers and agents on it.",
        )


@lru_cache(maxsize=16)
def is_in_memory(folder: Path) -> bool:
    return file_system_of(folder) in ("tmpfs", "ramfs")


def _numbers(path: Path) -> dict[str, int]:
    return {name: int(number) for name, number, *_ in map(str.split, path.read_text().splitlines())}
