"""Connects a coordinator's ceremonies directly to custodians in this process, with the real services and messages."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from sqlalchemy.orm import Session

from keyquorum_coordinator.admin.ceremonies.driver import CeremonyProgress
from keyquorum_coordinator.admin.ceremonies.manager import CeremonyManager
from keyquorum_coordinator.custodians.latency import Latency
from keyquorum_coordinator.pacing import CEREMONIES, Pacer
from keyquorum_coordinator.storage.database import Database
from keyquorum_custodian.server.calls.services import CeremoniesService
from tests.support.custodian import Committee
from tests.support.fuses import Fuse
from tests.support.samples.databases import engine_of

__all__ = ["DirectFanout", "DirectLink", "MortalDatabase", "end_of", "open_database"]


class _Calls:
    def __init__(self, link: DirectLink) -> None:
        self._link = link

    def __getattr__(self, method: str) -> Callable[..., Awaitable[Any]]:
        async def call(request: Any, timeout: float = 0) -> Any:
            return await self._link.call(method, request)

        return call


class DirectLink:
    """Replaces :class:`Link` for the ceremony engine."""

    def __init__(self, committee: Committee, custodian: str) -> None:
        self.id = custodian
        self.connected = True
        self.described = None
        self.latency = Latency()
        self.keys: dict[tuple[str, int], str] = {}
        self.ceremonies = _Calls(self)
        self._committee = committee

    async def call(self, method: str, request: Any) -> Any:
        """One request and its answer, as they would be on the wire."""
        copy = type(request).FromString(request.SerializeToString())
        service = CeremoniesService(self._committee.open(self.id))
        answer = await getattr(service, method)(copy, None)
        return type(answer).FromString(answer.SerializeToString())


class DirectFanout:
    """Replaces :class:`Fanout` for the ceremony engine."""

    def __init__(self, committee: Committee, link: type[DirectLink] = DirectLink) -> None:
        self.roster = committee.roster
        self.quorum = committee.quorum
        self.links = {name: link(committee, name) for name in committee.ids}
        self.ceremony_pacer = Pacer(CEREMONIES)


class MortalDatabase(Database):
    """Dies at a write when ``fuse`` says so."""

    fuse: Fuse | None = None

    def run_write[T](self, work: Callable[[Session], T]) -> T:
        if self.fuse is None:
            return super().run_write(work)
        out: list[T] = []
        self.fuse.write(lambda: out.append(super(MortalDatabase, self).run_write(work)))
        return out[0]


def open_database(path: Path) -> MortalDatabase:
    return MortalDatabase(engine_of(path))


async def end_of(ceremonies: CeremonyManager, plan: bytes) -> CeremonyProgress:
    """Run a ceremony to its end and return its last progress report."""
    events = [event async for event in ceremonies.run(plan)]
    return events[-1]
