"""The live log and the checkpoints of one rank.

A checkpoint has a part for each rank. Every rank first lists its folder. Only when all have done so, each takes a
snapshot, which must still have that listing. So there was one moment at which all folders were as the parts say.

When a job fails, all ranks wait until their programs have ended, and then agree on a last checkpoint in one step.
"""

from __future__ import annotations

import asyncio
import os
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from keyquorum_core.derivation import DerivedKey
from keyquorum_core.encoding.streams import ByteSink, ByteSource, fill, write_all
from keyquorum_core.errors import KeyquorumError, UnavailableError
from keyquorum_core.job.live_artifacts import CHECKPOINT_KINDS
from keyquorum_core.job.ranks import LABEL_BYTES, RankNote, kind_of, line_start, rank_checkpoint_binding
from keyquorum_gpu_worker.cluster.documents import JobDocuments
from keyquorum_gpu_worker.cluster.heartbeat import Heartbeat
from keyquorum_gpu_worker.cluster.telemetry import TelemetrySender
from keyquorum_gpu_worker.cluster.transfer import download_through
from keyquorum_gpu_worker.jobs.attempt.checkpoints import Checkpoints
from keyquorum_gpu_worker.jobs.attempt.context import Surroundings
from keyquorum_gpu_worker.jobs.attempt.live_artifacts import Interim
from keyquorum_gpu_worker.jobs.attempt.ranks.meeting import ENDED, Meeting
from keyquorum_gpu_worker.jobs.attempt.snapshot import CheckpointSnapshots, FilesChangedError, Listing
from keyquorum_gpu_worker.sandbox.runner import JobRun
from keyquorum_gpu_worker.sandbox.scratch import ScratchFolder, failure, remove_tree
from keyquorum_gpu_worker.sandbox.specification import GRACE_SECONDS
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.unverified import UnverifiedValue

_LAST_STAGE: Final = 1 << 40
_UNUSABLE, _UNCHANGED, _CHANGED = range(_LAST_STAGE, _LAST_STAGE + 3)
"""The stages with which a rank says what its folder can add to the last checkpoint."""
_AGREEING_SECONDS: Final = 10.0


def log_room(around: Surroundings, documents: JobDocuments) -> int:
    """The most bytes of one rank's log. The logs of all ranks together have the room of one job's log."""
    manifest = documents.manifest
    return min(around.log_bytes, (manifest.resources.output_mib + 3) << 20) // manifest.options.nodes


class Lines:
    """Begins each line of a log with its rank. The pieces give the same bytes as the whole, at most ``room``."""

    def __init__(self, rank: int, room: int) -> None:
        self._start = line_start(rank)
        self._room = room
        self._fresh = True

    def marked(self, data: bytes | bytearray) -> bytes:
        if not data:
            return b""
        text = self._start * self._fresh + bytes(data[:-1]).replace(b"\n", b"\n" + self._start) + data[-1:]
        text, self._fresh = text[: self._room], data.endswith(b"\n")
        self._room -= len(text)
        return text

    def whole(self, log: bytes | bytearray) -> bytearray:
        """The marked log, which ends with a complete line."""
        text = bytearray(self.marked(log))
        if text and not text.endswith(b"\n"):
            last = text[text.rfind(b"\n") + 1 :]
            text += self._start[len(last) :] + b"\n"
        return text


class RankInterim(Interim):
    def __init__(
        self,
        around: Surroundings,
        job: UnverifiedValue[pb.Job],
        documents: JobDocuments,
        signer: str,
        beat: Heartbeat,
        telemetry: TelemetrySender,
        meeting: Meeting,
    ) -> None:
        super().__init__(around, job, documents, signer, beat, telemetry)
        self._meeting = meeting
        self._lines = Lines(meeting.rank, log_room(around, documents))

    def printed(self, data: bytes) -> None:
        super().printed(self._lines.marked(data))

    def _has_failed(self, run: JobRun) -> bool:
        return self._meeting.failed

    def _checkpoints(self, key: DerivedKey, folder: ScratchFolder) -> Checkpoints:
        return _RankCheckpoints(self._with, self._documents, key, folder, self._tell, self._meeting)


