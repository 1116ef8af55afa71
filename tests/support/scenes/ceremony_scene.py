"""Real custodians behind real gRPC servers in this process, and a coordinator, for ceremonies from end to end."""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any

import grpc.aio
import pytest

from keyquorum_core.ceremony.make import CERTIFICATE_TYPE, EpochCertificate
from keyquorum_core.ceremony.plan import CeremonyPlan
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.crypto.signing import peek_payload
from keyquorum_core.derivation import root
from keyquorum_core.errors import KeyquorumError, UnavailableError
from keyquorum_custodian.server.serve import CustodianServer
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.errors import from_rpc_error
from tests.support.ceremonies import order
from tests.support.custodian import Committee
from tests.support.scenes.coordinator import Caller, Running

__all__ = ["CeremonyScene", "open_scene", "refusal"]


class CeremonyScene:
    """The custodians' servers and a coordinator. They all use the same ``clock``."""

    def __init__(self, committee: Committee, folder: Path) -> None:
        self.committee = committee
        committee.leave_ledger_to_coordinator()
        self.wire = committee.wire
        self.folder = folder
        self.servers: dict[str, CustodianServer] = {}
        self.running: Running
        self.operator: Caller

    async def start(self) -> None:
        for name in self.committee.ids:
            await self.up(name)
        self.running = await Running.start(self.folder, self.committee, clock=self.committee.clock)
        self.operator = self.running.caller("operator", "olga")

    async def up(self, name: str) -> None:
        """Serve a custodian at its address in the roster."""
        with self.wire.connecting(name):
            server = CustodianServer(self.committee.open(name))
            await server.start()
        self.servers[name] = server

    async def down(self, name: str) -> None:
        await self.servers.pop(name).stop(0)
        self.committee.nodes.pop(name).close()

    async def probe(self, name: str) -> None:
        """Have the coordinator probe a custodian. After a restart, gRPC pauses before it connects again."""
        async with asyncio.timeout(30):
            while True:
                try:
                    return await self.running.server.fanout.links[name].probe()
                except UnavailableError:
                    await asyncio.sleep(0.05)

    async def another_coordinator(self) -> None:
        """Replace the coordinator with a new one that has none of its data."""
        await self.running.stop()
        folder = self.folder.with_name(f"{self.folder.name}-b")
        self.running = await Running.start(folder, self.committee, clock=self.committee.clock)
        await asyncio.wait_for(self.running.server.sequencer.writable(), 30)  # it gets the leaves from custodians
        self.operator = self.running.caller("operator", "olga")

    def backup(self) -> bytes:
        """Return a copy of the coordinator's job database, for :meth:`restore`."""
        config = self.running.config
        with closing(sqlite3.connect(config.path(config.database))) as database:
            return database.serialize()

    async def restore(self, backup: bytes) -> None:
        """Restart the coordinator with an earlier job database. Its ledger and its store stay as they are."""
        config = self.running.config
        await self.running.stop()
        path = config.path(config.database)
        for journal in path.parent.glob(f"{path.name}-*"):
            journal.unlink()
        path.write_bytes(backup)
        self.running = await Running.again(config, self.committee)
        self.operator = self.running.caller("operator", "olga")

    async def stop(self) -> None:
        await self.running.stop()
        for name in list(self.servers):
            await self.down(name)
        self.committee.close()

    # -- ordering -----------------------------------------------------------------------------------------------------

    async def run(self, plan: CeremonyPlan) -> list[pb.CeremonyEvent]:
        """Order a ceremony and follow it to its end."""
        request = pb.RunCeremonyRequest(plan=order(self.committee, plan))
        return [event async for event in self.operator.keys.RunCeremony(request)]

    async def generate(self, key_id: str = "key-1", **changes: Any) -> list[pb.CeremonyEvent]:
        return await self.run(self.committee.plan(key_id, **changes))

    async def epochs(self, key_id: str = "key-1") -> list[pb.Key]:
        return list((await self.operator.keys.ListEpochs(pb.GetKeyRequest(key_id=key_id))).keys)

    async def ceremonies(self, key_id: str = "") -> list[pb.Ceremony]:
        return list((await self.operator.keys.ListCeremonies(pb.ListCeremoniesRequest(key_id=key_id))).ceremonies)

    async def plan(self, kind: CeremonyKind, key_id: str = "key-1", epoch: int = 0, **changes: Any) -> CeremonyPlan:
        """Return a plan for an epoch of the key, based on the epoch's certificate. The default is the newest epoch."""
        found = next(each for each in await self.epochs(key_id) if epoch in (0, each.epoch))
        certificate = EpochCertificate.parse(peek_payload(found.certificate, CERTIFICATE_TYPE, "certificate"))
        before = certificate.plan
        number = found.epoch + 1 if kind in (CeremonyKind.GENERATE, CeremonyKind.ROTATE) else found.epoch
        members = {
            "kind": kind,
            "certificate": certificate.digest,
            "policy": before.policy,
            "quorum": before.quorum
            if kind not in (CeremonyKind.GENERATE, CeremonyKind.ROTATE)
            else self.committee.quorum,
        }
        return self.committee.plan(key_id, number, before.suite, **{**members, **changes})

    def approve(self, *names: str) -> None:
        """Approve all pending requests at these custodians (default: at all)."""
        for name in names or self.committee.ids:
            approvals = self.committee.nodes[name].ceremonies.approvals
            for row in approvals.pending():
                approvals.decide(row.request_id, row.subject, approve=True)

    def root(self, epoch: int, *names: str, key_id: str = "key-1") -> bytes:
        """Return the key that these custodians (default: all) derive together.

        Asserts that they agree on every seed.
        """
        together: dict[int, bytes] = {}
        for name in names or self.committee.ids:
            held = self.committee.nodes[name].epochs.active(key_id, epoch)
            for index, value in held.contributions(b"c" * 32).items():
                assert together.setdefault(index, value) == value
        return root(together, b"c" * 32)


@asynccontextmanager
async def open_scene(committee: Committee, folder: Path) -> AsyncIterator[CeremonyScene]:
    scene = CeremonyScene(committee, folder)
    await scene.start()
    try:
        yield scene
    finally:
        await scene.stop()


async def refusal(call: Any) -> KeyquorumError:
    """The error that a call ends with."""
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call
    return from_rpc_error(caught.value, "coordinator")
