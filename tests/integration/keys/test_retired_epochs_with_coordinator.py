"""Tests jobs on a retired epoch with a real coordinator, which shows real custodians when each job began."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

import pytest

from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.errors import Reason
from keyquorum_core.job.manifest import job_id, payload, sign_manifest
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.errors import from_status
from tests.support.bed.ceremonies import with_coordinator
from tests.support.bed.committee import found_committee
from tests.support.scenes.coordinator import Caller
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
    committee = found_committee(tmp_path / "custodians", clock=clock)
    async with with_coordinator(committee, tmp_path / "coordinator") as scene:
        await scene.generate()
        await scene.down("no-1")
        running = scene.running
        owner = running.caller("owner", "alice")

        async def submit(**changes: object) -> str:
            manifest = committee.manifest("key-1", **changes)
            await owner.jobs.Submit(pb.SubmitRequest(manifest=sign_manifest(manifest, committee.owner.identity)))
            return job_id(payload(manifest))

        job = await submit()
        assert (await opened(owner, job)).items() >= {("ch-1", None), ("is-1", None)}
        await scene.up("no-1")
        await scene.probe("no-1")
        await scene.run(await scene.plan(CeremonyKind.ROTATE))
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
