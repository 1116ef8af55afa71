"""An upload in progress: which parts of an artifact are stored, checked and recorded.

:mod:`~keyquorum_coordinator.jobs.stored.artifacts` explains how parts are stored.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import hmac
import secrets
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from typing import Any, Final, Protocol

from sqlalchemy import ColumnElement, and_, delete, select
from sqlalchemy.orm import Session

from keyquorum_coordinator.storage.database import ArtifactPartRow, ArtifactRow, Database
from keyquorum_coordinator.storage.index import durable_objects
from keyquorum_core.errors import MalformedError, Reason, RefusedError, StateError, UnavailableError
from keyquorum_core.job.attachments import APART_KINDS, NO_DIGEST
from keyquorum_core.job.live_artifacts import CHECKPOINT_KINDS
from keyquorum_core.job.ranks import CHECKPOINT_PARTS

CHUNK: Final = 1 << 20
"""Most bytes in one message, for uploads and downloads."""


@dataclass(frozen=True, slots=True)
class ArtifactState:
    """How much of an artifact is stored: ``committed`` bytes. ``sha256`` (32 bytes) is empty until it is complete."""

    job_id: str
    kind: str
    committed: int
    complete: bool
    sha256: bytes


@dataclass(frozen=True, slots=True)
class WriteRight:
    """The limits of an upload: it may write at most ``max_bytes`` for the whole artifact, and only while ``check``
    raises nothing.

    ``check`` is called in every transaction that changes the artifact's record.
    """

    max_bytes: int
    check: Callable[[Session], None]


@dataclass(frozen=True, slots=True)
class UploadPart:
    """A recorded part. ``prefix_sha256`` is the digest of the artifact up to its end; empty if the part went directly
    to the store."""

    number: int
    offset: int
    size: int
    prefix_sha256: bytes


@dataclass(frozen=True, slots=True)
class KnownParts:
    """The first parts of an upload, which were stored or checked: their number, size and running hash."""

    generation: str = ""
    number: int = 0
    size: int = 0
    hash: hashlib._Hash = field(default_factory=hashlib.sha256)

    def fits(self, generation: str, parts: list[UploadPart]) -> bool:
        """Whether these are still the recorded parts."""
        if generation != self.generation or not 0 < self.number <= len(parts):
            return False
        return hmac.compare_digest(parts[self.number - 1].prefix_sha256, self.hash.digest())

    def plus(self, size: int, following: hashlib._Hash) -> KnownParts:
        return KnownParts(self.generation, self.number + 1, self.size + size, following)


class _Store(Protocol):
    """The part of :class:`ArtifactStore` that an upload uses."""

    database: Database
    part_size: int

    async def get(self, path: str, offset: int, size: int) -> bytes | None: ...
    async def put(self, path: str, data: bytes) -> None: ...
    async def delete(self, path: str) -> None: ...
    async def paths(self, job_id: str, kind: str) -> list[str]: ...
    async def sweep(self, job_id: str, kind: str, keep: frozenset[str]) -> None: ...
    async def in_time[T](self, work: Coroutine[Any, Any, T]) -> T: ...
    def noting(self, job_id: str) -> contextlib.AbstractContextManager[None]: ...
    def now(self) -> int: ...
    def is_current(self, upload: Upload) -> bool: ...
    def known(self, job_id: str, kind: str) -> KnownParts | None: ...
    def forget(self, upload: Upload) -> None: ...


class Upload:
    """One upload in progress, from :meth:`ArtifactStore.upload`. Always call :meth:`close` at the end."""

    def __init__(self, store: _Store, job_id: str, kind: str, right: WriteRight, older: Upload | None = None) -> None:
        """``older`` is the upload that this one replaces."""
        self.job_id = job_id
        self.kind = kind
        self.known = KnownParts()
        self._lock = asyncio.Lock()  # held while the store is changed
        self._store = store
        self._right = right
        self._older = older
        self._buffer: list[bytes] = []
        self._buffered = 0

    async def begin(self, offset: int) -> None:
        """Check that the upload can begin at ``offset``, and prepare the store; see :meth:`ArtifactStore.upload`."""
        if offset == 0:
            self.known = KnownParts(secrets.token_hex(16))
            await self._store.database.write(self._start)
            await self._sweep(frozenset())
            return

        def recorded(session: Session) -> tuple[str, list[UploadPart]]:
            self._right.check(session)
            return parts_of(session, self.job_id, self.kind)

        generation, parts = await self._store.database.read(recorded)
        committed = parts[-1].offset + parts[-1].size if parts else 0
        if offset != committed:
            raise _wrong_offset(self.job_id, self.kind, committed, offset)
        known = self._store.known(self.job_id, self.kind)
        self.known = known if known is not None and known.fits(generation, parts) else KnownParts(generation)
        paths = [object_path(self.job_id, self.kind, generation, part.number) for part in parts]
        for part in parts[self.known.number :]:
            if not await self._check_part(part, paths[part.number]):
                # The recorded part is missing or damaged (a power cut, a restored disk): go back to the parts before
                # it. First the store must prove that it works, because a missing bucket looks the same.
                await self._store.in_time(self._store.paths(self.job_id, self.kind))
                await self._store.database.write(lambda session, at=part: self._cut(session, at))  # type: ignore[misc]
                raise _wrong_offset(self.job_id, self.kind, part.offset, offset)
        await self._sweep(frozenset(paths))

    async def write(self, data: bytes) -> None:
        """Take the next bytes. A full part is stored and committed before this returns."""
        if len(data) > CHUNK:
            raise MalformedError(
                Reason.TOO_LARGE,
                "a message of the upload has too much data",
                expected=f"at most {CHUNK} bytes",
                actual=len(data),
            )
        total = self.known.size + self._buffered + len(data)
        if total > self._right.max_bytes:
            raise RefusedError(
                Reason.TOO_LARGE,
                f"the {self.kind} of job {self.job_id} is too large",
                expected=f"at most {self._right.max_bytes} bytes",
                actual=f"at least {total} bytes",
                next_step="The limits are output_mib in job.toml for results, and max_artifact_mib in coordinator.toml",
            )
        self._buffer.append(data)
        self._buffered += len(data)
        while self._buffered >= self._store.part_size:
            await self._flush(self._store.part_size)

    async def finish(self, size: int, sha256: bytes) -> ArtifactState:
        """Commit the rest, and complete the artifact if its size and digest are what the sender says.

        Raises :class:`RefusedError` (``DIGEST``). If the digest is wrong, everything stored is deleted, because no
        later part could correct it.
        """
        if self._buffered:
            await self._flush(self._buffered)
        if size != self.known.size:
            raise RefusedError(
                Reason.DIGEST,
                f"the stored {self.kind} of job {self.job_id} does not have the size that its sender says",
                expected=size,
                actual=self.known.size,
                next_step="Continue from the committed offset, or upload it again from the start",
            )
        unhashed = self.kind in APART_KINDS and sha256 == NO_DIGEST
        if not (unhashed or hmac.compare_digest(self.known.hash.digest(), sha256)):
            await self._drop()
            raise RefusedError(
                Reason.DIGEST,
                f"the stored {self.kind} of job {self.job_id} does not have the digest that its sender says",
                expected=sha256.hex()[:64],
                actual=self.known.hash.hexdigest(),
                next_step="Upload it again from the start",
            )

        def work(session: Session) -> ArtifactState:
            self._right.check(session)
            row = self._own(session)
            mark_complete(session, row, sha256)
            row.updated_at = self._store.now()
            return state_of(session, self.job_id, self.kind)

        return await self._store.database.write(work)

    def close(self) -> None:
        """Forget the upload. Committed parts are kept; an incomplete part is dropped, and must be sent again."""
        self._buffer.clear()
        self._buffered = 0
        if self.busy:  # the store may still carry out what it was asked: a newer upload must wait for that
            asyncio.ensure_future(self.ended()).add_done_callback(lambda _: self._store.forget(self))
        else:
            self._store.forget(self)

    @property
    def busy(self) -> bool:
        """Whether the store is being changed for this upload, or still for an older one."""
        return self._lock.locked() or (self._older is not None and self._older.busy)

    async def ended(self) -> None:
        """Wait until the store is changed no more for this upload and older ones."""
        if self._older is not None:
            await self._older.ended()
            self._older = None
        async with self._lock:
            pass

    # -- inside -------------------------------------------------------------------------------------------------------

    async def _sweep(self, keep: frozenset[str]) -> None:
        async def sweep() -> None:
            async with self._lock:
                await self._store.sweep(self.job_id, self.kind, keep)

        await self._store.in_time(sweep())

    async def _drop(self) -> None:
        """Delete what this upload stored, unless the artifact is complete. Only an upload from offset 0 replaces a
        complete artifact."""
        own, self.known = self.known.generation, KnownParts(secrets.token_hex(16))

        def work(session: Session) -> bool:
            row = session.get(ArtifactRow, (self.job_id, self.kind))
            if row is None or row.generation != own or row.complete:
                return False
            self._start(session)
            return True

        if await self._store.database.write(work):
            await self._sweep(frozenset())

    async def _flush(self, size: int) -> None:
        *pieces, last = self._buffer  # the part ends in the last piece
        self._buffered -= size
        end = len(last) - self._buffered
        data, self._buffer = b"".join([*pieces, last[:end]]), [last[end:]]
        # If the sender disconnects now, this part is still committed, and nothing writes it later.
        with self._store.noting(self.job_id):
            await self._store.in_time(self._store_part(data))

    async def _store_part(self, data: bytes) -> None:
        async with self._lock:
            if not self._store.is_current(self):
                raise StateError(
                    Reason.STATE,
                    f"a newer upload of the {self.kind} of job {self.job_id} has replaced this one",
                    actual="replaced",
                )
            following = self.known.hash.copy()
            path = object_path(self.job_id, self.kind, self.known.generation, self.known.number)
            await asyncio.gather(asyncio.to_thread(following.update, data), self._store.put(path, data))
            try:
                await self._store.database.write(lambda session: self._commit(session, len(data), following.digest()))
            except (RefusedError, StateError):
                with contextlib.suppress(UnavailableError):  # the next upload's sweep deletes it otherwise
                    await self._store.delete(path)
                raise
            self.known = self.known.plus(len(data), following)

    async def _check_part(self, part: UploadPart, path: str) -> bool:
        """Read a stored part. False if the store says that it is missing, or if it differs from its record. Raises
        :class:`UnavailableError` if the store says neither."""
        following = self.known.hash.copy()
        for start in range(0, part.size, CHUNK):
            data = await self._store.get(path, start, min(CHUNK, part.size - start))
            if data is None or len(data) != min(CHUNK, part.size - start):
                return False
            await asyncio.to_thread(following.update, data)
        if part.prefix_sha256 and not hmac.compare_digest(following.digest(), part.prefix_sha256):
            return False
        self.known = self.known.plus(part.size, following)
        return True

    def _own(self, session: Session) -> ArtifactRow:
        row = session.get(ArtifactRow, (self.job_id, self.kind))
        if row is None or row.generation != self.known.generation:
            raise StateError(
                Reason.STATE, f"a newer upload of the {self.kind} of job {self.job_id} has replaced this one"
            )
        return row

    def _start(self, session: Session) -> None:
        self._right.check(session)
        begin_generation(session, self.job_id, self.kind, self.known.generation, self._store.now())

    def _cut(self, session: Session, first_lost: UploadPart) -> None:
        self._right.check(session)
        row = self._own(session)
        session.execute(
            delete(ArtifactPartRow).where(
                _recorded(self.job_id, self.kind), ArtifactPartRow.number >= first_lost.number
            )
        )
        row.committed = first_lost.offset
        row.complete = False
        row.sha256 = None

    def _commit(self, session: Session, size: int, prefix_sha256: bytes) -> None:
        self._right.check(session)
        row = self._own(session)
        if row.complete:
            raise StateError(
                Reason.EXISTS,
                f"the {self.kind} of job {self.job_id} is already complete",
                expected="no more data",
                actual=f"{size} bytes more",
                next_step="To replace it, upload it again from the start",
            )
        session.add(
            ArtifactPartRow(
                job_id=self.job_id,
                kind=self.kind,
                number=self.known.number,
                offset=self.known.size,
                size=size,
                prefix_sha256=prefix_sha256,
            )
        )
        row.committed = self.known.size + size
        row.complete = False
        row.sha256 = None
        row.updated_at = self._store.now()


def begin_generation(session: Session, job_id: str, kind: str, generation: str, now: int) -> None:
    """Forget the artifact's parts, so that an upload begins at its start."""
    session.execute(delete(ArtifactPartRow).where(_recorded(job_id, kind)))
    row = session.get(ArtifactRow, (job_id, kind))
    if row is None:
        row = ArtifactRow(job_id=job_id, kind=kind)
        session.add(row)
    row.generation = generation
    row.committed = 0
    row.complete = False
    row.sha256 = None
    row.updated_at = now


