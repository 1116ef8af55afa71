"""Tests jobs on a retired epoch with a real coordinator, which shows real custodians when each job began."""

from __future__ import annotations

import asyncio
import time
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from keyquorum_core.errors import Reason
from keyquorum_core.job.manifest import job_id, payload, sign_manifest
from keyquorum_custodian.server.serve import CustodianServer
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.errors import from_status
from tests.support.ceremonies import Make
from tests.support.custodian import build_committee
from tests.support.scenes.coordinator import Caller, Running
from tests.support.scenes.releases_made import release_count

pytestmark = pytest.mark.slow


class Clock:
    """The present time, and what the test adds to it."""

    ahead = 0

    def __call__(self) -> float:
        return time.time() + self.ahead


async def opened(owner: Caller, job: str) -> dict[str, Reason | None]:
    """By custodian: why it refused the job's key to its owner; None for a share."""
    call = owner.jobs.Open(pb.OpenRequest(job_id=job, request_id="mine"))
    answers = [(await call.read()).answer for _ in range(3)]
    call.cancel()
    return {each.custodian: None if each.HasField("share") else from_status(each.refusal).reason for each in answers}


async def test_a_coordinator_shows_when_a_job_began_to_a_custodian_that_was_down_then(tmp_path: Path) -> None:
    clock = Clock()
    committee = build_committee(tmp_path / "custodians", clock=clock)
    committee.open_all()
    committee.generate()
    async with AsyncExitStack() as stack:
        stack.callback(committee.close)

        async def serve(name: str) -> None:
            server = CustodianServer(committee.nodes[name])
            await server.start()
            stack.push_async_callback(server.stop, 0)

        await serve("ch-1")
        await serve("is-1")
        running = await Running.start(tmp_path / "coordinator", committee, clock=clock)
        stack.push_async_callback(running.stop)
        owner = running.caller("owner", "alice")

        async def submit(**changes: object) -> str:
            manifest = committee.manifest("key-1", **changes)
            await owner.jobs.Submit(pb.SubmitRequest(manifest=sign_manifest(manifest, committee.owner.identity)))
            return job_id(payload(manifest))

        job = await submit()
        assert (await opened(owner, job)).items() >= {("ch-1", None), ("is-1", None)}
        Make.rotate(committee, "key-1").activate()
        await serve("no-1")
        clock.ahead = 1000
        backdated = await submit(issued_at=int(time.time()) - 10)
        async with asyncio.timeout(60):
            while min(node.witness.witnessed_at for node in committee.nodes.values()) < time.time() + 900:
                running.server.witnesses.poke()
                await asyncio.sleep(0.5)
        await running.server.fanout.probe_all()
        assert release_count(committee.nodes["no-1"].keystore) == 0
        assert await opened(owner, job) == dict.fromkeys(committee.ids)
        assert await opened(owner, backdated) == dict.fromkeys(committee.ids, Reason.KEY_STATE)
