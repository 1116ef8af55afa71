"""Lets a long-running command end cleanly on SIGINT or SIGTERM."""

from __future__ import annotations

import asyncio
import signal
import sys


def stop_event() -> asyncio.Event:
    """Returns an event that SIGINT or SIGTERM sets."""
    stop, loop = asyncio.Event(), asyncio.get_running_loop()
    for number in (signal.SIGINT, signal.SIGTERM):
        if sys.platform == "win32":  # its event loops have no signal handlers
            signal.signal(number, lambda *_: loop.call_soon_threadsafe(stop.set))
        else:
            loop.add_signal_handler(number, stop.set)
    return stop
