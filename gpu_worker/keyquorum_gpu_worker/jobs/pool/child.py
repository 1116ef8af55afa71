"""Runs one job that the pool has claimed.

``python -m keyquorum_gpu_worker.jobs.pool.child FOLDER MEMORY_MIB SCRATCH_MIB CPU…`` names its part of the machine.
The job and the pool's roster come on standard input, as one line with two words of hex. The job's end goes to standard
output as JSON. When standard input is closed, the job is stopped and given back, so it never outlives the pool.
"""

from __future__ import annotations

import asyncio
import json
import math
import os
import signal
import sys
from dataclasses import replace
from pathlib import Path

from keyquorum_core.errors import KeyquorumError
from keyquorum_core.operators.roster import Roster
from keyquorum_gpu_worker.config import load_config
from keyquorum_gpu_worker.stopping import run_until_stopped
from keyquorum_gpu_worker.worker import Worker
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.unverified import UnverifiedValue, as_unverified
from keyquorum_runtime.system import logs
from keyquorum_runtime.system.lifetime import run_service
from keyquorum_runtime.system.process import harden


async def _run(worker: Worker, job: UnverifiedValue[pb.Job]) -> None:
    loop = asyncio.get_running_loop()

    def closed() -> None:
        loop.remove_reader(sys.stdin)
        signal.raise_signal(signal.SIGINT)

    async def work() -> None:
        loop.add_reader(sys.stdin, closed)
        print(json.dumps((await worker.take_over(job)).as_dict()), flush=True)

    try:
        await run_until_stopped(work(), drain=worker.drain, seconds=math.inf)
    finally:
        await worker.close()


def main() -> None:
    directory, memory_mib, scratch_mib, *cpus = sys.argv[1:]
    logs.configure()
    try:
        harden()
        if cpus:
            os.sched_setaffinity(0, map(int, cpus))
        job_hex, _, roster_hex = sys.stdin.readline().partition(" ")
        job = as_unverified(pb.Job.FromString(bytes.fromhex(job_hex)))
        roster = Roster.parse(bytes.fromhex(roster_hex))
        worker = Worker(load_config(Path(directory)), roster)
        worker.share = replace(worker.share, memory_mib=int(memory_mib), scratch_mib=int(scratch_mib))
        run_service(_run(worker, job))
    except KeyquorumError as error:
        logs.logger().warning("job lost", **error.as_dict())
        sys.exit(1)


if __name__ == "__main__":
    main()
