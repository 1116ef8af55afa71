"""Reads from a job's mappings of NVIDIA's devices whether it uses a GPU, and which host memory the driver holds for it.

Pinned memory has two forms. What ``cudaHostAlloc`` maps from /dev/zero and what ``cudaHostRegister`` pins are ordinary
pages, which :mod:`processes` counts. The driver also allocates pages itself, and inserts them into mappings of its
devices. The kernel reports those as ``RssFile``, as if it could drop them. Mappings of the GPU's own memory have no
pages, and count nowhere.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path
from typing import Final

_PROC: Final = Path("/proc")
_CONTEXT: Final = re.compile(rb" /dev/nvidia-uvm$", re.MULTILINE)
_DEVICE_PAGES: Final = re.compile(
    rb"^[0-9a-f-]+ \S+ \S+ \S+ \d+ +/dev/nvidia(?:ctl|-uvm|\d+)\n(?:.*\n)*?Pss: +(\d+)", re.MULTILINE
)


def may_use_gpu(pids: Iterable[int], proc: Path = _PROC) -> bool:
    """Whether a process has a CUDA context, or hides its mappings. An open device is no sign: a program opens it as
    soon as it asks whether there is a GPU."""
    for pid in pids:
        try:
            if _CONTEXT.search((proc / f"{pid}/maps").read_bytes()):
                return True
        except (FileNotFoundError, ProcessLookupError):
            continue
        except PermissionError:
            if not _is_supervisor(proc, pid):
                return True
    return False


def _is_supervisor(proc: Path, pid: int) -> bool:
    """The sandbox's own processes hide their memory, and run without the job's seccomp filter."""
    try:
        return _filters(proc / f"{pid}/status") <= _filters(proc / "self/status")
    except OSError:
        return True  # it has ended


def _filters(status: Path) -> int:
    found = re.search(rb"\nSeccomp_filters:\s+(\d+)", status.read_bytes())
    return int(found[1]) if found else 0


def driver_memory(pids: Iterable[int], proc: Path = _PROC) -> int:
    """The bytes of host memory in the mappings of the driver's devices. Shared pages count once. This is slow."""
    kib = 0
    for pid in pids:
        try:
            kib += sum(map(int, _DEVICE_PAGES.findall((proc / f"{pid}/smaps").read_bytes())))
        except OSError:
            continue  # the process has ended, or hides its mappings
    return kib << 10
