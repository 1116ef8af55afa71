"""The owner's jobs in the coordinator's queue: priorities, and the list of jobs."""

from __future__ import annotations

import asyncio

from keyquorum.cluster.arguments import wrong
from keyquorum.cluster.connection import Connection
from keyquorum.jobs.job import Job, job_from_wire
from keyquorum_core.crypto.keywrap import LoadedKeys
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.errors import Reason, RefusedError, UnavailableError
from keyquorum_core.job.manifest import peek_manifest
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.claimed import Claimed, hint, ignored, parts, to_verify

__all__ = ["list_jobs", "priority_of", "require_priority"]

_PAGE = 1000


def priority_of(value: int) -> int:
    """Raises :class:`MalformedError` for an invalid priority."""
    if value not in range(-100, 101):
        raise wrong("priority", "a whole number from -100 to 100", value)
    return int(value)


async def require_priority(connection: Connection, accepted: Claimed[pb.Job], priority: int) -> None:
    """Cancel the job and raise ``UNSUPPORTED`` if the coordinator has ignored its priority."""
    if hint(accepted).priority != priority:
        ignored(await connection.unary(connection.jobs.Cancel, pb.CancelJobRequest(job_id=hint(accepted).job_id)))
        raise _too_old("priorities")


async def list_jobs(connection: Connection, owner: LoadedKeys, limit: int, after: str) -> tuple[Job, ...]:
    """At most ``limit`` jobs, the newest first, read in pages. With ``after``, only those after this job in the
    list."""
    if not isinstance(limit, int) or limit < 0:  # type: ignore[redundant-expr]
        raise wrong("limit", "a whole number, 0 or more", limit)
    found, seen = dict[str, Job](), set[str]()
    while wanted := min(_PAGE, limit - len(found)):
        page = await connection.unary(connection.jobs.List, pb.ListJobsRequest(limit=wanted, after=after, paged=True))
        if after and not hint(page).HasField("more"):
            raise _too_old("lists in pages")
        for job in await asyncio.to_thread(_verified, parts(page, lambda each: each.jobs[:wanted]), owner):
            if job.id in seen:
                raise RefusedError(Reason.STATE, "the coordinator lists a job twice", actual=job.id)
            seen.add(after := job.id)
            if job.manifest.owner_identity == owner.identity.public:
                found[job.id] = job
        # The coordinator could invent jobs of earlier identities without end.
        if not (hint(page).more and hint(page).jobs) or len(seen) - len(found) >= _PAGE:
            break
    return tuple(found.values())


def _verified(messages: list[Claimed[pb.Job]], owner: LoadedKeys) -> list[Job]:
    def identity_of(message: Claimed[pb.Job]) -> PublicIdentity:
        claimed = peek_manifest(to_verify(message).manifest)
        return claimed.owner_identity if claimed.owner == owner.name else owner.identity.public

    return [job_from_wire(each, identity_of(each)) for each in messages]


def _too_old(what: str) -> UnavailableError:
    return UnavailableError(
        Reason.UNSUPPORTED,
        f"the coordinator runs an older release that does not support {what}",
        next_step="Ask its admin to upgrade it.",
    )
