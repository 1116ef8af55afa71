"""Uploads a job's checkpoints while it runs, and fetches the newest one before it starts."""

from __future__ import annotations

import asyncio
import hashlib
import io
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_core.job.live_artifacts import CHECKPOINT_KINDS
from keyquorum_gpu_worker.cluster.documents import JobDocuments
from keyquorum_gpu_worker.cluster.transfer import download_through, upload
from keyquorum_gpu_worker.jobs.attempt.context import Surroundings
from keyquorum_gpu_worker.jobs.attempt.snapshot import MAX_ENTRIES, CheckpointSnapshots, FilesChangedError, Listing
from keyquorum_gpu_worker.jobs.attempt.steps import TrainingSteps
from keyquorum_protos.v1 import coordinator_pb2 as pb

_LOOK_SECONDS: Final = 1.1  # the coordinator orders checkpoints by whole seconds
_SHORTEST_PAUSE: Final = 10.0
_LONGEST_PAUSE: Final = 900.0
_PAUSE_FACTOR: Final = 100  # encrypting checkpoints takes about 1 % of one CPU
_RESTLESS_TRIES: Final = 30
_ADVICE: Final = {
    Reason.BUNDLE: "a file's name is not allowed, or the files exceed output_mib",
    Reason.TOO_LARGE: f"it has more than {MAX_ENTRIES} files and folders, or is too large for the coordinator",
}


class _IncompleteStepError(FilesChangedError):
    """The job is in the middle of writing a step."""


class Checkpoints:
    """The checkpoints of one attempt. The coordinator reads the texts for ``tell``, so they name no files."""

    def __init__(
        self, around: Surroundings, documents: JobDocuments, snapshots: CheckpointSnapshots, tell: Callable[[str], None]
    ) -> None:
        self._with = around
        self._job_id = documents.job_id
        self._until = documents.manifest.not_after
        self._snapshots = snapshots
        self._tell = tell
        self._saved: Listing = {}
        self._steps = TrainingSteps()
        self._kinds: tuple[str, ...] = CHECKPOINT_KINDS
        self._seat = ""
        self._kept = ""  # the artifact with the last good checkpoint
        self._count = 0
        self._cpu_seconds = 0.0

    async def restore(self, stored: Sequence[pb.ArtifactState], user: int | None) -> bool:
        """Unpack the first of these that is a checkpoint of this job. Returns whether there was one.

        Raises :class:`UnavailableError`."""
        for each in [each for each in stored[:2] if each.kind in CHECKPOINT_KINDS]:
            try:
                self._saved = await download_through(
                    self._with.link,
                    self._job_id,
                    each.kind,
                    each.size,
                    each.sha256,
                    lambda source: self._snapshots.restore(source, user),
                    until=self._until,
                    waits=self._waits,
                )
            except UnavailableError:
                raise
            except KeyquorumError as error:
                self._tell(f"a stored checkpoint was refused: {error.reason}")
            else:
                self._kept = each.kind
                self._tell("continues from a checkpoint")
                return True
        return False

    async def keep_saving(self, spool: Path) -> None:
        """Save the folder whenever it has changed, until this is cancelled. Errors never end the job."""
        due, restless = 0.0, 0
        while True:
            await asyncio.sleep(_LOOK_SECONDS)
            if not await self._wanted(due):
                continue
            self._cpu_seconds = pause = 0.0
            try:
                if await self._save_once(spool):
                    pause, restless = _SHORTEST_PAUSE, 0
            except FilesChangedError as error:
                restless += 1
                if restless == _RESTLESS_TRIES and isinstance(error, _IncompleteStepError):
                    self._tell("the checkpoint waits until the program has written all files of its newest step")
                elif restless == _RESTLESS_TRIES:
                    self._tell("checkpoint not saved: its files keep changing. Write NAME.tmp, then rename it")
            except KeyquorumError as error:
                pause = _SHORTEST_PAUSE
                self._tell(f"checkpoint not saved: {_ADVICE.get(error.reason, error.reason)}")
            except OSError as error:
                pause = _SHORTEST_PAUSE
                self._tell(f"checkpoint not saved: {error.strerror}")
            due = time.monotonic() + min(_LONGEST_PAUSE, max(pause, _PAUSE_FACTOR * self._cpu_seconds))

    async def _wanted(self, due: float) -> bool:
        return time.monotonic() >= due or self._with.draining()

    async def _save_once(self, spool: Path) -> bool:
        with tempfile.TemporaryFile(dir=spool) as file:
            stored = await self._store(file)
        if stored is not None:
            self._keep(*stored)
        return stored is not None

    async def _store(self, file: io.BufferedRandom) -> tuple[Listing, str] | None:
        """Upload a snapshot. Returns its listing and its artifact."""
        sealing = asyncio.get_running_loop().run_in_executor(None, self._seal, file)
        try:
            sealed = await asyncio.shield(sealing)
        except asyncio.CancelledError:  # the thread must not outlive the job's folder
            self._snapshots.ended.set()
            await asyncio.gather(sealing, return_exceptions=True)
            raise
        if sealed is None:
            return None
        listing, size, sha256 = sealed
        kind = next(each for each in self._kinds if each != self._kept)
        link = self._with.link
        await upload(
            link, self._job_id, kind, file, size, sha256, until=self._until, waits=self._waits, seat=self._seat
        )
        return listing, kind

    def _keep(self, listing: Listing, kind: str) -> None:
        self._saved, self._kept = listing, kind
        self._count += 1
        self._tell(
            f"checkpoint {self._count} saved" + (", without links and special files" * bool(self._snapshots.left_out))
        )

    def _snapshot(self, file: io.BufferedRandom) -> Listing | None:
        """None if there is nothing new. An empty folder replaces no checkpoint: the job may be writing the next."""
        listing = self._snapshots.listing()
        if listing in ({}, self._saved):
            return None
        self._require_complete_steps(listing)
        return self._snapshots.seal(file, listing)

    def _require_complete_steps(self, listing: Listing) -> None:
        if not self._steps.are_complete({path: stamp.size for path, stamp in listing.items()}):
            raise _IncompleteStepError

    def _seal(self, file: io.BufferedRandom) -> tuple[Listing, int, bytes] | None:
        began = time.thread_time()
        try:
            listing, size = self._snapshot(file), file.tell()
            if listing is None:
                return None
            file.seek(0)
            return listing, size, hashlib.file_digest(file, "sha256").digest()
        finally:
            self._cpu_seconds = time.thread_time() - began

    def _waits(self, error: KeyquorumError) -> None:
        self._tell(f"the checkpoint waits: {error.reason}: {error.message}")
