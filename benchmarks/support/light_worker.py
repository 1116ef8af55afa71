"""A worker without a jail, so that a thousand fit into one process.

It has its own chip, certificate and connection. The real worker's code attests, reports, keeps the lease, and delivers.
Only the job's program is replaced: it waits for an event, and its log is the worker's name.
"""

from __future__ import annotations

import asyncio
import io
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

from keyquorum_core.errors import KeyquorumError
from keyquorum_core.operators.roster import Roster
from keyquorum_gpu_worker.cluster.connection import CoordinatorLink
from keyquorum_gpu_worker.cluster.key_release import obtain_key
from keyquorum_gpu_worker.config import WorkerConfig, load_config, load_sources, load_tls
from keyquorum_gpu_worker.jobs import job
from keyquorum_gpu_worker.jobs.attempt.execution import Execution
from keyquorum_gpu_worker.jobs.environment.provider import ALWAYS
from keyquorum_gpu_worker.jobs.plaintext import EncryptedArtifact, seal_log, seal_output
from keyquorum_gpu_worker.jobs.time_spent import TimeSpent
from keyquorum_gpu_worker.machine.description import describe
from keyquorum_gpu_worker.machine.shares import whole_machine
from keyquorum_gpu_worker.sandbox.scratch import choose_base
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.retry import Backoff
from keyquorum_runtime.rpc.unverified import hint, part

_CLAIM_SECONDS = 120
_LONGEST_PAUSE = 10.0
_ATTESTING = 64
"""So many attest at a time. All share one core, and would otherwise miss the deadlines of their own calls."""
_NAMES = re.compile(r"[a-z2-7]{26}|\d+")
_whole_machine = cache(whole_machine)


@dataclass
class Fleet:
    """What the workers of one process have seen."""

    may_end: asyncio.Event = field(default_factory=asyncio.Event)
    running: Counter[str] = field(default_factory=Counter)
    """By job: the programs that run now."""
    started: int = 0
    accepted: dict[str, list[str]] = field(default_factory=dict)
    """By job: each worker whose result the coordinator has acknowledged."""
    errors: Counter[str] = field(default_factory=Counter)

    @contextmanager
    def without_jails(self) -> Iterator[None]:
        fleet = self
        turns = asyncio.Semaphore(_ATTESTING)

        class Waiting(Execution):
            async def run(self, files: ExitStack, time_spent: TimeSpent) -> dict[str, EncryptedArtifact]:
                job_id = self._documents.job_id
                self._enter("running")
                fleet.started += 1
                fleet.running[job_id] += 1
                try:
                    await fleet.may_end.wait()
                finally:
                    fleet.running -= Counter([job_id])
                self._enter("uploading")
                self._end.outcome, self._end.exit_code = "completed", 0
                key, bound = self._sealing("result")
                result = seal_output(key, {}, bound, io.BytesIO())
                key, bound = self._sealing("log")
                log = bytearray(self._with.link.config.name.encode())
                return {"result": result, "log": seal_log(key, log, bound, io.BytesIO())}

        async def in_turn(*arguments: Any, **options: Any) -> Any:
            async with turns:
                options["windows"] = ()  # the claim's are old by now
                return await obtain_key(*arguments, **options)

        with patch.multiple(job, Execution=Waiting, head_start_for=lambda *_: None, obtain_key=in_turn):
            yield


def machine_of(config: WorkerConfig) -> pb.Machine:
    """What a worker says about itself when it claims a job."""
    return describe(_whole_machine(choose_base(config.scratch)), config.region, load_sources(config).types, ALWAYS)


class LightWorker:
    def __init__(self, folder: Path, roster: Roster, fleet: Fleet) -> None:
        config = load_config(folder)
        self._name = config.name
        self._fleet = fleet
        self._machine = machine_of(config)
        self._link = CoordinatorLink(config, roster, load_tls(config))
        provider: Any = Mock(spec=["require", "layers"])
        self._surroundings = job.Surroundings(
            self._link, roster, load_sources(config), folder, provider, lambda: asyncio.sleep(0, roster)
        )

    async def serve(self) -> None:
        """Claims and runs jobs until it is cancelled, with the pauses of a real worker."""
        backoff = Backoff(first=0.2, longest=_LONGEST_PAUSE)
        try:
            while True:
                try:
                    await self._one()
                    backoff.reset()
                except KeyquorumError as error:
                    self._fleet.errors[f"{error.reason}: {_NAMES.sub('N', error.message)[:60]}"] += 1
                    await backoff.wait()
        finally:
            await self._link.close()

    async def _one(self) -> None:
        request = pb.ClaimRequest(wait_seconds=_CLAIM_SECONDS, certificate=True, machine=self._machine)
        claimed = await self._link.once(self._link.workers.Claim, request, timeout=_CLAIM_SECONDS + 10)
        end = await job.run_one(self._surroundings, part(claimed, lambda each: each.job))
        if end.outcome == "completed":
            self._fleet.accepted.setdefault(hint(claimed).job.job_id, []).append(self._name)
        else:
            self._fleet.errors[f"{end.outcome}: {end.reason[:40]}"] += 1
