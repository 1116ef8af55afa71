"""The blocks of software in the object store, and how long they stay.

The store itself records which blocks exist. A block stays while a *list* with it is in use: by a job that is not
deleted, by a service in force, or by a *claim*, which covers the time from an upload's start to its job's commit.
Every method raises :class:`UnavailableError` (``STORAGE``) if the store fails.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Final
from weakref import WeakValueDictionary

from sqlalchemy import select
from sqlalchemy.orm import Session

from keyquorum_coordinator.services.tables import ServiceRow
from keyquorum_coordinator.storage.database import ArtifactRow, Database, JobRow
from keyquorum_coordinator.storage.objects import ObjectStorage, stored
from keyquorum_core.cache import Cache
from keyquorum_core.datasets.body import BLOCK_BYTES
from keyquorum_core.datasets.software import (
    MAX_LIST_BYTES,
    WRAPPED_SECRET_BYTES,
    block_path,
    digest_of,
    list_id,
    list_path,
    owner_folder,
    read_block_list,
)
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError, StateError
from keyquorum_core.job.manifest import peek_manifest
from keyquorum_runtime.system.logs import logger

CLAIM_SECONDS: Final = 3 * 86400
USE_KIND: Final = "blocks"
"""The kind of a job's artifact without bytes, whose ``generation`` is the id of the job's list."""
_MOST_CLAIMS: Final = 1000
_MOST_BLOCKS: Final = 1_000_000
_EVERY_SECONDS: Final = 300.0
_CLAIM: Final = re.compile(r"/claims/([0-9a-f]{32})-([0-9]{1,12})\Z")


class SoftwareStore:
    """``quota`` is in bytes for each owner. Callers check who may read and write."""

    def __init__(self, database: Database, objects: ObjectStorage, quota: int, clock: Callable[[], float]) -> None:
        self._database = database
        self._objects = objects
        self._quota = quota
        self._clock = clock
        self._lists: Cache[str, dict[bytes, int]] = Cache(32)
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def reserve(self, owner: str, data: bytes) -> list[bytes]:
        """Claim the blocks of a list, and return the digests of those to upload. Raises ``TOO_LARGE``."""
        sizes, listed, folder = read_block_list(data), list_id(data), owner_folder(owner)
        async with self._lock(folder):
            try:
                present = await self._require_room(owner, sizes)
            except RefusedError:
                await self._sweep(folder)
                present = await self._require_room(owner, sizes)
            # Rounded, so that repeated calls write the same claim.
            until = (int(self._clock()) + CLAIM_SECONDS) // 3600 * 3600
            await stored(self._objects.put, f"{folder}/claims/{listed}-{until}", b"claim")  # for programs
            await stored(self._objects.put, list_path(owner, listed), data)
            missing = [digest for digest, size in sizes.items() if present.get(block_path(owner, digest)) != size]
            for digest in missing:
                # With a wrong size in its list, a member could otherwise delete a block that a service needs.
                if block_path(owner, digest) in present and await self._sound_block(owner, digest):
                    raise MalformedError(Reason.MALFORMED, "the list has a wrong size for a stored block")
            await self._delete(present.keys() & {block_path(owner, digest) for digest in missing})
        return missing

    async def _require_room(self, owner: str, sizes: dict[bytes, int]) -> dict[str, int]:
        """Returns the size of each stored block. Blocks that other uploads have claimed count too."""
        folder = owner_folder(owner)
        present = await stored(self._objects.sizes, f"{folder}/blocks")
        claimed = set((await self._claims(folder)).values())
        planned = dict(sizes)
        for listed in claimed:
            planned |= await self._sizes(list_path(owner, listed))
        counted = {block_path(owner, digest): size for digest, size in planned.items()} | present
        if sum(counted.values()) > self._quota or len(counted) > _MOST_BLOCKS or len(claimed) >= _MOST_CLAIMS:
            raise RefusedError(
                Reason.TOO_LARGE,  # a submit would wait for a QUOTA to pass
                f"{owner} would store too much software",
                expected=f"at most {self._quota} bytes, {_MOST_BLOCKS} blocks and {_MOST_CLAIMS} unfinished uploads",
                actual=f"{sum(counted.values())} bytes, {len(counted)} blocks and {len(claimed) + 1} uploads",
                next_step="Delete old jobs and revoke unused services, or ask the coordinator's admin to raise "
                "max_software_gib_per_owner.",
            )
        return present

    async def require_complete(self, owner: str, listed: str) -> None:
        """Raises :class:`StateError` (``NOT_FOUND``) unless the store has a list and all its blocks."""
        self._lists.pop(list_path(owner, listed), None)
        sizes = await self._sizes(list_path(owner, listed))
        present = await stored(self._objects.sizes, f"{owner_folder(owner)}/blocks")
        if not sizes or any(present.get(block_path(owner, digest)) != size for digest, size in sizes.items()):
            raise _lacking()

    async def keep_for_job(self, owner: str, listed: str, job_id: str) -> None:
        """Keep the blocks as long as this job. Raises as :meth:`require_complete`."""
        use = ArtifactRow(job_id=job_id, kind=USE_KIND, generation=listed, committed=0, complete=True)
        use.updated_at = int(self._clock())
        async with self._lock(owner_folder(owner)):
            await self._database.write(lambda session: session.merge(use))
            await self.require_complete(owner, listed)

    async def end_claims(self, owner: str, listed: str) -> None:
        """Call this when the record of a job or service with this list is stored. Otherwise the claims expire."""
        with suppress(KeyquorumError):
            claims = await self._claims(owner_folder(owner))
            await self._delete(path for path, claimed in claims.items() if claimed == listed)

    async def size_of(self, owner: str, listed: str, digest: bytes) -> int:
        """Raises :class:`StateError` (``NOT_FOUND``) unless the owner has this list, and the list has this block."""
        size = (await self._sizes(list_path(owner, listed))).get(digest)
        if size is None:
            raise _lacking()
        return size

    async def url(self, owner: str, digest: bytes, *, write: bool) -> str:
        """Empty if the store signs no URLs."""
        path = block_path(owner, digest)
        if write and await stored(self._objects.exists, path):  # the store would take any bytes in its place
            return ""
        return await stored(self._objects.signed_url, path, write=write)

    async def write(self, owner: str, digest: bytes, data: bytes) -> None:
        """Raises :class:`RefusedError` (``DIGEST``)."""
        if await asyncio.to_thread(digest_of, data) != digest:
            raise RefusedError(Reason.DIGEST, "the block has another digest", expected=digest.hex())
        await stored(self._objects.put, block_path(owner, digest), data)

    async def read(self, owner: str, digest: bytes, size: int) -> bytes:
        """Raises :class:`StateError` (``NOT_FOUND``). A damaged block is deleted, so that the next submit sends it."""
        data = await self._sound_block(owner, digest)
        if len(data) != size:
            raise _lacking()
        return data

    async def _sound_block(self, owner: str, digest: bytes) -> bytes:
        """Empty if the block is missing, or was damaged and is now deleted."""
        path = block_path(owner, digest)
        data = await self._get(path, BLOCK_BYTES + 1)
        if await asyncio.to_thread(digest_of, data) == digest:
            return data
        await self._delete([path] if data else [])
        return b""

    async def secret(self, owner: str, key_id: str) -> bytes:
        return await self._get(f"{owner_folder(owner)}/secrets/{key_id.encode().hex()}", WRAPPED_SECRET_BYTES)

    async def put_secret(self, owner: str, key_id: str, wrapped: bytes) -> None:
        await stored(self._objects.put, f"{owner_folder(owner)}/secrets/{key_id.encode().hex()}", wrapped)

    async def run(self, *conditions: Callable[[], Awaitable[None]]) -> None:
        """Sweep regularly, each time after the ``conditions`` have returned. Runs until it is cancelled."""
        while True:
            await asyncio.sleep(_EVERY_SECONDS)
            for condition in conditions:
                await condition()
            try:
                await self.sweep()
            except KeyquorumError as error:
                logger().error("retention.delayed", reason=str(error.reason), message=error.message)

    async def sweep(self) -> None:
        """Delete the blocks that nothing uses."""
        for name in await stored(self._objects.folders, "software"):
            async with self._lock(folder := f"software/{name}"):
                await self._sweep(folder)

    async def _sweep(self, folder: str) -> None:
        lists = set(await stored(self._objects.paths, f"{folder}/lists"))
        if lists <= await self._in_use(folder):
            return
        unused = set(await stored(self._objects.paths, f"{folder}/blocks"))
        kept: set[str] = set()
        # Another coordinator may take a claim at any time, so the last look comes just before the deletion.
        while further := await self._in_use(folder) - kept:
            kept |= further
            for path in further:
                unused -= {f"{folder}/blocks/{digest.hex()}" for digest in await self._sizes(path)}
        await self._delete(unused)
        await self._delete(lists - kept)  # last, so that the next sweep completes an interrupted one

    async def _in_use(self, folder: str) -> set[str]:
        """The paths of the lists in use. The claims come first, because a commit replaces them with a row."""
        claimed = (await self._claims(folder)).values()
        used = await self._database.read(partial(_used_lists, folder, int(self._clock())))
        return {f"{folder}/lists/{listed}" for listed in (*claimed, *used)}

    async def _claims(self, folder: str) -> dict[str, str]:
        """The list of each claim, by the claim's path. Expired claims are deleted."""
        claims = {path: _CLAIM.search(path) for path in await stored(self._objects.paths, f"{folder}/claims")}
        valid = {path: claim[1] for path, claim in claims.items() if claim and int(claim[2]) > self._clock()}
        await self._delete(claims.keys() - valid.keys())
        return valid

    async def _sizes(self, path: str) -> dict[bytes, int]:
        """The blocks of a list. Empty if it is missing or damaged."""
        if (known := self._lists.get(path)) is not None:
            return known
        data = await self._get(path, MAX_LIST_BYTES)
        if path.endswith(f"/{list_id(data)}"):
            with suppress(MalformedError):
                self._lists[path] = sizes = read_block_list(data)
                return sizes
        return {}

    async def _get(self, path: str, most: int) -> bytes:
        def read() -> bytes:
            try:
                return self._objects.get(path, 0, most)
            except FileNotFoundError:
                return b""

        return await stored(read)

    async def _delete(self, paths: Iterable[str]) -> None:
        if listed := sorted(paths):
            await stored(self._objects.delete, listed)
        for path in listed:
            self._lists.pop(path, None)

    def _lock(self, folder: str) -> asyncio.Lock:
        return self._locks.setdefault(folder, asyncio.Lock())


def _used_lists(folder: str, now: int, session: Session) -> set[str]:
    owners = session.scalars(select(JobRow.owner).distinct().union(select(ServiceRow.owner)))
    owner = next((name for name in owners if owner_folder(name) == folder), None)
    jobs = select(ArtifactRow.generation).join(JobRow).where(ArtifactRow.kind == USE_KIND, JobRow.owner == owner)
    services = select(ServiceRow.manifest).filter_by(owner=owner, revoked=False).where(ServiceRow.not_after > now)
    of_services = {peek_manifest(manifest).options.blocks for manifest in session.scalars(services)}
    return {*session.scalars(jobs.distinct()), *of_services} - {""}


def _lacking() -> StateError:
    return StateError(
        Reason.NOT_FOUND,
        "the store lacks a block of the job's packages or image",
        next_step="Submit the job again, or update the service. That uploads only what is missing.",
    )
