"""Uploads a job's checkpoints while it runs, and fetches the newest one before it starts.

Invariant: a snapshot is taken only of a complete folder, and never replaces the last checkpoint that was stored.
"""

from __future__ import annotations

import asyncio
import io
import re
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from keyquorum_core.encoding.streams import ByteSink
from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_core.job.live_artifacts import CHECKPOINT_KINDS, MAX_ENTRIES
from keyquorum_gpu_worker.cluster.documents import JobDocuments
from keyquorum_gpu_worker.cluster.transfer import download_through, upload
from keyquorum_gpu_worker.jobs.attempt.context import Surroundings
from keyquorum_gpu_worker.jobs.attempt.snapshot import CheckpointSnapshots, FilesChangedError, Listing
from keyquorum_gpu_worker.jobs.attempt.steps import TrainingSteps
from keyquorum_gpu_worker.jobs.plaintext import ArtifactSink, EncryptedArtifact
from keyquorum_gpu_worker.sandbox.runner import JobRun
from keyquorum_protos.v1 import coordinator_pb2 as pb

_LOOK_SECONDS: Final = 1.1  # the coordinator orders checkpoints by whole seconds
_SHORTEST_PAUSE: Final = 10.0
_LONGEST_PAUSE: Final = 900.0
_PAUSE_FACTOR: Final = 100  # encrypting checkpoints takes about 1 % of one CPU
_RESTLESS_TRIES: Final = 30
_DIGITS: Final = re.compile(r"[0-9]+")
_ONE_WRITE: Final = 4096  # complete files differ a little, and a small one is written at once
_EMPTIED_SECONDS: Final = 900.0  # after this time, a file that has become empty is meant to be so
_ADVICE: Final = {
    Reason.BUNDLE: "a file's name is not allowed, or the files exceed output_mib",
    Reason.TOO_LARGE: f"it has more than {MAX_ENTRIES} files and folders, or is too large for the coordinator",
}

type _Write = Callable[[ByteSink], Listing | None]


class _IncompleteStepError(FilesChangedError):
    """The job is in the middle of writing a step."""


@dataclass(frozen=True, slots=True)
class LastCheckpoint:
    """A checkpoint that was encrypted after the job's end. Upload it as ``kind``, but only from the monotonic time
    ``not_before`` on, so that it counts as the newest."""

    kind: str
    artifact: EncryptedArtifact
    not_before: float


def not_saved(error: FilesChangedError | KeyquorumError | OSError) -> str:
    """Tells the owner why a checkpoint is missing."""
    if isinstance(error, FilesChangedError):
        return "checkpoint not saved: the program ended while it wrote one, so the previous one is kept"
    why = _ADVICE.get(error.reason, error.reason) if isinstance(error, KeyquorumError) else error.strerror
    return f"checkpoint not saved: {why}"


def _sizes(listing: Listing) -> dict[str, int]:
    return {path: stamp.size for path, stamp in listing.items()}


