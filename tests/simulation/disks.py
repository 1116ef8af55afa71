"""Files and databases are real. This adds full disks and crashes, and frees the locks of a killed process.

A commit is the end of a transaction that changed rows, or the replacement of a file. No commit is ever lost.
"""

import errno
import fcntl
import os
import sqlite3
import time
from contextlib import contextmanager, suppress
from functools import partial

from tests.simulation.kernel import current_process

_flock = fcntl.flock
_replace = os.replace
_lock_owners = {}


def _count_commit():
    process = current_process()
    if process.machine.commits_left:
        process.machine.commits_left -= 1
        if not process.machine.commits_left:
            process.kill()


class _Connection(sqlite3.Connection):
    def __init__(self, *arguments, **named):
        super().__init__(*arguments, **named)
        self._changes = 0
        self._process = current_process()
        self._process.resources[self] = self.close

    @contextmanager
    def _committing(self):
        has_written = self.in_transaction and self.total_changes != self._changes
        self._changes = self.total_changes
        if has_written and self._process.machine.is_full:
            self.rollback()
            error = sqlite3.OperationalError("database or disk is full")
            error.sqlite_errorcode = sqlite3.SQLITE_FULL
            error.sqlite_errorname = "SQLITE_FULL"
            raise error
        yield
        if has_written:
            _count_commit()

    def execute(self, statement, *values):
        if statement != "COMMIT":
            return super().execute(statement, *values)
        with self._committing():
            return super().execute(statement)

    def commit(self):
        with self._committing():
            super().commit()

    def __exit__(self, kind, *_):
        if kind is None:
            self.commit()
        else:
            self.rollback()

    def close(self):
        self._process.resources.pop(self, None)
        super().close()


def _require_room(*_):
    if current_process().machine.is_full:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def _replace_file(*paths, **folders):
    _require_room()
    _replace(*paths, **folders)
    _count_commit()


def _lock(file, how):
    descriptor = file if isinstance(file, int) else file.fileno()
    while True:
        try:
            _flock(descriptor, how | fcntl.LOCK_NB)
            break
        except BlockingIOError:
            if how & fcntl.LOCK_NB:
                raise
            time.sleep(0.05)
    process = _lock_owners[descriptor] = current_process()
    process.resources[descriptor] = partial(_unlock, descriptor, process)


def _unlock(descriptor, process):
    if _lock_owners[descriptor] is process:  # another one may have the number by now
        with suppress(OSError):
            _flock(descriptor, fcntl.LOCK_UN)


def install():
    sqlite3.connect = sqlite3.dbapi2.connect = partial(sqlite3.connect, factory=_Connection)
    os.fsync = os.fdatasync = _require_room
    os.replace = _replace_file
    fcntl.flock = _lock
