"""Structured logs of the services: one JSON object per line on standard error. They never contain a secret.

Unexpected exceptions are logged with their traceback (:func:`keyquorum_core.errors.failure`). This includes exceptions
that end the process, and those that only a library notices.

Only services import this module: it needs structlog, which the client library does not.
"""

from __future__ import annotations

import contextlib
import logging
import sys
import threading
from types import TracebackType

import structlog
from structlog.typing import FilteringBoundLogger

from keyquorum_core.errors import failure


def configure(level: str = "info") -> None:
    """Set up logging for this process. ``level`` is debug, info, warning or error."""
    lines = _Lines(sys.stderr)
    structlog.configure(
        processors=[
            structlog.contextvars.merge_contextvars,
            structlog.processors.add_log_level,
            structlog.processors.TimeStamper(fmt="iso", utc=True, key="time"),
            structlog.processors.JSONRenderer(),
        ],
        wrapper_class=structlog.make_filtering_bound_logger(logging.getLevelNamesMapping()[level.upper()]),
        logger_factory=lambda *names: lines,
        cache_logger_on_first_use=False,
    )
    logging.basicConfig(handlers=[_Libraries()], level=logging.WARNING, force=True)
    sys.excepthook = _ended
    threading.excepthook = lambda ended: _ended(ended.exc_type, ended.exc_value, ended.exc_traceback)
    sys.unraisablehook = _ignored


def logger() -> FilteringBoundLogger:
    """The logger of this process."""
    log: FilteringBoundLogger = structlog.get_logger()
    return log


def report(method: str, reference: str, error: BaseException) -> None:
    """Log an unexpected exception of a call or a background task. The caller gets only ``reference``."""
    logger().error("unexpected error", method=method, reference=reference, **failure(error))


def _ended(kind: type[BaseException], error: BaseException | None, trace: TracebackType | None) -> None:
    if not issubclass(kind, KeyboardInterrupt):
        logger().critical("a thread ended because of an unexpected error", **failure(error or kind()))


def _ignored(raised: sys.UnraisableHookArgs) -> None:
    if raised.exc_value is not None:
        logger().warning("an error while an object was deleted", **failure(raised.exc_value))


class _Lines(structlog.WriteLogger):
    """Drops a line that cannot be written. A full disk under the log must not end the task that reports it."""

    def msg(self, message: str) -> None:
        with contextlib.suppress(OSError):
            super().msg(message)

    debug = info = warning = error = critical = msg


class _Libraries(logging.Handler):
    """Passes on what libraries log through :mod:`logging`. With an exception, the library's message is left out,
    because asyncio puts the exception's text into it."""

    def emit(self, record: logging.LogRecord) -> None:
        error = record.exc_info[1] if record.exc_info else None
        log = logger().bind(library=record.name)
        if error is not None:
            log.error("unexpected error", **failure(error))
        else:
            log.log(record.levelno, record.getMessage())
