"""Keeps the encrypted live logs of jobs, and finds their checkpoints. Call each function inside a transaction."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from sqlalchemy import BindParameter, ColumnElement, bindparam, func, select, update
from sqlalchemy.orm import Session

from keyquorum_coordinator.jobs.stored import ranks as seats
from keyquorum_coordinator.jobs.stored.states import JobState
from keyquorum_coordinator.jobs.stored.uploads import ArtifactState, state_of
from keyquorum_coordinator.storage import plain_sql
from keyquorum_coordinator.storage.database import ArtifactRow, EventRow, JobRow, LogPieceRow
from keyquorum_core.encoding.names import SHA256_HEX, check, within
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.job.artifact import ciphertext_size
from keyquorum_core.job.live_artifacts import CHECKPOINT_KINDS, MAX_PIECE
from keyquorum_core.job.ranks import kind_of

MAX_LOG_BYTES: Final = 64 << 20
"""The size of a job's live log, over all attempts."""
MAX_PIECES: Final = 100_000
_PAGE_BYTES: Final = 2 << 20
_PAGE_PIECES: Final = 1000


@dataclass(frozen=True, slots=True)
class LogPiece:
    """An encrypted piece of a live log. Raises :class:`MalformedError` for invalid values."""

    signer: str
    offset: int
    content: bytes

    def __post_init__(self) -> None:
        check(SHA256_HEX, self.signer, "signer of a log")
        within(self.offset, "offset")
        if len(self.content) > ciphertext_size(MAX_PIECE):
            raise MalformedError(
                Reason.TOO_LARGE,
                "a piece of a log is too large",
                expected=f"at most {ciphertext_size(MAX_PIECE)} bytes",
                actual=len(self.content),
            )


def append_piece(session: Session, job_id: str, piece: LogPiece) -> None:
    """Store a piece, unless it is stored already. Raises :class:`RefusedError` (``TOO_LARGE``)."""
    newest = select(LogPieceRow).where(LogPieceRow.job_id == job_id).order_by(LogPieceRow.number.desc())
    last = session.scalars(newest.limit(1)).first()
    own = last
    if last is not None and last.signer != piece.signer:  # a new attempt, or another rank
        own = session.scalars(newest.where(LogPieceRow.signer == piece.signer).limit(1)).first()
    if own is not None and piece.offset <= own.offset:
        return
    number = 1 + (last.number if last else 0)
    total = len(piece.content) + (last.total if last else 0)
    if number > MAX_PIECES or total > MAX_LOG_BYTES:
        raise RefusedError(
            Reason.TOO_LARGE,
            f"the live log of job {job_id} is full",
            expected=f"at most {MAX_LOG_BYTES} bytes in {MAX_PIECES} pieces",
        )
    session.add(
        LogPieceRow(
            job_id=job_id, number=number, signer=piece.signer, offset=piece.offset, total=total, content=piece.content
        )
    )


def pieces_after(session: Session, job_id: str, after: int) -> list[LogPiece]:
    """One page of the pieces that follow the first ``after`` pieces."""
    first = session.get(LogPieceRow, (job_id, after + 1)) if after < MAX_PIECES else None
    if first is None:
        return []
    page = select(LogPieceRow).where(
        LogPieceRow.job_id == job_id,
        LogPieceRow.number.between(after + 1, after + _PAGE_PIECES),
        LogPieceRow.total <= first.total + _PAGE_BYTES,
    )
    return [LogPiece(row.signer, row.offset, row.content) for row in session.scalars(page.order_by(LogPieceRow.number))]


def drop_pieces(session: Session, job_id: str, signer: str) -> None:
    """Delete the pieces of the attempt whose whole log is now stored as an artifact."""
    plain_sql.within(session).execute("DELETE FROM log_pieces WHERE job_id = ? AND signer = ?", (job_id, signer))


def checkpoints_of(session: Session, job_id: str, rank: int = 0) -> list[ArtifactState]:
    """The job's complete checkpoints, the newest first. Workers leave more than a second between two of them.

    Each rank gets its own parts of them, in the same order, even if a part is not complete."""
    kinds = session.scalars(_NEWEST_FIRST, {"job": job_id}).all()
    return [state_of(session, job_id, kind_of(kind, rank)) for kind in kinds]


def is_resumed(session: Session, job_id: str) -> bool:
    """Whether the job has the checkpoint that its owner has given it, and has not run yet."""
    return session.scalar(_FROM_OWNER, {"job": job_id}) is not None


def made_progress(session: Session, job_id: str) -> bool:
    """Whether the job's latest attempt has stored a checkpoint, with the part of every rank."""
    claimed = select(func.max(EventRow.time)).where(EventRow.job_id == job_id, EventRow.state == JobState.CLAIMED)
    complete = select(ArtifactRow.kind).filter_by(job_id=job_id, complete=True)
    newer = set(session.scalars(complete.where(ArtifactRow.updated_at > claimed.scalar_subquery())))
    ranks = range(len(seats.of_job(session, job_id)) or 1)
    return any(all(kind_of(kind, rank) in newer for rank in ranks) for kind in CHECKPOINT_KINDS)


def distrust_checkpoints(session: Session, job_id: str) -> None:
    """Let the next worker begin again, because the last one may have been compromised."""
    session.execute(update(ArtifactRow).where(*_checkpoints(job_id)).values(complete=False, sha256=None))


def _checkpoints(job_id: str | BindParameter[str]) -> tuple[ColumnElement[bool], ...]:
    return ArtifactRow.job_id == job_id, ArtifactRow.kind.in_(CHECKPOINT_KINDS), ArtifactRow.complete.is_(True)


_FROM_OWNER: Final = (
    select(ArtifactRow.kind)
    .join(JobRow)
    .where(*_checkpoints(bindparam("job")), JobRow.attempts == 0, ArtifactRow.updated_at <= JobRow.ready_at)
    .limit(1)
)
_NEWEST_FIRST: Final = (
    select(ArtifactRow.kind).where(*_checkpoints(bindparam("job"))).order_by(ArtifactRow.updated_at.desc())
)
