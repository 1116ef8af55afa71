"""Outputs that jobs have stored, which have no name until their owner signs them (docs/spec/outputs.md).

The object ``jobs/JOB/outputs/DIGEST`` has an output's unsigned header. It is written before the output's blocks and
deleted after them, so no block is ever without an owner. The database has no part in this.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Final

from keyquorum_coordinator.data import catalogue
from keyquorum_coordinator.data.tables import DataSetRow
from keyquorum_coordinator.storage.database import Database
from keyquorum_coordinator.storage.objects import ObjectStorage, stored
from keyquorum_core.datasets.outputs import UnsignedHeader
from keyquorum_core.encoding.names import SHA256_HEX
from keyquorum_core.errors import Reason, RefusedError, StateError
from keyquorum_core.job.manifest import Manifest
from keyquorum_runtime.blocks.layout import BlockLayout

_OVERHEAD_BYTES: Final = 64 << 20
"""Room for tags and listings, in addition to twice the job's output limit."""


def stored_outputs(objects: ObjectStorage, job_id: str) -> list[str]:
    """The digests of a job's outputs. This blocks."""
    names = (path.rpartition("/")[2] for path in objects.paths(_folder(job_id)))
    return sorted(filter(SHA256_HEX.fullmatch, names))


def layout_of(header: UnsignedHeader) -> BlockLayout:
    return BlockLayout(header.digest, header.description.body_size, header.description.block_hash)


class StoredOutputs:
    """Callers check who may use which job. Every method raises ``STORAGE`` if the store fails."""

    def __init__(self, database: Database, objects: ObjectStorage) -> None:
        self._database = database
        self._objects = objects

    async def announce(self, header: UnsignedHeader, manifest: Manifest, job_id: str) -> None:
        """Enter an output, in place of an earlier attempt's output with its name. Raises ``TOO_LARGE``."""
        size = layout_of(header).body_size
        limit = (manifest.resources.output_mib << 21) + _OVERHEAD_BYTES
        if size > limit:
            raise RefusedError(
                Reason.TOO_LARGE, "the output is larger than the job allows", expected=limit, actual=size
            )
        for other in await self.headers(job_id):
            if other.description.name == header.description.name and other.digest != header.digest:
                await self._delete(job_id, other.digest)
        await stored(self._objects.put, _path(job_id, header.digest), header.payload())

    async def headers(self, job_id: str) -> list[UnsignedHeader]:
        """The unsigned headers of a job's outputs."""
        return [await self.header(job_id, digest) for digest in await stored(stored_outputs, self._objects, job_id)]

    async def header(self, job_id: str, digest: str) -> UnsignedHeader:
        """Raises ``NOT_FOUND`` unless the job has an output with this digest."""

        def read() -> bytes:
            try:
                if SHA256_HEX.fullmatch(digest):
                    return self._objects.get(_path(job_id, digest), 0, UnsignedHeader.MAX_BYTES)
            except FileNotFoundError:
                pass
            raise StateError(Reason.NOT_FOUND, f"job {job_id} has no such output", actual=digest[:64])

        header = await asyncio.to_thread(UnsignedHeader.parse, await stored(read))
        # Whoever can write to the store could otherwise let a worker write to any data set.
        if (header.digest, header.description.job) != (digest, job_id):
            raise RefusedError(Reason.DIGEST, f"the store has changed an output of job {job_id}")
        return header

    async def is_data_set(self, digest: str) -> bool:
        """Whether the owner has signed this output, so that its blocks no longer belong to the job."""
        return await self._database.read(lambda session: session.get(DataSetRow, digest) is not None)

    async def forget(self, job_id: str, digest: str) -> None:
        """Stop offering an output whose data set was removed."""
        await stored(self._objects.delete, [_path(job_id, digest)])

    async def delete_unsigned(self, job_id: str) -> None:
        """Delete the job's outputs. Those that have become data sets keep their blocks."""
        for digest in await stored(stored_outputs, self._objects, job_id):
            await self._delete(job_id, digest)

    async def _delete(self, job_id: str, digest: str) -> None:
        if not await self.is_data_set(digest):
            await stored(self._objects.clear, f"data/{digest}")
            if await self.is_data_set(digest):  # its owner has signed it meanwhile
                await self._database.write(partial(catalogue.mark, digest, False))
        await self.forget(job_id, digest)


def _folder(job_id: str) -> str:
    return f"jobs/{job_id}/outputs"


def _path(job_id: str, digest: str) -> str:
    return f"{_folder(job_id)}/{digest}"
