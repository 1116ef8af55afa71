"""Ends the worker on signals, always without leaving plaintext behind.

SIGTERM lets the current job end first, if it does so within a limit. A second signal stops the job at once, as does
every other signal that would end the process and can be caught. A process that was killed cannot clean up, so the next
start does it (``scratch.sweep``).
"""

from __future__ import annotations

import asyncio
import math
import signal
from collections.abc import Callable, Coroutine
from typing import Any, Final

from keyquorum_runtime.system.logs import logger

_NOT_ENDING: Final = frozenset(
    {
        *(signal.SIGKILL, signal.SIGSTOP),  # cannot be caught
        *(signal.SIGSEGV, signal.SIGBUS, signal.SIGFPE, signal.SIGILL),  # handlers in Python would run too late
        *(signal.SIGCHLD, signal.SIGCONT, signal.SIGURG, signal.SIGWINCH),  # end no process
        *(signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU),
        *(signal.SIGPIPE, signal.SIGXFSZ),  # Python ignores them
        signal.SIGHUP,  # reloads
    }
)


async def run_until_stopped(
    work: Coroutine[Any, Any, None],
    *,
    drain: Callable[[], bool],
    seconds: float,
    reload: Callable[[], bool] = lambda: False,
) -> bool:
    """Run ``work`` until it ends, or a signal ends it.

    ``drain`` is called at the first SIGTERM. It makes ``work`` end after the current job, and returns whether there is
    one. After ``seconds``, ``work`` is cancelled; it then removes the job's data before this returns. If they are
    infinite, further SIGTERMs are ignored: a pool passes the signal on, and systemd sends it to all processes as well.

    ``reload`` is called at SIGHUP. If it returns True, the current job may end without a limit. This then returns True,
    unless another signal has stopped the worker meanwhile.
    """
    task = asyncio.ensure_future(work)
    loop = asyncio.get_running_loop()
    log = logger()
    draining = again = False

    def cancel() -> None:
        if not task.cancelling():  # a second time would interrupt the removal of the plaintext
            task.cancel()

    def stop(number: int) -> None:
        nonlocal draining, again
        again = False
        if number == signal.SIGTERM and not draining and seconds > 0 and drain():
            draining = True
            log.info("stopping after the current job", seconds=seconds if seconds < math.inf else None)
            loop.call_later(seconds, cancel)
        elif seconds < math.inf or number != signal.SIGTERM or not draining:
            cancel()

    def hang_up() -> None:
        nonlocal again
        if not (draining or again or task.cancelling()) and reload():
            again = True
            if not drain():
                cancel()

    for number in signal.valid_signals() - _NOT_ENDING:
        loop.add_signal_handler(number, stop, number)
    loop.add_signal_handler(signal.SIGHUP, hang_up)
    try:
        await task
    except asyncio.CancelledError:
        log.info("stopped by a signal; plaintext and keys were removed")
    return again
