"""Installs a job's wheels or image.

Wheels and layers come from the job's owner, so the worker's own process never parses them. A small program does that in
the sandbox, without the job's files, secrets or egress. The job sees the result read-only.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from importlib.resources import files
from pathlib import Path

from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.job.attachments import ImageConfig
from keyquorum_core.job.manifest import Resources
from keyquorum_gpu_worker.sandbox.memory import require_memory
from keyquorum_gpu_worker.sandbox.runner import run_job
from keyquorum_gpu_worker.sandbox.scratch import ScratchFolder, measure
from keyquorum_gpu_worker.sandbox.specification import Setup

_MOST_FILES = 1_000_000
_INSTALL_SECONDS = 3600
_SLOWEST_BYTES_PER_SECOND = 10 << 20  # a large image gets more time
_INSTALL_MEMORY_MIB = 2048
_LOOK_SECONDS = 0.05


def install(
    source: Path,
    image: ImageConfig | None,
    folder: ScratchFolder,
    room: int,
    user: int | None,
    cancelled: threading.Event,
    log: bytearray,
) -> None:
    """Install the files in ``source`` into the empty ``folder``, with at most ``room`` bytes. This blocks.

    Its ``work`` is the image's root, or a virtual environment if ``image`` is None.

    Raises :class:`RefusedError` (``JOB_FAILED``) after it has added the program's messages to ``log``, and
    :class:`UnavailableError` (``STORAGE``) if the machine's memory runs out first.
    """
    program = files(__package__).joinpath("unpack_layers.py" if image else "install_wheels.py").read_text("utf-8")
    room_mib = min(max(1, room >> 20), 1 << 20)
    seconds = _INSTALL_SECONDS + measure(source).size // _SLOWEST_BYTES_PER_SECOND
    with _while_memory_lasts(folder.path.parent, cancelled) as stop:
        run = run_job(
            ("python", "-I", "-c", program, str(source), *(image.layers if image else ())),
            folder,
            Resources(cpus=2, memory_mib=_INSTALL_MEMORY_MIB, wall_seconds=seconds, output_mib=room_mib),
            user=user,
            cancelled=stop,
            log_bytes=64 << 10,
            setup=Setup(readable=(source,), most_files=_MOST_FILES),
        )
    if run.outcome != "completed":
        log += run.log
        raise RefusedError(
            Reason.JOB_FAILED,
            f"the job's {'image' if image else 'packages'} could not be installed",
            expected=f"success within {room_mib} MiB of scratch space",
            actual=run.outcome,
            next_step="Read the job's log.",
        )


@contextmanager
def _while_memory_lasts(base: Path, cancelled: threading.Event) -> Iterator[threading.Event]:
    """An event that stops the installer. Its room was measured before, and another installer may take the same."""
    stop = threading.Event()

    def watch() -> None:
        try:
            while not (cancelled.is_set() or stop.wait(_LOOK_SECONDS)):
                require_memory(base)
        finally:
            stop.set()

    with ThreadPoolExecutor(1) as thread:
        watching = thread.submit(watch)
        try:
            yield stop
        finally:
            stop.set()
    watching.result()
