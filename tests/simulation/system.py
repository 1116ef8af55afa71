"""Replaces time, threads, event loops and randomness, so that the roles run unchanged on the simulated kernel."""

import asyncio
import hashlib
import io
import os
import queue
import random
import socket
import sys
import threading
import time
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import greenlet
from nacl.pwhash import argon2id

from tests.simulation.kernel import OUTSIDE, Alarm, Thread, clock, current_process

EPOCH = 2_208_988_800
"""The year 2040. Files have real times, and none may be from the future."""
_numbers = count()
_real_submit = ThreadPoolExecutor.submit
_real_variable = type(os.environ).__getitem__


class Lock:
    """All simulated processes share the global variables of a module, so a kill must free the process's locks."""

    def __init__(self):
        self._holder = None
        self._waiting = deque()

    def acquire(self, blocking=True, timeout=-1):
        process = current_process()
        if self._holder is None:
            self._give_to(process)
            return True
        if not blocking:
            return False
        turn = Alarm()
        self._waiting.append((process, turn))
        if not turn.wait(None if timeout < 0 else timeout):
            self._waiting.remove((process, turn))
        return turn.has_rung

    def _give_to(self, process):
        self._holder = process
        process.resources[self] = self.release

    def release(self, *_):
        if self._holder is not None:
            self._holder.resources.pop(self, None)
            self._holder = None
        while self._waiting and self._holder is None:
            process, turn = self._waiting.popleft()
            if not process.is_killed:
                self._give_to(process)
                turn.ring()

    def locked(self):
        return self._holder is not None

    __enter__ = acquire
    __exit__ = release
    _at_fork_reinit = __init__


class RLock:
    def __init__(self):
        self._lock = Lock()
        self._owner = None
        self._depth = 0

    def acquire(self, blocking=True, timeout=-1):
        if not self._is_owned():
            if not self._lock.acquire(blocking, timeout):
                return False
            self._owner, self._depth = greenlet.getcurrent(), 0
        self._depth += 1
        return True

    def release(self, *_):
        self._depth -= 1
        if not self._depth:
            self._owner = None
            self._lock.release()

    def locked(self):
        return self._lock.locked()

    def _is_owned(self):
        return self._owner is greenlet.getcurrent()

    __enter__ = acquire
    __exit__ = release
    _at_fork_reinit = __init__


class _Numbered:
    """Otherwise a set of tasks would have the order of their addresses."""

    def __init__(self, *arguments, **named):
        self._number = next(_numbers)
        super().__init__(*arguments, **named)

    def __hash__(self):
        return self._number


class _Task(_Numbered, asyncio.Task):
    pass


class _Future(_Numbered, asyncio.Future):
    pass


class Loop(asyncio.BaseEventLoop):
    """An event loop without sockets or signals."""

    def __init__(self):
        super().__init__()
        current_process().event_loops.append(self)
        self._selector = self
        self._clock_resolution = 1e-6
        self._alarm = Alarm()
        self.set_task_factory(lambda loop, coroutine, **named: _Task(coroutine, loop=loop, **named))

    def select(self, timeout):
        if timeout == 0:
            clock.now += 1e-6  # so that a loop that polls for a deadline ends
        else:
            self._alarm = Alarm()
            self._alarm.wait(timeout)

    def create_future(self):
        return _Future(loop=self)

    def _write_to_self(self):
        self._alarm.ring()

    def _process_events(self, events):
        pass

    def add_signal_handler(self, *_):
        pass


def tasks_of(process):
    return {task for loop in process.event_loops for task in asyncio.all_tasks(loop)}


def has_died_unnoticed(task):
    """Whether it has ended with an exception that nothing has retrieved."""
    return task._log_traceback


class _Output(io.TextIOBase):
    """Each process has an output of its own."""

    encoding = "utf-8"
    errors = "strict"

    def __init__(self, real):
        self._real = real

    def write(self, text):
        process = current_process()
        return (self._real if process is OUTSIDE else process.output).write(text)

    def flush(self):
        self._real.flush()


def _start(thread):
    thread.simulated = Thread(current_process(), thread.run)


def _submit(pool, /, *call, **named):
    """A module's own pool exists once in each real process. So each simulated one gets a copy."""
    process = current_process()
    if process.machine.lacks_threads:
        raise RuntimeError("can't start new thread")
    copies = vars(pool).setdefault("copies", {process: pool})
    if process not in copies:
        copies[process] = ThreadPoolExecutor(pool._max_workers)
    return _real_submit(copies[process], *call, **named)


def _variable(environment, name):
    own = current_process().environment
    return own[name] if name in own else _real_variable(environment, name)


def _no_network(*_, **__):
    raise ConnectionRefusedError("the simulation has no real network")


def seed(number):
    """Native cryptography stays random. So nothing here may be ordered by a key or a digest."""
    random.seed(f"jitter {number}")
    os.urandom = random._urandom = random.Random(f"secrets {number}").randbytes


def install():
    assert not any(name.startswith("keyquorum") for name in sys.modules), "a role already has the real clock"
    time.monotonic = time.perf_counter = threading._time = queue.time = lambda: clock.now
    time.clock_gettime = lambda _: clock.now
    time.time = lambda: EPOCH + clock.now + current_process().machine.clock_error
    time.time_ns = lambda: int(time.time() * 1e9)
    time.sleep = lambda seconds: Alarm().wait(seconds)
    threading.Lock = threading._allocate_lock = Lock
    threading.RLock = RLock
    threading.Thread.start = _start
    threading.Thread.join = lambda thread, timeout=None: thread.simulated.ended.wait(timeout)
    threading.Thread.is_alive = lambda thread: not thread.simulated.is_over
    ThreadPoolExecutor.submit = _submit
    type(os.environ).__getitem__ = _variable
    queue.SimpleQueue = queue._PySimpleQueue
    asyncio.new_event_loop = asyncio.events.new_event_loop = Loop
    socket.socket.connect = socket.socket.bind = socket.getaddrinfo = _no_network
    argon2id.kdf = lambda size, password, salt, **_: hashlib.shake_256(salt + password).digest(size)
    sys.stdin = io.StringIO()
    sys.stdout = _Output(sys.stdout)
    sys.stderr = _Output(sys.stderr)
