"""Records for whom a job's result is held, and their decisions (docs/spec/review.md)."""

from __future__ import annotations

import io
from contextlib import aclosing

from sqlalchemy import delete
from sqlalchemy.orm import Session

from keyquorum_coordinator.jobs.stored.artifacts import ArtifactStore
from keyquorum_coordinator.sharing.review_tables import HeldRow
from keyquorum_coordinator.storage.plain_sql import SqlTransaction
from keyquorum_core.datasets.review import Lock, read_start

_DECISIONS = "SELECT decision FROM held_results WHERE job_id = ? AND reader = ?"


async def lock_of(artifacts: ArtifactStore, job_id: str) -> Lock:
    """The start of a stored held result. Raises :class:`MalformedError` and the errors of the store."""
    start = b""
    async with aclosing(artifacts.download(job_id, "result", 0)) as pieces:
        async for piece in pieces:
            start += piece
            if len(start) > Lock.MAX_BYTES + 64:
                break
    return read_start(io.BytesIO(start))


async def note_held(artifacts: ArtifactStore, job_id: str) -> None:
    """Enter the reviewers of a job that is about to end. They replace those of an earlier attempt."""
    lock = await lock_of(artifacts, job_id)
    pairs = {(each.name, reader) for each in lock.reviewers for reader in lock.readers if reader != each.name}

    def enter(session: Session) -> None:
        session.execute(delete(HeldRow).filter_by(job_id=job_id))
        session.add_all(HeldRow(job_id=job_id, owner=owner, reader=reader, decision=b"") for owner, reader in pairs)

    await artifacts.database.write(enter)


def decisions_for(database: SqlTransaction, job_id: str, reader: str) -> list[bytes]:
    """The signed decisions about a job's result for this reader."""
    return [each for (each,) in database.execute(_DECISIONS, (job_id, reader)).fetchall() if each]
