"""Artifacts whose blocks go directly to and from the object store (docs/spec/data-store.md).

The blocks are the parts of :mod:`~keyquorum_coordinator.jobs.stored.artifacts`, so a stream can continue or read what
began here. The coordinator does not hash them: their readers check the digest that the sender has signed.
"""

from __future__ import annotations

import secrets
from typing import Final

from sqlalchemy import select
from sqlalchemy.orm import Session

from keyquorum_coordinator.jobs.stored.artifacts import ArtifactStore
from keyquorum_coordinator.jobs.stored.uploads import (
    ArtifactState,
    UploadPart,
    WriteRight,
    begin_generation,
    mark_complete,
    object_path,
    state_of,
)
from keyquorum_coordinator.storage.database import ArtifactPartRow, ArtifactRow
from keyquorum_coordinator.storage.objects import stored
from keyquorum_core.datasets.body import BLOCK_BYTES
from keyquorum_core.errors import MalformedError, Reason, RefusedError, StateError
from keyquorum_protos.v1 import coordinator_pb2 as pb

_URLS: Final = 32


async def place(
    store: ArtifactStore, request: pb.PlaceBlocksRequest, right: WriteRight
) -> tuple[pb.BlockPlaces, ArtifactState]:
    """Begin an upload, or record its blocks. Returns the URLs of the next ones; none if the store cannot sign them."""
    job, kind, count = request.job_id, request.kind, -(-request.size // BLOCK_BYTES)
    if not 0 < request.size <= right.max_bytes:
        message = f"the {kind} of job {job} is too large, or empty"
        raise RefusedError(Reason.TOO_LARGE, message, expected=f"1…{right.max_bytes} bytes", actual=request.size)
    if request.stored > count or len(request.sha256) != (32 if request.stored == count else 0):
        raise MalformedError(Reason.MALFORMED, "the last block must come with the digest, and no block after it")
    generation = request.generation
    if not generation:
        generation = secrets.token_hex(16)
        if not await stored(store.objects.signed_url, object_path(job, kind, generation, 0), write=True):
            return pb.BlockPlaces(), await store.state(job, kind)

        def begin(session: Session) -> None:
            right.check(session)
            begin_generation(session, job, kind, generation, store.now())

        await store.database.write(begin)
        await store.in_time(store.sweep(job, kind, frozenset()))

    def record(session: Session) -> tuple[int, ArtifactState]:
        row = _open_row(session, job, kind, generation, right)
        before, (first, rest) = row.committed, divmod(row.committed, BLOCK_BYTES)
        # Each block costs a row, and a caller can claim any number of them.
        if rest or request.stored > first + _URLS:
            raise StateError(Reason.STATE, f"these blocks do not continue the {kind} of job {job}", expected=first)
        for number in range(first, request.stored):
            part = _part(number, request.size)
            session.add(
                ArtifactPartRow(
                    job_id=job, kind=kind, number=number, offset=part.offset, size=part.size, prefix_sha256=b""
                )
            )
            row.committed += part.size
        row.updated_at = store.now()
        return row.committed - before, state_of(session, job, kind)

    added, state = await store.database.write(record)
    store.on_bytes("upload", added)
    if request.sha256:
        return pb.BlockPlaces(), await _finish(store, request, generation, right)
    following = [_part(number, request.size) for number in range(request.stored, min(count, request.stored + _URLS))]
    return await _signed(store, job, kind, generation, following, write=True), state


async def locate(store: ArtifactStore, job: str, kind: str, offset: int) -> pb.BlockPlaces:
    """The URLs of some blocks of a complete artifact, from the one that has ``offset``."""
    job, kind = await store.source_of(job, kind)

    def following(session: Session) -> tuple[str, list[UploadPart]]:
        row = session.get(ArtifactRow, (job, kind))
        if row is None or not row.complete or offset >= row.committed:
            raise StateError(Reason.NOT_FOUND, f"the {kind} of job {job} is not complete, or ends before this offset")
        each = ArtifactPartRow
        query = select(each).where(each.job_id == job, each.kind == kind, each.offset + each.size > offset)
        rows = session.scalars(query.order_by(each.number).limit(_URLS))
        return row.generation, [UploadPart(part.number, part.offset, part.size, b"") for part in rows]

    generation, parts = await store.database.read(following)
    places = await _signed(store, job, kind, generation, parts, write=False)
    store.on_bytes("download", sum(each.size for each in places.blocks))
    return places


def _part(number: int, size: int) -> UploadPart:
    return UploadPart(number, number * BLOCK_BYTES, min(BLOCK_BYTES, size - number * BLOCK_BYTES), b"")


def _open_row(session: Session, job: str, kind: str, generation: str, right: WriteRight) -> ArtifactRow:
    right.check(session)
    row = session.get(ArtifactRow, (job, kind))
    if row is None or row.generation != generation or row.complete:
        raise StateError(Reason.STATE, f"this upload of the {kind} of job {job} has ended, or a newer one replaced it")
    return row


async def _finish(
    store: ArtifactStore, request: pb.PlaceBlocksRequest, generation: str, right: WriteRight
) -> ArtifactState:
    job, kind = request.job_id, request.kind
    sizes = await store.in_time(stored(store.objects.sizes, f"jobs/{job}/{kind}"))
    for number in range(request.stored):
        # A store takes an object of any size through a signed URL, so the limit is checked here.
        if sizes.get(object_path(job, kind, generation, number)) != _part(number, request.size).size:
            raise StateError(Reason.NOT_FOUND, f"the store lacks block {number} of the {kind} of job {job}")

    def work(session: Session) -> ArtifactState:
        row = _open_row(session, job, kind, generation, right)
        if row.committed != request.size:
            raise RefusedError(Reason.DIGEST, f"the stored {kind} of job {job} has another size", actual=row.committed)
        mark_complete(session, row, request.sha256)
        return state_of(session, job, kind)

    return await store.database.write(work)


async def _signed(
    store: ArtifactStore, job: str, kind: str, generation: str, parts: list[UploadPart], *, write: bool
) -> pb.BlockPlaces:
    def work() -> pb.BlockPlaces:
        places = pb.BlockPlaces(folder=object_path(job, kind, generation, 0).rpartition("/")[0])
        for part in parts:
            url = store.objects.signed_url(object_path(job, kind, generation, part.number), write=write)
            if not url:
                return pb.BlockPlaces()
            places.blocks.add(number=part.number, offset=part.offset, size=part.size, url=url)
        return places

    return await stored(work)