def _recorded(job_id: str, kind: str) -> ColumnElement[bool]:
    return and_(ArtifactPartRow.job_id == job_id, ArtifactPartRow.kind == kind)


def parts_of(session: Session, job_id: str, kind: str) -> tuple[str, list[UploadPart]]:
    """The generation and the recorded parts of an artifact."""
    row = session.get(ArtifactRow, (job_id, kind))
    query = select(ArtifactPartRow).where(_recorded(job_id, kind)).order_by(ArtifactPartRow.number)
    parts = [UploadPart(part.number, part.offset, part.size, part.prefix_sha256) for part in session.scalars(query)]
    return (row.generation if row else "", parts)


def mark_complete(session: Session, row: ArtifactRow, sha256: bytes) -> None:
    """A checkpoint gets into the job's record, so that it outlasts the database. Other artifacts get there with the
    job's next state."""
    row.complete = True
    row.sha256 = sha256
    if row.kind in CHECKPOINT_KINDS or row.kind in CHECKPOINT_PARTS:
        durable_objects.changed(session, durable_objects.JOB, row.job_id)


def state_of(session: Session, job_id: str, kind: str) -> ArtifactState:
    row = session.get(ArtifactRow, (job_id, kind))
    if row is None:
        return ArtifactState(job_id, kind, 0, False, b"")
    return ArtifactState(job_id, kind, row.committed, row.complete, row.sha256 or b"")


def object_path(job_id: str, kind: str, generation: str, number: int) -> str:
    return f"jobs/{job_id}/{kind}/{generation}/{number:08d}"


def _wrong_offset(job_id: str, kind: str, committed: int, offset: int) -> StateError:
    return StateError(
        Reason.STATE,
        f"the upload of the {kind} of job {job_id} can't continue from this offset",
        expected=committed,
        actual=offset,
        next_step="Continue from the committed offset, or start again from 0",
        details={"committed": str(committed)},
    )
