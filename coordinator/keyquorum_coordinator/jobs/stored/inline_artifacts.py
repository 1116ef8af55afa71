"""Small artifacts, which travel inside the calls that hand a job on.

They are stored like any other artifact, as one part, so every coordinator and every caller can also read them in the
usual way. The object is stored first. Its record is a part of the transaction that changes the job's state.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping
from typing import Final

from sqlalchemy.orm import Session

from keyquorum_coordinator.jobs.stored.artifacts import ArtifactStore
from keyquorum_coordinator.jobs.stored.uncommitted import touch
from keyquorum_coordinator.jobs.stored.uploads import ArtifactState, object_path
from keyquorum_coordinator.storage.database import ArtifactPartRow, ArtifactRow
from keyquorum_coordinator.storage.plain_sql import SqlTransaction, within
from keyquorum_coordinator.storage.rows import add_row
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, UnavailableError
from keyquorum_core.job.manifest import SMALL_BYTES
from keyquorum_runtime.waiting import to_the_end

_READ_SECONDS: Final = 1.0
_SMALL: Final = (
    'SELECT kind, generation, "committed" FROM artifacts WHERE job_id = ? AND complete AND "committed" BETWEEN 1 AND ?'
)

Places = Mapping[str, tuple[str, int]]
"""The path and the size of each kind's object."""


def states_of(job_id: str, small: Mapping[str, bytes]) -> dict[str, ArtifactState]:
    """The states that these artifacts have once they are stored. Raises :class:`MalformedError` for a wrong size."""
    for kind, data in small.items():
        if not 0 < len(data) <= SMALL_BYTES:
            raise MalformedError(
                Reason.TOO_LARGE if data else Reason.MALFORMED,
                f"this {kind} cannot be a part of the call",
                expected=f"1 to {SMALL_BYTES} bytes",
                actual=len(data),
                next_step="Upload it",
            )
    return {k: ArtifactState(job_id, k, len(data), True, hashlib.sha256(data).digest()) for k, data in small.items()}


async def store_with[T](
    store: ArtifactStore,
    job_id: str,
    small: Mapping[str, bytes],
    change: Callable[[Callable[[Session], None]], Awaitable[T]],
) -> T:
    """Store the objects, and run ``change``. It gets the function that records them, and calls it in a transaction that
    has checked the caller's right to write. Objects that no record names afterwards are deleted."""

    async def work() -> T:
        async with _storing(store, job_id, small) as record:
            return await change(record)

    # By hanging up before the record, a caller could fill the store with objects that no limit counts.
    return await to_the_end(work())


@contextlib.asynccontextmanager
async def _storing(
    store: ArtifactStore, job_id: str, small: Mapping[str, bytes]
) -> AsyncIterator[Callable[[Session], None]]:
    states, generation = states_of(job_id, small), secrets.token_hex(16)
    paths = {kind: object_path(job_id, kind, generation, 0) for kind in small}
    replaced: list[str] | None = None

    def record(session: Session) -> None:
        nonlocal replaced
        replaced = _record(session, job_id, states.values(), generation, store.now()) if small else []

    async def put() -> None:
        if "bundle" in small and store.waits_for(job_id):
            await store.database.write(lambda session: touch(session, job_id, store.now()))
        for kind in small:
            await store.end_upload(job_id, kind)
        await asyncio.gather(*(store.put(paths[kind], data) for kind, data in small.items()))

    async def discard() -> None:
        with contextlib.suppress(UnavailableError):  # they are deleted with the job otherwise
            for path in paths.values():
                await store.in_time(store.delete(path))

    if small:
        with store.noting(job_id):
            await store.in_time(put())
    try:
        yield record
    except KeyquorumError as error:
        if replaced is None or not isinstance(error, UnavailableError):  # otherwise the record may be stored
            await discard()
        raise
    if replaced is None:  # the same call came twice, and the other one was faster
        await discard()
    for kind in replaced or ():
        with contextlib.suppress(UnavailableError):
            await store.in_time(store.sweep(job_id, kind, frozenset({paths[kind]})))


def _record(session: Session, job_id: str, states: Collection[ArtifactState], generation: str, now: int) -> list[str]:
    """Returns the kinds that had an earlier upload."""
    database = within(session)
    replaced = []
    for each in states:
        database.execute("DELETE FROM artifact_parts WHERE job_id = ? AND kind = ?", (job_id, each.kind))
        if database.execute("DELETE FROM artifacts WHERE job_id = ? AND kind = ?", (job_id, each.kind)).rowcount:
            replaced.append(each.kind)
        key = {"job_id": job_id, "kind": each.kind}
        add_row(
            database,
            ArtifactRow,
            **key,
            generation=generation,
            committed=each.committed,
            complete=True,
            sha256=each.sha256,
            updated_at=now,
        )
        add_row(database, ArtifactPartRow, **key, number=0, offset=0, size=each.committed, prefix_sha256=each.sha256)
    return replaced


def places_of(database: SqlTransaction, job_id: str, kinds: Collection[str]) -> Places:
    """Where those of these artifacts are that are complete and small."""
    rows = database.execute(_SMALL, (job_id, SMALL_BYTES)).fetchall()
    return {kind: (object_path(job_id, kind, generation, 0), size) for kind, generation, size in rows if kind in kinds}


async def read_small(store: ArtifactStore, places: Places) -> dict[str, bytes]:
    """The artifacts that the store gives at once. The caller downloads the others, and so learns what is wrong."""
    found: dict[str, bytes] = {}

    async def read(kind: str, path: str, size: int) -> None:
        with contextlib.suppress(UnavailableError, TimeoutError):
            async with asyncio.timeout(_READ_SECONDS):
                data = await store.get(path, 0, size)
            if data is not None and len(data) == size:
                store.on_bytes("download", size)
                found[kind] = data

    await asyncio.gather(*(read(kind, *place) for kind, place in places.items()))
    return found
