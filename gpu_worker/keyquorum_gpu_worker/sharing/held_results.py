"""Encrypts a job's result to the data's owners, who see it before the grantee (docs/spec/review.md).

The grantee knows the job's key and may work with the coordinator. So everything that the job chose, also its outcome
and its log, goes under a new key. The artifact's size depends only on the manifest and the grants.
"""

from __future__ import annotations

import hashlib
import io
import os
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final, cast

from keyquorum_core.datasets.review import HELD, HeldEnd, Reviewer, framed, make_lock, write_start
from keyquorum_core.errors import KeyquorumError, printable
from keyquorum_core.job.artifact import EncryptingWriter, binding, ciphertext_size
from keyquorum_core.job.bundle import BLOCK_BYTES, BundleLimits, bundle_size, write_bundle
from keyquorum_core.job.manifest import Manifest
from keyquorum_gpu_worker.jobs.outcome import JobOutcome
from keyquorum_gpu_worker.jobs.plaintext import EncryptedArtifact
from keyquorum_gpu_worker.keys import wipe

_LOG_BYTES: Final = 256 << 10
_HEADER_BYTES: Final = (3 << 20) + 4096  # what a result's bundle can have beyond the output limit
_ZEROS: Final = bytes(1 << 20)
_NOTICE: Final = b"The log is held with the result. `keyquorum job result` has it after the review.\n"
_Files = Mapping[str, tuple[Path, int, bool]]


def held_output_mib(manifest: Manifest, limits: Mapping[str, int] | None) -> int:
    """The most that a held result can carry. The result is padded to this size unless grants have ``limits``, so the
    GPUs' share of a machine does not count then."""
    return (manifest.resources.least if limits is None else manifest.resources).output_mib


class HeldResultWriter:
    """The held result of one attempt. Make it before the job starts; it then reserves its space in ``sink``.

    Otherwise the job could fill the disk, and tell one bit by whether a result arrives. Raises :class:`OSError`.
    """

    def __init__(
        self,
        job_id: str,
        manifest: Manifest,
        reviewers: Sequence[Reviewer],
        limits: Mapping[str, int] | None,
        sink: BinaryIO,
    ) -> None:
        self._job_id, self._sink = job_id, sink
        lock, self._key = make_lock(job_id, manifest.owner, reviewers)
        self._start = write_start(lock)
        self._room = (held_output_mib(manifest, limits) << 20) + _HEADER_BYTES
        if limits is not None:
            # Each other rank can have a file of each name: a header, and the rest of its last block.
            others = (manifest.options.nodes - 1) * len(limits) * 2 * BLOCK_BYTES
            self._room = min(self._room, bundle_size(limits.items()) + others)
        self._padded = 8 + HeldEnd.MAX_BYTES + _LOG_BYTES + self._room
        self._size = len(self._start) + ciphertext_size(self._padded)
        os.posix_fallocate(sink.fileno(), 0, self._size)

    def seal(self, end: JobOutcome, files: _Files) -> EncryptedArtifact:
        """Encrypt the files and the real end. Afterwards ``end`` is the same for every job."""
        try:
            try:
                self._write(end, files)
            except (KeyquorumError, OSError):  # the job can cause this, so it must look like any other end
                end.outcome, end.reason = "failed", "the job's output could not be read"
                self._write(end, {})
        finally:
            wipe(end.log)
            end.outcome, end.exit_code, end.reason, end.log = "completed", 0, HELD, bytearray(_NOTICE)
        self._sink.seek(0)
        return EncryptedArtifact(
            self._sink, self._size, hashlib.file_digest(cast(io.RawIOBase, self._sink), "sha256").digest()
        )

    def _write(self, end: JobOutcome, files: _Files) -> None:
        size = bundle_size((name, size) for name, (_, size, _) in files.items())
        if size > self._room:
            end.outcome, files, size = "output-too-large", {}, bundle_size(())
        reason = printable(end.reason).replace("\n", " ").replace("\t", " ")[:1024]
        front = framed(HeldEnd(end.outcome, end.exit_code, reason, size).payload())
        front += framed(bytes(end.log[-_LOG_BYTES:]))
        self._sink.seek(0)
        self._sink.write(self._start)
        with EncryptingWriter(self._key, self._sink, binding(self._job_id, "held", end.maker)) as writer:
            writer.write(front)
            write_bundle(
                [(name, size, partial(_open, path)) for name, (path, size, _) in files.items()],
                writer,
                limits=BundleLimits(max_files=max(1, len(files)), max_file_bytes=1 << 50, max_total_bytes=1 << 50),
            )
            for left in range(self._padded - len(front) - size, 0, -len(_ZEROS)):
                writer.write(_ZEROS[:left])
        self._sink.flush()


def _open(path: Path) -> BinaryIO:
    return os.fdopen(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC), "rb")
