"""Machines, processes and threads. A thread is a greenlet, and runs until it waits. Time passes only when all wait."""

import asyncio
import heapq
import io
import sys
from dataclasses import dataclass
from itertools import count

import greenlet


@dataclass
class Machine:
    """A machine, with its present faults."""

    name: str
    clock_error: float = 0
    is_cut_off: bool = False
    delay: float = 0
    """The most seconds that are added to a message."""
    loss: float = 0
    """The chance that a message is lost, which ends its call."""
    is_full: bool = False
    lacks_threads: bool = False
    commits_left: int = 0
    """If this is not 0, the process that makes the last of so many commits is killed."""

    def mend(self):
        vars(self).update(vars(Machine(self.name)))


class Clock:
    """The true time in seconds, and what will happen. Events of one moment keep their order."""

    def __init__(self):
        self.now = 0.0
        self._events = []
        self._order = count()

    def after(self, seconds, action):
        heapq.heappush(self._events, (self.now + seconds, next(self._order), action))

    def run(self, seconds, until=lambda: False):
        """Lets time pass. Only the story calls this, which is no simulated thread. Returns ``until()``."""
        end = self.now + seconds
        if isinstance(strand := greenlet.getcurrent(), _Strand):
            return strand.pause(end, until)
        while not until():
            if not self._events or self._events[0][0] > end:
                self.now = end
                return False
            due, _, action = heapq.heappop(self._events)
            self.now = max(self.now, due)
            action()
        return True

    def together(self, *functions):
        """Runs parts of the story side by side. They take turns whenever one of them lets time pass."""
        strands = [_Strand(function) for function in functions]
        while strands := [strand for strand in strands if not strand.dead]:
            self.run(min(strand.end for strand in strands) - self.now, lambda: any(map(_Strand.is_due, strands)))
            for strand in filter(_Strand.is_due, strands):
                strand.switch()


class _Strand(greenlet.greenlet):
    def __init__(self, function):
        super().__init__(function)
        self.end = clock.now
        self._until = lambda: True

    def is_due(self):
        return clock.now >= self.end - 1e-9 or self._until()

    def pause(self, end, until):
        self.end = end
        self._until = until
        self.parent.switch()
        return until()


clock = Clock()
_story = greenlet.getcurrent()
_threads = []
"""Threads are never collected, because that would run the ``finally`` blocks of a killed process."""


class Process:
    def __init__(self, machine):
        self.machine = machine
        self.is_killed = False
        self.output = io.StringIO()
        self.event_loops = []
        self.environment = {}
        """The variables that only this process has."""
        self.resources = {}
        """What the operating system frees at a kill, each with the function that does so."""

    def kill(self):
        """Like SIGKILL: no code of this process runs again."""
        self.is_killed = True
        for free in list(self.resources.values()):
            free()
        self.resources.clear()
        if current_process() is self:
            Alarm().wait()


class Thread(greenlet.greenlet):
    def __init__(self, process, function):
        super().__init__(parent=_story)
        self.process = process
        self.result = None
        self.error = None
        self.ended = Alarm()
        self._function = function
        _threads.append(self)
        clock.after(0, self.resume)

    @property
    def is_over(self):
        return self.dead or self.process.is_killed

    def resume(self):
        if not self.is_over:
            self.switch()

    def run(self):
        try:
            self.result = self._function()
        except (Exception, SystemExit, asyncio.CancelledError) as error:
            self.error = error
            print(f"a thread ended with {error!r}", file=self.process.output)
        self.ended.ring()


class Alarm:
    """Wakes the one thread that waits for it, once."""

    __slots__ = ("_sleeper", "has_rung")

    def __init__(self):
        self.has_rung = False
        self._sleeper = None

    def ring(self):
        self.has_rung = True
        if self._sleeper is not None:
            clock.after(0, self._wake)

    def _wake(self):
        if self._sleeper is not None:
            self._sleeper.resume()

    def wait(self, seconds=None):
        if self.has_rung:
            return True
        self._sleeper = greenlet.getcurrent()
        assert self._sleeper is not _story, "the story waits with clock.run"
        if seconds is not None:
            clock.after(seconds, self._wake)
        # Python keeps these three for each real thread.
        loop = asyncio._get_running_loop()
        task = asyncio.current_task() if loop else None
        hooks = sys.get_asyncgen_hooks()
        if task:
            asyncio._leave_task(loop, task)
        asyncio._set_running_loop(None)
        _story.switch()
        asyncio._set_running_loop(loop)
        if task:
            asyncio._enter_task(loop, task)
        sys.set_asyncgen_hooks(*hooks)
        self._sleeper = None
        return self.has_rung


OUTSIDE = Process(Machine("the story"))


def current_process():
    return getattr(greenlet.getcurrent(), "process", OUTSIDE)
