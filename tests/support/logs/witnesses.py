"""A coordinator with independent witnesses."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from keyquorum_coordinator.ledger.sequencer import Sequencer
from keyquorum_coordinator.ledger.witnessing.cosigning import Witnesses
from keyquorum_core.ledger.tiles import EntryBundle, decode_bundle
from keyquorum_custodian.ledger.witness import Witness
from keyquorum_custodian.server.serve import CustodianServer
from keyquorum_protos.v1 import coordinator_pb2 as pb
from tests.support.custodian import Committee
from tests.support.scenes.coordinator import Caller, Owner, Running
from tests.support.scenes.transitions import add_witness, next_roster, vouch


class Scene:
    """A committee whose custodians serve in this process, and a coordinator of theirs."""

    def __init__(self, committee: Committee, folder: Path) -> None:
        self.committee = committee
        self.folder = folder
        self.servers: dict[str, CustodianServer] = {}
        self.running: Running
        self.alice: Caller
        self.owner = Owner(committee.owner.name, committee.owner.identity, committee.owner.recipient)

    async def serve(self, name: str) -> None:
        server = CustodianServer(self.committee.open(name, shown=False))
        await server.start()
        self.servers[name] = server

    async def restart(self, name: str) -> None:
        await self.down(name)
        await self.serve(name)

    async def down(self, name: str) -> None:
        await self.servers.pop(name).stop(0)
        self.committee.nodes.pop(name).close()

    async def begin(self, **changes: Any) -> None:
        self.running = await Running.start(self.folder / "coordinator", self.committee, **changes)
        self.alice = self.running.caller("owner", "alice")

    def witness(self, name: str) -> Witness:
        return self.committee.nodes[name].witness

    @property
    def sequencer(self) -> Sequencer:
        return self.running.server.sequencer

    @property
    def witnesses(self) -> Witnesses:
        return self.running.server.witnesses

    async def release(self) -> list[pb.AnswerEvent]:
        """One job opened: every custodian's answer."""
        job, manifest = self.owner.manifest(key_id="key-1")
        await self.alice.jobs.Submit(pb.SubmitRequest(manifest=manifest))
        return await self.alice.open(job)

    async def leaves(self) -> list[bytes]:
        size = self.sequencer.latest.checkpoint.size
        return list(decode_bundle(await self.sequencer.tile(EntryBundle(0, size)), size)) if size else []


def outcomes(events: list[pb.AnswerEvent]) -> dict[str, str]:
    return {event.answer.custodian: event.answer.WhichOneof("outcome") or "" for event in events}


def with_witness(committee):
    witnesses = (add_witness(committee),)
    next_roster(committee, witnesses=witnesses)
    vouch(committee, keys=["w1"])
    return witnesses


def reopen(committee):
    for name in committee.ids:
        committee.open(name, shown=False)
