"""Records refusals in the ledger: the coordinator's refusals of submissions, and custodians' refusals of releases.

A refusal is valid even if recording it fails. Refusals are recorded through the outbox, so that releases don't wait.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from keyquorum_coordinator.custodians.fanout import Arrival
from keyquorum_coordinator.jobs.admission import AdmittedRequest, facts_of
from keyquorum_coordinator.jobs.stored.ledger_entries import denial_of_release, denial_of_submission
from keyquorum_coordinator.jobs.stored.records import StoredJob
from keyquorum_coordinator.ledger.outbox import Outbox
from keyquorum_core.entries.types import JobDenied, custodian_decision_point
from keyquorum_core.errors import KeyquorumError, RefusedError, UnavailableError
from keyquorum_core.job.manifest import Manifest
from keyquorum_core.release.key_request import KeyRequest
from keyquorum_runtime.rpc.errors import from_status
from keyquorum_runtime.system.logs import logger

_log = logger()


class Denials:
    """Writes refusals to the outbox. ``clock`` returns unix seconds."""

    def __init__(self, outbox: Outbox, *, clock: Callable[[], float] = time.time) -> None:
        self._outbox = outbox
        self._clock = clock
        self._tasks: set[asyncio.Task[None]] = set()

    async def of_submission(self, manifest: bytes, owner: str, error: RefusedError) -> None:
        """Record that a manifest or key request was refused, if ``owner`` signed it and is named in it."""
        denial = await asyncio.to_thread(denial_of_submission, manifest, owner, error, int(self._clock()))
        if denial is not None:
            await self._write(denial, denial.job_id, denial.seat, denial.reason)

    def hear(self, job: StoredJob | AdmittedRequest, intent: bytes, arrival: Arrival) -> None:
        """Record a custodian's answer to the release that leaf ``intent`` announced, if it is a refusal.

        A custodian that could not be asked, or gave no answer, has not refused."""
        if not arrival.answer.HasField("refusal"):
            return
        error = from_status(arrival.answer.refusal)
        if isinstance(error, UnavailableError):
            return
        seat = custodian_decision_point(arrival.custodian)
        if isinstance(job, AdmittedRequest):
            document: Manifest | KeyRequest = job.request
            digest = job.payload_sha256
        else:
            facts = facts_of(job)
            document, digest = facts.manifest, facts.manifest_sha256
        denial = denial_of_release(document, digest, job.job_id, intent, seat, error, int(self._clock()))
        task = asyncio.create_task(self._write(denial, denial.intent_sha256, seat))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def settled(self) -> None:
        """Wait until all refusals so far are recorded."""
        if self._tasks:
            await asyncio.wait(self._tasks)

    async def _write(self, denial: JobDenied, *subject: str) -> None:
        try:
            await self._outbox.write(denial, *subject)
        except KeyquorumError as failure:
            _log.error("denial.not_recorded", job=denial.job_id, reason=str(failure.reason))
