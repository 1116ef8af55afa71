"""Makes custodians refuse a cancelled job (docs/spec/changes.md, "Cancelled jobs"), and cancels abandoned jobs."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable

from keyquorum.cluster.report import Needs, Report
from keyquorum.cluster.session import Session
from keyquorum.jobs.job import Job
from keyquorum_core.changes.owners import JobCancellation
from keyquorum_core.crypto.keywrap import LoadedKeys
from keyquorum_core.errors import KeyquorumError, Reason

__all__ = ["cancel_abandoned", "enter_cancellation"]

_LOG = logging.getLogger("keyquorum")
_ABANDONED_SECONDS = 20.0  # a person has pressed Ctrl-C, and waits


async def enter_cancellation(session: Session, owner: LoadedKeys, job: Job) -> None:
    """Call this when the coordinator has cancelled the job. It warns unless every custodian refuses the job."""
    if not session.profile.roster.is_at_least("0.4"):
        await session.look_for_roster(job.key_id)
    changes = session.changes("owner")
    roster = session.profile.roster
    identity = owner.identity.public
    if not roster.is_at_least("0.4"):
        _warn(job, "custodians take cancellations only under `oldest_release: 0.4`")
        return
    if identity not in (job.manifest.owner_identity, job.manifest.signer):
        _warn(job, f"custodians take its cancellation only from the key that has signed it, or that of {job.owner}")
        return
    value = JobCancellation(owner=owner.name, identity=identity, job=job.id)
    try:
        content = await asyncio.to_thread(value.signed, owner.identity, roster, int(session.clock()))
        with Report(Needs.LEDGER, "Repeat the command.") as report:
            await report.enter(changes, content, f"the cancellation of job {job.id}", restricts=True)
    except KeyquorumError as error:
        _warn(job, f"{error.message}. Repeat the command when a quorum of custodians answers")


async def cancel_abandoned(cancel: Callable[[str], Awaitable[Job]], jobs: Iterable[str], cause: BaseException) -> None:
    """Cancel the jobs that no one waits for after ``cause``. That exception gets a note for each, and stays the only
    error."""

    async def one(job_id: str) -> None:
        try:
            async with asyncio.timeout(_ABANDONED_SECONDS):
                await cancel(job_id)
        except (KeyquorumError, TimeoutError) as error:
            has_ended = isinstance(error, KeyquorumError) and error.reason is Reason.STATE
            if not has_ended:
                cause.add_note(f"Job {job_id} may still run. Cancel it with: keyquorum job cancel {job_id}")
        else:
            cause.add_note(f"Job {job_id} was cancelled.")

    await asyncio.gather(*map(one, jobs))


def _warn(job: Job, why: str) -> None:
    _LOG.warning("warning: only the coordinator confirms that job %s is cancelled: %s", job.id, why)
