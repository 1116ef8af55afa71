"""A coordinator that is killed at a chosen moment of a drill: ``python -m tests.support.faults.dying_coordinator …``.

It runs the real code, which has no hooks for this. The process sends itself SIGKILL just before or just after the n-th
of these events:

- a write that advances a drill or one of its ceremonies;
- a call that injects, shows or lifts a fault at a custodian;
- accepting a document from the operators.

It takes over a dead coordinator's work immediately, because no other coordinator runs here.

Arguments: DIR, PHASE, N, WHEN. With PHASE ``drill``, counting starts when a drill is ordered. With ``undo``, it starts
when an abandoned drill is found.
"""

from __future__ import annotations

import asyncio
import functools
import os
import signal
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from sqlalchemy.orm import Session

from keyquorum_coordinator.admin.ceremonies import manager
from keyquorum_coordinator.admin.ceremonies.driver import CeremonyDriver
from keyquorum_coordinator.admin.drills import schedule, store
from keyquorum_coordinator.admin.revocations import RevocationsInForce
from keyquorum_coordinator.custodians.connection import CustodianLink
from keyquorum_coordinator.server import serve
from keyquorum_coordinator.storage.database import Database
from keyquorum_runtime.system import logs

_MARKED = "a write of these is counted"


class Fate:
    """Decides at which event the process dies. If ``number`` is 0, it never dies."""

    def __init__(self, phase: str, number: int, when: str) -> None:
        self.first = {"drill": "begin", "undo": "take"}[phase]
        self.number, self.when = number, when
        self.armed = False
        self.count = 0

    def counted(self, name: str) -> bool:
        """Count an event, and return whether it is the fatal one. Counting starts at the phase's first event."""
        self.armed |= name == self.first
        self.count += self.armed
        return self.armed and self.count == self.number

    @staticmethod
    def die() -> None:
        os.kill(os.getpid(), signal.SIGKILL)

    async def around(self, name: str, call: Callable[[], Awaitable[Any]]) -> Any:
        mine = self.counted(name)
        if mine and self.when == "before":
            self.die()
        found = await call()
        if mine:
            self.die()
        return found


def _mark(owner: Any, name: str) -> None:
    """Count each transaction that calls this function, under the function's name."""
    real = getattr(owner, name)

    @functools.wraps(real)
    def marked(first: Any, *arguments: Any, **named: Any) -> Any:
        session = first if isinstance(first, Session) else arguments[0]
        session.info.setdefault(_MARKED, name)
        return real(first, *arguments, **named)

    setattr(owner, name, marked)


class _Canary:
    """The hooks of a custodian, as the real stub calls them."""

    def __init__(self, stub: Any, fate: Fate) -> None:
        self._stub, self._fate = stub, fate

    def __getattr__(self, name: str) -> Callable[..., Awaitable[Any]]:
        def call(request: Any, timeout: float) -> Awaitable[Any]:
            return self._fate.around(name, lambda: getattr(self._stub, name)(request, timeout=timeout))

        return call


def _lay(fate: Fate) -> None:
    """Patch the coordinator so that ``fate`` counts each of the events."""
    for name in ("begin", "take", "end", "mark_undone"):
        _mark(store, name)
    _mark(CeremonyDriver, "move")
    _mark(manager, "_refuse_rivals")
    real_write, real_canary, real_accept = Database.run_write, CustodianLink.canary, RevocationsInForce.accept

    def run_write(self: Database, work: Callable[[Session], Any]) -> Any:
        mine: list[bool] = []

        def both(session: Session) -> Any:
            found = work(session)
            if _MARKED in session.info:
                mine.append(fate.counted(session.info[_MARKED]))
                if mine[-1] and fate.when == "before":
                    fate.die()
            return found

        found = real_write(self, both)
        if any(mine):
            fate.die()
        return found

    async def accept(self: RevocationsInForce, envelope: bytes) -> Any:
        return await fate.around("accept", lambda: real_accept(self, envelope))

    Database.run_write = run_write  # type: ignore[method-assign]
    RevocationsInForce.accept = accept  # type: ignore[method-assign]
    CustodianLink.canary = property(lambda self: _Canary(real_canary.fget(self), fate))  # type: ignore[assignment, attr-defined]


def main(directory: str, phase: str, number: str, when: str) -> None:
    store.LEASE_SECONDS = 0  # type: ignore[misc]
    schedule._LOOK_SECONDS = 0.1
    _lay(Fate(phase, int(number), when))
    logs.configure()
    asyncio.run(serve(Path(directory)))


if __name__ == "__main__":
    main(*sys.argv[1:])
