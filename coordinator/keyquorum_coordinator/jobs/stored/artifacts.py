"""Stores encrypted artifacts. Uploads can continue after a broken connection or a killed coordinator.

An upload is stored in parts of 8 MiB (the last one can be shorter), as objects
``jobs/<job>/<kind>/<generation>/<number>``. A part is recorded in the database only after it is stored, so every
recorded part exists. Objects without a record are deleted when the next upload begins. An upload from offset 0 begins a
new generation. A transfer needs memory for three parts.

The artifact ``folder`` has no parts. It refers to the bundle of another job, whose id is its ``generation``.
An artifact ``inputs`` or ``software`` without bytes refers in the same way to that of another job.

"The store has no such object" and "the store did not answer the question" are different: a record is only changed if
the store itself says that a part is missing.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterator
from itertools import islice
from typing import Any, Final

from sqlalchemy import ColumnElement, delete, select, update
from sqlalchemy.orm import Session

from keyquorum_coordinator.jobs.stored.uncommitted import touch
from keyquorum_coordinator.jobs.stored.uploads import (
    CHUNK,
    ArtifactState,
    KnownParts,
    Upload,
    UploadPart,
    WriteRight,
    object_path,
    parts_of,
    state_of,
)
from keyquorum_coordinator.storage.database import ArtifactPartRow, ArtifactRow, Database, JobRow
from keyquorum_coordinator.storage.objects import Objects, ObjectStorage, stored
from keyquorum_core.cache import Cache
from keyquorum_core.errors import RETRY_AFTER, MalformedError, Reason, StateError, UnavailableError
from keyquorum_core.job.attachments import APART_KINDS, SHARED_KIND
from keyquorum_core.job.live_artifacts import CHECKPOINT_KINDS
from keyquorum_core.job.ranks import RANK_KINDS
from keyquorum_core.times import duration

PART: Final = 8 << 20
KINDS: Final = ("bundle", "result", "log", SHARED_KIND, *APART_KINDS, *CHECKPOINT_KINDS)
_MAX_UPLOADS: Final = 32
_PARALLEL_READS: Final = 4
_MAX_KNOWN: Final = 256
_MAX_TROUBLES: Final = 4096
_ANSWER_SECONDS: Final = 60.0
"""How long a caller waits for the object store. The store may still carry out the request later."""


class ArtifactStore:
    """The artifacts of all jobs. Callers check who may read and write them."""

    def __init__(
        self,
        database: Database,
        objects: ObjectStorage,
        *,
        clock: Callable[[], float] = time.time,
        part_size: int = PART,
        on_bytes: Callable[[str, int], None] = lambda direction, count: None,
    ) -> None:
        self.database = database
        self.part_size = part_size
        self.failed_write = 0
        """The size of a write that the object store has refused. The health check repeats it, and resets this."""
        self.objects = objects
        self._clock = clock
        self.on_bytes = on_bytes
        self._uploads: dict[tuple[str, str], Upload] = {}
        self._known: Cache[tuple[str, str], KnownParts] = Cache(_MAX_KNOWN)
        self._troubles: Cache[str, str] = Cache(_MAX_TROUBLES)

    async def state(self, job_id: str, kind: str) -> ArtifactState:
        """The stored size and digest of an artifact. The size is 0 if there was no upload."""
        _check_kind(kind)
        return await self.database.read(lambda session: state_of(session, job_id, kind))

    def waits_for(self, job_id: str) -> str:
        """The reason why the job's last transfer through this coordinator failed. Empty if it did not fail."""
        return self._troubles.get(job_id, "")

    async def upload(self, job_id: str, kind: str, offset: int, right: WriteRight) -> Upload:
        """Begin an upload at offset 0, or continue at the committed offset. An older upload of the same artifact ends,
        because its connection may be broken.

        Raises :class:`StateError` (``STATE``) with the offset to continue from, :class:`UnavailableError` (``QUOTA``,
        ``STORAGE``), and what ``right.check`` raises.
        """
        _check_kind(kind)
        with self.noting(job_id):
            if kind in ("bundle", *APART_KINDS) and (offset or self.waits_for(job_id)):
                await self.database.write(lambda session: touch(session, job_id, self.now()))
            if len(self._uploads) >= _MAX_UPLOADS and (job_id, kind) not in self._uploads:
                raise UnavailableError(
                    Reason.QUOTA,
                    "too many uploads at the same time",
                    expected=f"at most {_MAX_UPLOADS}",
                    next_step="Try again later",
                    details={RETRY_AFTER: "1"},
                )
            older = self._uploads.get((job_id, kind))
            upload = self._uploads[job_id, kind] = Upload(self, job_id, kind, right, older)
            try:
                if older is not None:
                    # Wait until the older upload has committed, or dropped, the part it is storing. Otherwise the store
                    # could carry out its request later, at the place of a newer part.
                    await self.in_time(older.ended())
                    self._remember(older)
                await upload.begin(offset)
            except BaseException:
                upload.close()
                raise
            return upload

    async def end_upload(self, job_id: str, kind: str) -> None:
        """End the upload of this artifact, if there is one, and wait until it changes the store no more."""
        if (upload := self._uploads.pop((job_id, kind), None)) is not None:
            await upload.ended()

    async def share(self, job_id: str, owner: str, source: str) -> None:
        """Let a job use the bundle of the committed job ``source`` of the same owner. Raises :class:`StateError`."""
        own = select(JobRow.job_id).where(JobRow.job_id == source, JobRow.owner == owner, JobRow.opening.is_not(None))

        def work(session: Session) -> None:
            if session.scalar(own) is None or not state_of(session, source, "bundle").complete:
                raise StateError(
                    Reason.NOT_FOUND,
                    f"owner {owner} has no job {source} whose folder this job could use",
                    next_step="Submit the remaining indexes as a new array",
                )
            row = ArtifactRow(job_id=job_id, kind=SHARED_KIND, generation=source, committed=0, complete=True)
            row.updated_at = self.now()
            session.merge(row)

        await self.database.write(work)

    async def reuse(self, job_id: str, owner: str, kind: str, source: str) -> None:
        """Let a job use the artifact ``kind`` of the committed job ``source`` of the same owner, or check that it has
        its own. Raises :class:`StateError` (``NOT_FOUND``)."""
        own = select(JobRow.job_id).where(JobRow.job_id == source, JobRow.owner == owner, JobRow.opening.is_not(None))
        own = own.where(JobRow.deleted.is_(None))
        present = set(await self.in_time(self.paths(source, kind))) if source else set()

        def work(session: Session) -> bool:
            stored = session.get(ArtifactRow, (source or job_id, kind))
            if stored is None or not stored.complete or not stored.committed:
                return False
            if not source:
                return True
            if session.scalar(own) is None:
                return False
            generation, parts = parts_of(session, source, kind)
            if not present.issuperset(object_path(source, kind, generation, part.number) for part in parts):
                stored.complete = False  # so the owner's next job uploads it again
                return False
            row = ArtifactRow(job_id=job_id, kind=kind, generation=source, committed=0, complete=True)
            row.updated_at = self.now()
            session.merge(row)
            return True

        if not await self.database.write(work):
            raise StateError(
                Reason.NOT_FOUND,
                f"the store does not have the {kind} of job {source or job_id}",
                next_step="Submit the job again, which uploads these files",
            )

    async def source_of(self, job_id: str, kind: str) -> tuple[str, str]:
        """The job and the kind under which the bytes of an artifact are stored."""
        if kind == SHARED_KIND:
            source, _ = await self.database.read(lambda session: parts_of(session, job_id, kind))
            if source:
                return source, "bundle"
        if kind in APART_KINDS:
            query = select(ArtifactRow.generation).where(
                ArtifactRow.job_id == job_id, ArtifactRow.kind == kind, ArtifactRow.complete, ArtifactRow.committed == 0
            )
            return await self.database.read(lambda session: session.scalar(query)) or job_id, kind
        return job_id, kind

    async def download(self, job_id: str, kind: str, offset: int) -> AsyncGenerator[bytes]:
        """The complete artifact from ``offset`` on, in pieces of at most 1 MiB. Raises :class:`StateError`."""
        job_id, kind = await self.source_of(job_id, kind)
        _check_kind(kind)
        state, (generation, parts) = await self.database.read(
            lambda session: (state_of(session, job_id, kind), parts_of(session, job_id, kind))
        )
        if not state.complete:
            raise StateError(
                Reason.NOT_FOUND, f"the {kind} of job {job_id} is not complete", actual=f"{state.committed} bytes"
            )
        if offset > state.committed:
            raise MalformedError(
                Reason.MALFORMED, "the offset is past the end", expected=f"at most {state.committed}", actual=offset
            )

        async def read(part: UploadPart, start: int) -> bytes:
            size = min(CHUNK, part.size - start)
            with self.noting(job_id):
                data = await self.get(object_path(job_id, kind, generation, part.number), start, size)
            if data is None or len(data) != size:
                raise StateError(
                    Reason.ARTIFACT,
                    f"a part of the stored {kind} of job {job_id} is missing or damaged",
                    expected=f"{size} bytes",
                    actual="no object" if data is None else f"{len(data)} bytes",
                    next_step="Restore the artifact store from its backup, or submit the job again",
                )
            return data

        places = ((part, start) for part in parts for start in range(max(offset - part.offset, 0), part.size, CHUNK))
        reads = (asyncio.create_task(read(*each)) for each in places)
        running = deque(islice(reads, _PARALLEL_READS))
        try:
            while running:
                data = await running.popleft()
                running.extend(islice(reads, 1))
                self.on_bytes("download", len(data))
                yield data
        finally:
            for task in running:
                task.cancel()
            await asyncio.gather(*running, return_exceptions=True)

    async def remove(self, job_id: str, kind: str = "") -> None:
        """Delete one artifact of a job that has ended, or all of them."""

        def of(table: type[ArtifactRow | ArtifactPartRow]) -> ColumnElement[bool]:
            return (table.job_id == job_id) & table.kind.in_([kind] if kind else [*KINDS, *RANK_KINDS])

        def forget(session: Session) -> None:
            for table in (ArtifactPartRow, ArtifactRow):
                session.execute(delete(table).where(of(table)))

        withdraw = update(ArtifactRow).where(of(ArtifactRow)).values(complete=False)
        await self.database.write(lambda session: session.execute(withdraw))
        await self.in_time(self.sweep(job_id, kind, frozenset()))
        await self.database.write(forget)

    # -- for Upload ---------------------------------------------------------------------------------------------------

    async def get(self, path: str, offset: int, size: int) -> bytes | None:
        """Some bytes of an object; fewer if it ends early. None if the store says that it has no such object."""

        def read() -> bytes | None:
            try:
                return self.objects.get(path, offset, size)
            except FileNotFoundError:
                return None

        return await self.in_time(stored(read))

    async def put(self, path: str, data: bytes) -> None:
        try:
            await stored(self.objects.put, path, data)
        except UnavailableError:
            self.failed_write = max(self.failed_write, len(data))
            raise
        self.on_bytes("upload", len(data))

    async def delete(self, path: str) -> None:
        await stored(self.objects.delete, [path])

    async def paths(self, job_id: str, kind: str) -> list[str]:
        return await stored(self.objects.paths, f"jobs/{job_id}/{kind}")

    async def sweep(self, job_id: str, kind: str, keep: frozenset[str]) -> None:
        """Delete objects without a record. They are left by an older generation, or by a kill before the record."""
        if isinstance(self.objects, Objects):  # a sender could write its blocks afterwards, beyond every limit
            self.objects.end_urls(f"jobs/{job_id}/{kind}")
        stale = [path for path in await self.paths(job_id, kind) if path not in keep]
        if stale:
            await stored(self.objects.delete, stale)

    async def in_time[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Wait for ``work``, which continues if it takes too long, or if the caller stops waiting."""
        task = asyncio.ensure_future(work)
        task.add_done_callback(lambda done: done.cancelled() or done.exception())
        done, _ = await asyncio.wait({task}, timeout=_ANSWER_SECONDS)
        if not done:
            raise UnavailableError(
                Reason.STORAGE,
                "the coordinator's artifact store does not answer; data that was committed before is intact",
                expected=f"an answer within {duration(_ANSWER_SECONDS)}",
                next_step="Check the store, then continue from the committed offset",
            )
        return task.result()

    @contextlib.contextmanager
    def noting(self, job_id: str) -> Iterator[None]:
        """Remember for :meth:`waits_for` whether the block failed because something is not available."""
        try:
            yield
        except UnavailableError as error:
            self._troubles[job_id] = f"the coordinator's storage: {error.message}: {error.actual or error.expected}"
            raise
        self._troubles.pop(job_id, None)

    def now(self) -> int:
        return int(self._clock())

    def is_current(self, upload: Upload) -> bool:
        return self._uploads.get((upload.job_id, upload.kind)) is upload

    def known(self, job_id: str, kind: str) -> KnownParts | None:
        """The parts that this process has already stored or checked. It need not read them again."""
        return self._known.get((job_id, kind))

    def forget(self, upload: Upload) -> None:
        """Take note that an upload has ended."""
        if self.is_current(upload):
            del self._uploads[upload.job_id, upload.kind]
            self._remember(upload)

    def _remember(self, upload: Upload) -> None:
        if not upload.known.number:
            return
        self._known[upload.job_id, upload.kind] = upload.known


def _check_kind(kind: str) -> None:
    if kind not in KINDS and kind not in RANK_KINDS:
        raise MalformedError(Reason.MALFORMED, "unknown kind of artifact", expected=", ".join(KINDS), actual=kind[:16])
