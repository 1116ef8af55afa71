"""Claims jobs while the machine has room for them, and starts a process for each. No two jobs share a GPU."""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, cast

from keyquorum_core.errors import KeyquorumError
from keyquorum_core.job.manifest import peek_manifest
from keyquorum_gpu_worker.jobs.outcome import JobEnd
from keyquorum_gpu_worker.machine.description import describe_each_gpu
from keyquorum_gpu_worker.machine.shares import MachinePart
from keyquorum_gpu_worker.worker import Worker
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.unverified import UnverifiedValue, hint
from keyquorum_runtime.system.children import child_environment
from keyquorum_runtime.system.logs import logger

_PAUSE_SECONDS = 5.0


class JobPool:
    """Runs at most ``most`` jobs at the same time for the worker in ``directory``."""

    def __init__(self, worker: Worker, directory: Path, most: int) -> None:
        self._worker = worker
        self._directory = directory
        self._most = most
        self._shares: dict[str, MachinePart] = {}
        self._processes: set[asyncio.subprocess.Process] = set()
        self._claim: asyncio.Task[UnverifiedValue[pb.Job]] | None = None
        self._draining = False

    async def serve(self, ended: Callable[[JobEnd], None]) -> None:
        """As :meth:`Worker.serve`."""
        running: set[asyncio.Task[Any]] = set()
        async with asyncio.TaskGroup() as group:
            while not self._draining:
                running = {task for task in running if not task.done()}
                if len(running) >= self._most:
                    await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
                    continue
                claim = self._claim = group.create_task(self._next())
                await asyncio.wait({claim, *running}, return_when=asyncio.FIRST_COMPLETED)
                if claim.cancel() or claim.cancelled():  # there is more room now, or the worker drains
                    continue
                job = claim.result()
                if hint(job).job_id not in self._shares:
                    self._shares[hint(job).job_id] = self._share_for(job)
                    running.add(group.create_task(self._run(job, ended)))

    def drain(self) -> bool:
        """As :meth:`Worker.drain`."""
        self._draining = True
        if self._claim is not None:
            self._claim.cancel()
        for process in self._processes:
            with suppress(ProcessLookupError):
                process.terminate()
        return bool(self._shares)

    def _free(self) -> MachinePart:
        return self._worker.share.without(self._shares.values())

    async def _next(self) -> UnverifiedValue[pb.Job]:
        free = self._free()
        room = pb.Room(running=list(self._shares), gpus=len(free.gpus), cpus=len(free.cpus), memory_mib=free.memory_mib)
        room.gpu_descriptions.extend(describe_each_gpu(free))
        while True:
            try:
                return await self._worker.claim(room=room)
            except KeyquorumError as error:
                logger().error("cannot run jobs at present; trying again after a pause", **error.as_dict())
                await asyncio.sleep(_PAUSE_SECONDS)

    def _share_for(self, job: UnverifiedValue[pb.Job]) -> MachinePart:
        """The job's process verifies the manifest, and refuses a job whose share has too few GPUs."""
        try:
            return self._free().part_for(peek_manifest(hint(job).manifest).resources)
        except KeyquorumError:
            return MachinePart()

    async def _run(self, job: UnverifiedValue[pb.Job], ended: Callable[[JobEnd], None]) -> None:
        said = b""
        try:
            await self._worker.report(hint(job).job_id, "attesting", seat=hint(job).seat)  # the process needs time
            said = await self._in_process(job, self._shares[hint(job).job_id])
        except OSError as error:
            logger().error("cannot start a process for the job", job=hint(job).job_id[:32], why=error.strerror)
        finally:
            if not said:
                await asyncio.to_thread(self._worker.sweep)
            if not said and self._draining:
                await self._worker.report(hint(job).job_id, "returned", draining=True, seat=hint(job).seat)
            del self._shares[hint(job).job_id]
        if said:
            ended(JobEnd(**json.loads(said)))

    async def _in_process(self, job: UnverifiedValue[pb.Job], share: MachinePart) -> bytes:
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-P", "-m", "keyquorum_gpu_worker.jobs.pool.child"),
            *map(str, (self._directory, share.memory_mib, share.scratch_mib, *share.cpus)),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            env={**child_environment(), "CUDA_VISIBLE_DEVICES": ",".join(gpu.name for gpu in share.gpus)},
            start_new_session=True,  # only the pool gets a terminal's signals
        )
        self._processes.add(process)
        to_child = cast(asyncio.StreamWriter, process.stdin)
        try:
            # A read-only folder keeps a replaced roster, and the coordinator could hide the later ones from the child.
            roster = self._worker.roster.payload()
            to_child.write(f"{hint(job).SerializeToString().hex()} {roster.hex()}\n".encode())
            return await cast(asyncio.StreamReader, process.stdout).read()
        finally:
            self._processes.remove(process)
            to_child.close()
            await process.wait()
