"""Finds the bundle with a job's files: its own, or the one that the jobs of an array share (docs/spec/bundle.md)."""

from __future__ import annotations

import asyncio
import io
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from typing import Final

from keyquorum_core.derivation import DerivedKey
from keyquorum_core.encoding.streams import ByteSource
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.job.artifact import DecryptingReader, binding
from keyquorum_core.job.attachments import NO_DIGEST, SHARED, SHARED_KIND, SharedBundle, StoredPart
from keyquorum_core.job.bundle import BundleLimits, read_bundle
from keyquorum_core.job.private import MAX_PRIVATE, find_private, reveal
from keyquorum_gpu_worker.cluster.connection import CoordinatorLink
from keyquorum_gpu_worker.cluster.documents import JobDocuments
from keyquorum_gpu_worker.cluster.transfer import download_through
from keyquorum_runtime.caller.transfer import Waits

_AT_ONCE: Final = 8 << 10  # to start a thread takes longer than to unpack so few bytes
_REFERENCE: Final = BundleLimits(max_files=2, max_file_bytes=MAX_PRIVATE)


@dataclass(frozen=True, slots=True)
class StoredBundle:
    """An encrypted bundle at the coordinator. ``bound`` is its associated data."""

    documents: JobDocuments
    kind: str
    size: int
    sha256: str
    key: bytes = field(repr=False)
    bound: bytes

    async def read[T](self, link: CoordinatorLink, consume: Callable[[bytes, ByteSource, bytes], T], waits: Waits) -> T:
        """Run ``consume(key, ciphertext, bound)`` during the download. Raises as :func:`download_through`."""
        if self.kind == "bundle" and 0 < len(self.documents.bundle) == self.size:
            if self.size <= _AT_ONCE:
                return consume(self.key, io.BytesIO(self.documents.bundle), self.bound)
            with ThreadPoolExecutor(1) as thread:  # even if this is cancelled, the thread ends before the job's folder
                reading = thread.submit(consume, self.key, io.BytesIO(self.documents.bundle), self.bound)
                return await asyncio.wrap_future(reading)
        return await download_through(
            link,
            self.documents.job_id,
            self.kind,
            self.size,
            bytes.fromhex(self.sha256),
            lambda source: consume(self.key, source, self.bound),
            until=self.documents.manifest.not_after,
            waits=waits,
        )


def _own_bundle(documents: JobDocuments, key: DerivedKey) -> StoredBundle:
    opening, bound = documents.opening, binding(documents.job_id, "bundle")
    return StoredBundle(
        documents, "bundle", opening.bundle_size, opening.bundle_sha256, key.purpose_key("bundle"), bound
    )


async def revealed(link: CoordinatorLink, documents: JobDocuments, key: DerivedKey, waits: Waits) -> JobDocuments:
    """The documents with the whole manifest. Raises :class:`KeyquorumError`."""
    if not documents.manifest.options.private:
        return documents
    part = await _own_bundle(documents, key).read(link, find_private, waits)
    return replace(documents, manifest=reveal(documents.manifest, part))


async def find_bundle(link: CoordinatorLink, documents: JobDocuments, key: DerivedKey, waits: Waits) -> StoredBundle:
    """The caller must compare the files with the job's own manifest. Raises :class:`KeyquorumError`."""
    own = _own_bundle(documents, key)
    other = documents.manifest.options.folder_of
    if not other:
        return own
    shared = await own.read(link, _reference, waits)
    return StoredBundle(documents, SHARED_KIND, shared.size, shared.sha256, shared.key, binding(other, "bundle"))


def stored_apart(documents: JobDocuments, parts: Mapping[str, StoredPart]) -> list[StoredBundle]:
    """The artifacts with the files that are not in the bundle. The caller must compare them with the manifest."""
    sources = documents.manifest.options.apart
    return [
        StoredBundle(
            documents, kind, part.size, NO_DIGEST.hex(), part.key, binding(sources[kind] or documents.job_id, kind)
        )
        for kind, part in parts.items()
    ]


def _reference(key: bytes, source: ByteSource, bound: bytes) -> SharedBundle:
    with DecryptingReader(key, source, bound) as reader:
        files = {file.name: file.reader.readall() for file in read_bundle(reader, _REFERENCE)}
    if SHARED not in files:
        raise RefusedError(Reason.BUNDLE, "the job uses the folder of another job, but lacks its key", expected=SHARED)
    return SharedBundle.parse(files[SHARED])
