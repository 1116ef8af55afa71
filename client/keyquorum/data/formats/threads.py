"""Runs the encryption of a file beside the event loop."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING

from keyquorum.cluster.progress import Progress, ProgressCallback
from keyquorum_core.errors import Reason, UnavailableError

if TYPE_CHECKING:
    pass


async def in_thread[T](work: Callable[[ProgressCallback], T], progress: ProgressCallback) -> T:
    """Run ``work`` in a thread. If the caller is cancelled, the thread stops at its next progress report."""
    stopped = threading.Event()

    def report(each: Progress) -> None:
        if stopped.is_set():
            raise UnavailableError(Reason.UNAVAILABLE, "interrupted", next_step="Start again.")
        progress(each)

    try:
        return await asyncio.to_thread(work, report)
    except asyncio.CancelledError:
        stopped.set()
        raise