class _RankCheckpoints(Checkpoints):
    """A stored part is the checkpoint's label, followed by the artifact."""

    def __init__(
        self,
        around: Surroundings,
        documents: JobDocuments,
        key: DerivedKey,
        folder: ScratchFolder,
        tell: Callable[[str], None],
        meeting: Meeting,
    ) -> None:
        most_bytes = around.machine.limits_for(documents.manifest.resources).output_mib << 20

        def snapshots_of(label: bytes) -> CheckpointSnapshots:
            bound = rank_checkpoint_binding(documents.job_id, meeting.rank, label)
            return CheckpointSnapshots(folder, key.purpose_key("result"), bound, most_bytes)

        super().__init__(around, documents, snapshots_of(b""), tell)
        self._kinds = tuple(kind_of(each, meeting.rank) for each in CHECKPOINT_KINDS)
        self._seat = meeting.seat
        self._snapshots_of = snapshots_of
        self._folder = folder
        self._meeting = meeting
        self._stage = 0
        self._listing: Listing | None = None
        self._label = b""
        self._stored_kind = ""  # the artifact with this rank's newest part, also if other ranks lack theirs

    async def restore(self, stored: Sequence[pb.ArtifactState], user: int | None) -> bool:
        """Continue from the first checkpoint of which every rank has its part."""
        meeting, offered = self._meeting, [each for each in stored[:2] if each.kind in self._kinds]
        labels: tuple[str, ...] = ()
        for at, each in enumerate(offered):
            label = await self._fetch(each, user) if each.complete else ""
            meeting.tell(restored=(labels := (*labels, label)))
            if not label:
                continue
            tried = await meeting.all(lambda note, at=at: len(note.restored) > at)  # type: ignore[misc]
            # The coordinator could offer each rank another checkpoint, or none to some.
            if tried and all(note.restored[at] == label for note in meeting.notes):
                self._continue_from(each.kind)
                return True
            await asyncio.to_thread(self._empty, user)
        meeting.tell(restored=(*labels, "", "")[:2])
        return False

    async def _fetch(self, stored: pb.ArtifactState, user: int | None) -> str:
        def unpack(source: ByteSource) -> tuple[str, Listing]:
            label = bytearray(LABEL_BYTES)
            fill(source, memoryview(label))
            return label.hex(), self._snapshots_of(bytes(label)).restore(source, user)

        link, size, sha256 = self._with.link, stored.size, stored.sha256
        try:
            label, self._saved = await download_through(
                link, self._job_id, stored.kind, size, sha256, unpack, until=self._until, waits=self._waits
            )
        except UnavailableError:
            raise
        except KeyquorumError as error:
            self._tell(f"a stored checkpoint was refused: {error.reason}")
            await asyncio.to_thread(self._empty, user)
            return ""
        return label

    def _empty(self, user: int | None) -> None:
        folder, self._saved = self._folder.checkpoint, {}
        try:
            remove_tree(folder)
            folder.mkdir(mode=0o700)
            if user is not None:
                os.chown(folder, user, user)
        except OSError as error:
            raise failure("the checkpoint could not be removed", error) from None

    async def _wanted(self, due: float) -> bool:
        """Whether another rank has begun a checkpoint, or this rank's folder has changed."""
        if self._meeting.failed:
            return False
        if any(note.stage > self._stage for note in self._meeting.notes):
            return True
        if time.monotonic() < due and not self._with.draining():
            return False
        return await asyncio.to_thread(self._look) not in (None, self._saved)

    def _look(self) -> Listing | None:
        """None if the folder cannot be saved now. An emptied folder replaces no checkpoint."""
        try:
            listing = self._snapshots.listing()
            self._require_complete(listing)
        except (FilesChangedError, KeyquorumError, OSError):
            return None
        return None if self._saved and not listing else listing

    async def _step(self, *, saved: bool = False) -> bool:
        self._stage += 1
        self._meeting.tell(stage=self._stage, **({"saved": self._stage} if saved else {}))
        return await self._meeting.all(lambda note: note.stage >= self._stage)

    async def _save_once(self, spool: Path) -> bool:
        stored = None
        await self._step()
        self._listing = await asyncio.to_thread(self._look)
        listed = await self._step()
        self._label = self._meeting.attempt.label(self._stage)
        self._snapshots = self._snapshots_of(self._label)
        try:
            if listed:
                with tempfile.TemporaryFile(dir=spool) as file:
                    stored = await self._store(file)
        except (FilesChangedError, KeyquorumError, OSError):
            await self._step()  # the others wait for this rank
            raise
        if stored is not None:
            self._stored_kind = stored[1]
        await self._step(saved=stored is not None)
        if stored is None or any(note.saved != self._stage for note in self._meeting.notes):
            raise FilesChangedError
        self._keep(*stored)
        return True

    def _snapshot(self, sink: ByteSink) -> Listing | None:
        return None if self._listing is None else self._write(sink, self._listing)

    def _write(self, sink: ByteSink, listing: Listing) -> Listing:
        write_all(sink, memoryview(self._label))
        return self._snapshots.seal(sink, listing)

    async def _agree_on_last(self, listing: Listing | None) -> Listing | None:
        """There is a last checkpoint if every rank's folder is complete, and one of them has changed."""
        meeting = self._meeting
        own = _UNUSABLE if listing is None else _UNCHANGED if listing == self._saved else _CHANGED
        meeting.tell(stage=own, failed=True)
        await self._wait(lambda note: note.step == ENDED, GRACE_SECONDS + _AGREEING_SECONDS)
        await self._wait(lambda note: note.stage >= _LAST_STAGE, _AGREEING_SECONDS)
        stages = {note.stage for note in meeting.notes}
        if min(stages) <= _UNUSABLE or _CHANGED not in stages:
            return None
        # The failure may have come before this rank heard that the others had stored their parts too. These notes are
        # final, so all ranks now spare the same checkpoint.
        if self._stored_kind and len({note.saved for note in meeting.notes}) == 1:
            self._kept = self._stored_kind
        self._label = meeting.attempt.label(_LAST_STAGE)
        self._snapshots = self._snapshots_of(self._label)
        return listing

    async def _wait(self, reached: Callable[[RankNote], bool], seconds: float) -> None:
        """Give up on a rank that has left the attempt, or does not answer."""
        meeting = self._meeting
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await meeting.until(lambda: any(meeting.done) or all(map(reached, meeting.notes)))
