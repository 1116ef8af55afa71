"""Lets a long-running command end cleanly on SIGINT or SIGTERM."""

from __future__ import annotations

import asyncio
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager


def stop_event() -> asyncio.Event:
    """Returns an event that SIGINT or SIGTERM sets."""
    stop, loop = asyncio.Event(), asyncio.get_running_loop()
    for number in (signal.SIGINT, signal.SIGTERM):
        if sys.platform == "win32":  # its event loops have no signal handlers
            signal.signal(number, lambda *_: loop.call_soon_threadsafe(stop.set))
        else:
            loop.add_signal_handler(number, stop.set)
    return stop


@contextmanager
def ending_as_interrupt() -> Iterator[None]:
    """Treats a cancelled CI job and a closed terminal like Ctrl-C, so that the command can undo its work."""
    numbers = [signal.SIGTERM] if sys.platform == "win32" else [signal.SIGTERM, signal.SIGHUP]
    with ExitStack() as earlier:
        for number in numbers if threading.current_thread() is threading.main_thread() else ():
            if signal.getsignal(number) is not signal.SIG_IGN:  # as under nohup
                earlier.callback(signal.signal, number, signal.signal(number, signal.default_int_handler))
        yield
