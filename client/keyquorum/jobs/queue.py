"""The owner's jobs in the coordinator's queue: priorities, names, and the list of jobs."""

from __future__ import annotations

import asyncio
import unicodedata

from keyquorum.cluster.arguments import wrong
from keyquorum.cluster.connection import ClientConnection
from keyquorum.jobs.job import Job, job_from_wire, name_of
from keyquorum_core.crypto.keywrap import LoadedKeys
from keyquorum_core.crypto.signing import Identity, PublicIdentity
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.job.manifest import peek_manifest
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.unverified import UnverifiedValue, hint, parts, to_verify

_PAGE = 1000
_MOST_SEARCHED = 100_000  # a coordinator could list jobs without end


def priority_of(value: int) -> int:
    """Raises :class:`MalformedError` for an invalid priority."""
    if value not in range(-100, 101):
        raise wrong("priority", "a whole number from -100 to 100", value)
    return int(value)


async def list_jobs(
    connection: ClientConnection,
    owner: LoadedKeys,
    limit: int,
    after: str,
    search: str = "",
    array: str = "",
) -> tuple[Job, ...]:
    """At most ``limit`` jobs, the newest first, read in pages. With ``after``, only those after this job in the list.

    This machine does the ``search``, so that the coordinator does not learn it. ``array`` is the id of an
    array's first job: only that array is listed."""
    if not isinstance(limit, int) or limit < 0:  # type: ignore[redundant-expr]
        raise wrong("limit", "a whole number, 0 or more", limit)
    if not isinstance(search, str):
        raise wrong("search", "a text", search)
    words = _folded(search).split()
    found: list[Job] = []
    listed, foreign = set[str](), 0
    while missing := limit - len(found):
        if (words or array) and len(listed) >= _MOST_SEARCHED:
            raise _too_many(after)
        # A search asks for whole pages, so their size tells the coordinator nothing about the matches.
        wanted = _PAGE if words or array else min(_PAGE, missing)
        page = await connection.unary(connection.jobs.List, pb.ListJobsRequest(limit=wanted, after=after, paged=True))
        messages = parts(page, lambda each: each.jobs)[:wanted]
        for each in messages:
            after = hint(each).job_id
            if after in listed:
                raise RefusedError(Reason.STATE, "the coordinator lists a job twice", actual=after[:26])
            listed.add(after)
        jobs = await asyncio.to_thread(_verified, messages, owner, words, array)
        # An heir signs with one identity under several names. The coordinator could mix their jobs.
        own = [
            each for each in jobs if (each.owner, each.manifest.owner_identity) == (owner.name, owner.owner_identity)
        ]
        found += own[:missing]
        foreign += len(jobs) - len(own)
        # The coordinator could invent jobs of earlier identities without end.
        if not (hint(page).more and hint(page).jobs) or foreign >= _PAGE or array in listed:
            break
    return tuple(found)


def _verified(messages: list[UnverifiedValue[pb.Job]], owner: LoadedKeys, words: list[str], array: str) -> list[Job]:
    def identity_of(message: UnverifiedValue[pb.Job]) -> PublicIdentity:
        claimed = peek_manifest(to_verify(message).manifest)
        return claimed.owner_identity if claimed.owner == owner.name else owner.owner_identity

    matching = [each for each in messages if _matches(hint(each), owner.identity, words)]
    if array:
        matching = [each for each in matching if _is_in(hint(each), array)]
    return [job_from_wire(each, identity_of(each), reader=owner.identity) for each in matching]


def _is_in(job: pb.Job, array: str) -> bool:
    return job.job_id == array or peek_manifest(job.manifest).options.folder_of == array


def _matches(job: pb.Job, reader: Identity, words: list[str]) -> bool:
    """This only chooses what to verify: :func:`job_from_wire` compares the id and the key with the manifest."""
    if not words:
        return True
    name = _folded(name_of(job.sealed_name, reader, job.job_id))
    return all(
        word in name or word in (job.state, _folded(job.key_id)) or (len(word) >= 4 and job.job_id.startswith(word))
        for word in words
    )


def _folded(text: str) -> str:
    return unicodedata.normalize("NFKC", text).casefold()


def _too_many(after: str) -> KeyquorumError:
    return RefusedError(
        Reason.TOO_LARGE,
        f"the search has read {_MOST_SEARCHED:,} jobs, and there are more",
        next_step=f"Ask for fewer matches, or search the older jobs with --after {after[:26]}.",
    )
