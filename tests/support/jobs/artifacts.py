"""A coordinator that stores the telemetry and outputs of jobs."""

from __future__ import annotations

import asyncio
import hashlib
import time
from typing import Any

import grpc.aio

from keyquorum_core.errors import Reason
from keyquorum_core.job.telemetry import NO_BATCH, Batch, TelemetryEvent, seal_records, sign_batch, worker_digest
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.errors import from_rpc_error
from tests.support.scenes.coordinator import Caller, Owner, Running, Worker, claim, run_job, submit

KEY = b"\x07" * 32


class Teller:
    """A worker that has a job's key, and its chain."""

    def __init__(self, running: Running, name: str = "w1") -> None:
        self.running = running
        self.caller: Caller = running.caller("worker", name)
        self.worker = Worker()
        self.job = ""
        self.made: list[pb.TelemetryRequest] = []

    async def get_key(self, job: str) -> None:
        self.job = job
        await claim(self.caller, job)
        statements = (await self.caller.workers.GetChallenge(pb.GetChallengeRequest())).window_statements
        await self.caller.release(job, self.worker.evidence(statements))

    def batch(self, *, last: bool = False, **changes: Any) -> pb.TelemetryRequest:
        """The next one."""
        now, sequence = int(time.time()), len(self.made)
        maker = self.worker.identity.public.to_bytes()
        content = seal_records(KEY, [TelemetryEvent(now, "usage", {"seconds": sequence})], self.job, maker, sequence)
        members: dict[str, Any] = {
            "job_id": self.job,
            "worker": worker_digest(self.worker.identity.public),
            "sequence": sequence,
            "previous_sha256": hashlib.sha256(self.made[-1].statement).hexdigest() if self.made else NO_BATCH,
            "first_at": now,
            "last_at": now,
            "records": 1,
            "content_sha256": hashlib.sha256(content).hexdigest(),
            "content_size": len(content),
            "last": last,
        }
        statement = sign_batch(Batch(**{**members, **changes}), self.worker.identity)
        self.made.append(pb.TelemetryRequest(job_id=self.job, statement=statement, content=content))
        return self.made[-1]

    async def tell(self, request: pb.TelemetryRequest) -> Reason | None:
        try:
            await self.caller.workers.Telemetry(request)
        except grpc.aio.AioRpcError as error:
            return from_rpc_error(error, "coordinator").reason
        return None


OUTPUT = {"result": b"the result", "log": b"the log"}


class Scene:
    def __init__(self, coordinator):
        self.running, self.owner, self.alice = coordinator, Owner(), coordinator.caller("owner", "alice")
        self.teller = Teller(coordinator)
        self.job = ""

    async def until_the_end(self):
        self.job = self.job or await run_job(self.owner, self.alice)
        await self.teller.get_key(self.job)
        statement = self.teller.worker.statement(self.job, **OUTPUT)
        batch = self.teller.batch(last=True)
        return pb.CompleteRequest(job_id=self.job, statement=statement, artifacts=OUTPUT, telemetry=batch)

    def objects(self, kind):
        return self.running.server.artifacts.objects.paths(f"jobs/{self.job}/{kind}")

    async def batches(self):
        return [each async for each in self.alice.jobs.GetTelemetry(pb.GetTelemetryRequest(job_id=self.job))]


async def commit_while_a_worker_waits(scene, before=lambda session: None):
    """Returns the worker's call."""
    server = scene.running.server
    dispatcher, job = server.job_requests.dispatcher, await submit(scene.alice, scene.owner)
    waiting = asyncio.ensure_future(claim(scene.teller.caller, wait=60))
    async with asyncio.timeout(60):
        while not dispatcher._spare:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    await server.database.write(before)
    request = pb.CommitRequest(job_id=job, opening=scene.owner.opening(job, b"bundle"), bundle=b"bundle")
    assert (await scene.alice.jobs.Commit(request)).state == "ready"
    scene.job = job
    return waiting