def shorter_than_before(changed: Listing, saved: Listing) -> Listing:
    """The files that are shorter than their earlier version, or than each file whose name differs only in numbers."""
    smallest: dict[str, int] = {}
    for path, stamp in saved.items():
        series = _DIGITS.sub("", path)
        smallest[series] = min(stamp.size, smallest.get(series, stamp.size))

    def size_before(path: str) -> int:
        return saved[path].size if path in saved else smallest.get(_DIGITS.sub("", path), 0)

    return {path: stamp for path, stamp in changed.items() if stamp.size < size_before(path) - _ONE_WRITE}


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
        self._stored_at = 0.0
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
                self._continue_from(each.kind)
                return True
        return False

    def _continue_from(self, kind: str) -> None:
        self._kept, self._stored_at = kind, time.monotonic()
        self._steps.are_complete(_sizes(self._saved))  # the next step is compared with these
        self._tell("continues from a checkpoint")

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
            except (KeyquorumError, OSError) as error:
                pause = _SHORTEST_PAUSE
                self._tell(not_saved(error))
            due = time.monotonic() + min(_LONGEST_PAUSE, max(pause, _PAUSE_FACTOR * self._cpu_seconds))

    async def seal_last(self, run: JobRun, spool: Path, files: ExitStack) -> LastCheckpoint | None:
        """Encrypt the folder if it is new and complete. The program and :meth:`keep_saving` must have ended.

        ``files`` closes the result. If the folder cannot be saved, the job's log says why."""
        listing = None
        try:
            listing = await asyncio.to_thread(self._last_listing, run, time.time())
        except (FilesChangedError, KeyquorumError, OSError) as error:
            run.log += f"[keyquorum: {not_saved(error)}]\n".encode()
        if (agreed := await self._agree_on_last(listing)) is None:
            return None
        self._snapshots.ended.clear()
        try:
            file = files.enter_context(tempfile.TemporaryFile(dir=spool))  # noqa: SIM115 - the stack closes it
            sealed = await self._sealed(file, lambda sink: self._write(sink, agreed))
        except (FilesChangedError, KeyquorumError, OSError) as error:
            run.log += f"[keyquorum: {not_saved(error)}]\n".encode()
            return None
        return sealed and LastCheckpoint(self._free_kind(), sealed[1], self._stored_at + _LOOK_SECONDS)

    def _last_listing(self, run: JobRun, ended_at: float) -> Listing | None:
        """None if the program has emptied the folder."""
        listing = self._snapshots.listing()
        if listing != self._saved:
            self._require_complete(listing, has_exited=not run.is_cut_off, has_succeeded=run.has_succeeded)
        changed = self._changed(listing)
        # A launcher or a signal handler can exit with a status while a file is being written.
        doubtful = changed if run.is_cut_off else shorter_than_before(changed, self._saved)
        if self._snapshots.was_being_written(doubtful, ended_at):
            raise FilesChangedError
        return None if self._saved and not listing else listing

    def _changed(self, listing: Listing) -> Listing:
        return {path: stamp for path, stamp in listing.items() if self._saved.get(path) != stamp}

    async def _agree_on_last(self, listing: Listing | None) -> Listing | None:
        """The listing of the last checkpoint, or None if there is none to save."""
        return None if listing == self._saved else listing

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
        if (sealed := await self._sealed(file, self._snapshot)) is None:
            return None
        (listing, data), kind, link = sealed, self._free_kind(), self._with.link
        await upload(
            link,
            self._job_id,
            kind,
            file,
            data.size,
            data.sha256,
            until=self._until,
            waits=self._waits,
            seat=self._seat,
        )
        self._stored_at = time.monotonic()
        return listing, kind

    def _free_kind(self) -> str:
        return next(each for each in self._kinds if each != self._kept)

    async def _sealed(self, file: io.BufferedRandom, write: _Write) -> tuple[Listing, EncryptedArtifact] | None:
        sealing = asyncio.get_running_loop().run_in_executor(None, self._seal, file, write)
        try:
            return await asyncio.shield(sealing)
        except asyncio.CancelledError:  # the thread must not outlive the job's folder
            self._snapshots.ended.set()
            await asyncio.gather(sealing, return_exceptions=True)
            raise

    def _keep(self, listing: Listing, kind: str) -> None:
        self._saved, self._kept = listing, kind
        self._count += 1
        self._tell(
            f"checkpoint {self._count} saved" + (", without links and special files" * bool(self._snapshots.left_out))
        )

    def _snapshot(self, sink: ByteSink) -> Listing | None:
        """None if there is nothing new. An empty folder replaces no checkpoint: the job may be writing the next."""
        listing = self._snapshots.listing()
        if listing in ({}, self._saved):
            return None
        self._require_complete(listing)
        return self._write(sink, listing)

    def _write(self, sink: ByteSink, listing: Listing) -> Listing:
        return self._snapshots.seal(sink, listing)

    def _require_complete(self, listing: Listing, *, has_exited: bool = False, has_succeeded: bool = False) -> None:
        if not self._steps.are_complete(_sizes(listing), has_exited=has_exited, has_succeeded=has_succeeded):
            raise _IncompleteStepError
        # A program that overwrites a file empties it first, and may then compute for long before it writes.
        emptied = [stamp for path, stamp in listing.items() if not stamp.size and self._had_content(path)]
        if any(stamp.modified / 1e9 > time.time() - _EMPTIED_SECONDS for stamp in emptied):
            raise FilesChangedError

    def _had_content(self, path: str) -> bool:
        return path in self._saved and self._saved[path].size > 0

    def _seal(self, file: io.BufferedRandom, write: _Write) -> tuple[Listing, EncryptedArtifact] | None:
        began, artifact = time.thread_time(), ArtifactSink(file)
        try:
            with artifact:
                listing = write(artifact)
            return None if listing is None else (listing, artifact.sealed())
        finally:
            self._cpu_seconds = time.thread_time() - began + artifact.cpu_seconds

    def _waits(self, error: KeyquorumError) -> None:
        self._tell(f"the checkpoint waits: {error.reason}: {error.message}")
