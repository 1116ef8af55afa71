"""Sends a running job's live log and checkpoints. No other data of the job leaves the worker before the job ends."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from typing import Final

from keyquorum_core.derivation import DerivedKey
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.job.live_artifacts import MAX_PIECE, checkpoint_binding, seal_piece
from keyquorum_gpu_worker.cluster.documents import JobDocuments
from keyquorum_gpu_worker.cluster.heartbeat import Heartbeat
from keyquorum_gpu_worker.cluster.telemetry import TelemetrySender
from keyquorum_gpu_worker.cluster.transfer import patient
from keyquorum_gpu_worker.jobs.attempt.checkpoints import Checkpoints, LastCheckpoint
from keyquorum_gpu_worker.jobs.attempt.context import Surroundings
from keyquorum_gpu_worker.jobs.attempt.snapshot import CheckpointSnapshots
from keyquorum_gpu_worker.keys import wipe
from keyquorum_gpu_worker.sandbox.runner import JobRun
from keyquorum_gpu_worker.sandbox.scratch import ScratchFolder
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.retry import insist
from keyquorum_runtime.rpc.unverified import UnverifiedValue, ignored, to_verify

_LOG_SECONDS: Final = 0.5
_SLOWING: Final = 0.001  # seconds more after each piece, so that 30 days need less than 100,000 pieces


class Interim:
    """The live log and the checkpoints of one attempt. ``signer`` is the fingerprint of its signing key."""

    def __init__(
        self,
        around: Surroundings,
        job: UnverifiedValue[pb.Job],
        documents: JobDocuments,
        signer: str,
        beat: Heartbeat,
        telemetry: TelemetrySender,
    ) -> None:
        self._with = around
        self._job = job
        self._documents = documents
        self._signer = signer
        self._beat = beat
        self._telemetry = telemetry
        self._unsent = bytearray()
        self._lock = threading.Lock()
        self._saving: tuple[Checkpoints, asyncio.Task[None]] | None = None

    def printed(self, data: bytes) -> None:
        """Take the next part of the job's log. Any thread may call this."""
        with self._lock:
            self._unsent += data

    @asynccontextmanager
    async def during(
        self, key: DerivedKey, folder: ScratchFolder, user: int | None, *, log: bool = True, checkpoints: bool = True
    ) -> AsyncIterator[None]:
        """Restore the newest checkpoint, then send log and checkpoints until the block ends.

        The job's owner has ``key``, so it can read both, and can make a checkpoint. Set ``log`` or ``checkpoints`` to
        false if the owner must not see them.
        """
        tasks = []
        try:
            if checkpoints:
                restored = await self._restored(key, folder, user)
                tasks.append(asyncio.create_task(restored.keep_saving(folder.path)))
                self._saving = restored, tasks[-1]
            if log:
                tasks.append(asyncio.create_task(self._send_log(key.purpose_key("telemetry"))))
            yield
        finally:
            self._saving = None
            for task in tasks:
                task.cancel()
            wipe(self._unsent)
            if tasks:
                await asyncio.wait(tasks)

    async def seal_last(self, run: JobRun, folder: ScratchFolder, files: ExitStack) -> LastCheckpoint | None:
        """Encrypt the checkpoint that a job without success has left, if it is new and complete. ``files`` closes it.

        Call this in the block of :meth:`during`."""
        if self._saving is None or not self._has_failed(run):
            return None
        checkpoints, saving = self._saving
        saving.cancel()
        await asyncio.wait([saving])
        return await checkpoints.seal_last(run, folder.path, files)

    def _has_failed(self, run: JobRun) -> bool:
        return run.outcome != "completed"

    def _checkpoints(self, key: DerivedKey, folder: ScratchFolder) -> Checkpoints:
        documents = self._documents
        most_bytes = self._with.machine.limits_for(documents.manifest.resources).output_mib << 20
        snapshots = CheckpointSnapshots(
            folder, key.purpose_key("result"), checkpoint_binding(documents.job_id), most_bytes
        )
        return Checkpoints(self._with, documents, snapshots, self._tell)

    async def _restored(self, key: DerivedKey, folder: ScratchFolder, user: int | None) -> Checkpoints:
        checkpoints = self._checkpoints(key, folder)
        if await checkpoints.restore(to_verify(self._job).checkpoints.stored, user):
            self._telemetry.note("progress", {"step": "restored"})
        return checkpoints

    def _tell(self, text: str) -> None:
        self._with.said(text, {})
        self._beat.enter("running", text)

    async def _send_log(self, key: bytes) -> None:
        link, job_id = self._with.link, self._documents.job_id
        offset = pieces = 0
        while True:
            if len(self._unsent) < MAX_PIECE:
                await asyncio.sleep(_LOG_SECONDS + (0 if self._with.draining() else pieces * _SLOWING))
            with self._lock:
                text = bytes(self._unsent[:MAX_PIECE])
                del self._unsent[:MAX_PIECE]
            if not text:
                continue
            content = seal_piece(key, job_id, self._signer, offset, text)
            piece = pb.LogPiece(signer=self._signer, offset=offset, content=content)
            send = partial(link.once, link.workers.AppendLog, pb.AppendLogRequest(job_id=job_id, piece=piece))
            try:
                ignored(await insist(send, patient(self._documents.manifest.not_after), lambda error: None))
            except KeyquorumError as error:
                self._tell(f"the rest of the log comes when the job finishes: {error.reason}")
                return
            offset, pieces = offset + len(text), pieces + 1
