"""The first rank joins the outputs and logs of all ranks. It applies the limits of manifest and grants to their sum.

The other ranks encrypt their parts under a key that the job's owner does not have. So nothing passes a limit or a
review on its way.
"""

from __future__ import annotations

import hashlib
import io
import re
import shutil
from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Final

from keyquorum_core.datasets.review import HeldEnd, framed, read_frame
from keyquorum_core.encoding.streams import ByteSource
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, printable
from keyquorum_core.job.artifact import DecryptingReader, binding
from keyquorum_core.job.bundle import BLOCK_BYTES, BundleLimits, read_bundle
from keyquorum_core.job.bundle_names import split_name
from keyquorum_core.job.ranks import kind_of
from keyquorum_gpu_worker.cluster.documents import JobDocuments
from keyquorum_gpu_worker.cluster.transfer import download_through
from keyquorum_gpu_worker.jobs.attempt.context import Surroundings
from keyquorum_gpu_worker.jobs.attempt.outputs import JobOutputs
from keyquorum_gpu_worker.jobs.attempt.ranks.meeting import Meeting
from keyquorum_gpu_worker.jobs.outcome import JobOutcome
from keyquorum_gpu_worker.sandbox.scratch import MAX_ENTRIES, failure
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.caller.transfer import Waits
from keyquorum_runtime.rpc.unverified import to_verify

_OWN_ROOM: Final = 512 << 10  # the first rank keeps this for its notes
_RESERVED: Final = re.compile(r"rank-[0-9]+(/|$)", re.IGNORECASE)


def sealing_of(meeting: Meeting, kind: str, rank: int) -> tuple[bytes, bytes]:
    """The key and the associated data of a rank's ``result`` or ``log``."""
    return meeting.attempt.parts_key, binding(meeting.attempt.job_id, kind_of(kind, rank))


def end_of(end: JobOutcome, result_size: int = 0) -> HeldEnd:
    reason = printable(end.reason).replace("\n", " ").replace("\t", " ")[:1024]
    return HeldEnd(end.outcome, end.exit_code, reason, result_size)


def front_of(end: JobOutcome, result_size: int) -> bytes:
    """What precedes the log of another rank than the first: how it ended, and whether it has stored an output."""
    return framed(end_of(end, result_size).payload())


class RankParts:
    """The parts of the ranks from 1 on. Its methods raise :class:`KeyquorumError`."""

    def __init__(
        self, around: Surroundings, documents: JobDocuments, meeting: Meeting, waits: Waits, room: int
    ) -> None:
        self._link = around.link
        self._documents = documents
        self._meeting = meeting
        self._waits = waits
        self._limit = documents.manifest.resources.output_mib << 20
        self._files: dict[str, tuple[Path, int, bool]] = {}
        self._sizes: Counter[str] = Counter()
        self._left_out = 0
        self.ends: dict[int, HeldEnd] = {}
        self.log = bytearray()
        self.room = room
        """The bytes that are left for the result. The other machines may have had larger shares than this one."""

    async def fetch_expiries(self) -> None:
        """Wait for all ranks, and get their ends and logs."""
        meeting = self._meeting
        await meeting.until(lambda: all(meeting.done[1:]))
        for rank in range(1, meeting.nodes):
            self.ends[rank] = await self._fetch("log", rank, self._read_log)

    async def fetch_outputs(self, folder: Path) -> None:
        for rank, end in self.ends.items():
            if end.bundle_size:
                await self._fetch("result", rank, partial(self._read_output, rank, folder))

    async def _fetch[Read](self, kind: str, rank: int, read: Callable[[DecryptingReader], Read]) -> Read:
        link, job_id, name = self._link, self._documents.job_id, kind_of(kind, rank)
        stored = to_verify(await link.unary(link.artifacts.Stat, pb.StatArtifactRequest(job_id=job_id, kind=name)))
        key, bound = sealing_of(self._meeting, kind, rank)

        def decrypt(source: ByteSource) -> Read:
            # The coordinator could offer the part of another rank or attempt, or one that the job's owner has made.
            with DecryptingReader(key, source, bound) as reader:
                return read(reader)

        until = self._documents.manifest.not_after
        return await download_through(
            link, job_id, name, stored.size, stored.sha256, decrypt, until=until, waits=self._waits
        )

    def _read_log(self, reader: DecryptingReader) -> HeldEnd:
        source = io.BytesIO(reader.readall())
        end = HeldEnd.parse(read_frame(source, HeldEnd.MAX_BYTES))
        self.log += source.read()
        return end

    def _read_output(self, rank: int, folder: Path, reader: DecryptingReader) -> None:
        try:
            for file in read_bundle(reader, BundleLimits(MAX_ENTRIES, self._limit, self._limit)):
                self._sizes[file.name] += file.size
                needed = file.size + 2 * BLOCK_BYTES
                if needed > self.room - _OWN_ROOM or len(self._files) >= MAX_ENTRIES:
                    self._left_out += 1
                    while file.reader.read(1 << 20):
                        pass
                    continue
                path = folder / f"of-rank-{len(self._files)}"
                with path.open("xb") as out:
                    shutil.copyfileobj(file.reader, out, 1 << 20)
                self._files[_below(rank, file.name)] = (path, file.size, file.executable)
                self.room -= needed
        except OSError as error:
            raise failure(f"the output of rank {rank} could not be unpacked", error) from None

    def joined(self, own: JobOutputs, limits: Mapping[str, int] | None) -> JobOutputs:
        """The first rank's output, with that of each other rank in a folder ``rank-N``."""
        files = {_below(0, name) if _RESERVED.match(name) else name: each for name, each in own.files.items()}
        others = list(self._files.items())[: MAX_ENTRIES - len(files)]
        left_out = self._left_out + len(self._files) - len(others)
        files.update(others)
        if limits is not None:
            sizes = self._sizes + Counter({name: size for name, (_, size, _) in own.files.items()})
            # A job could write as much as a grant allows on every one of its machines.
            if left_out or any(size > limits.get(name, 0) for name, size in sizes.items()):
                raise RefusedError(Reason.TOO_LARGE, "the outputs of all ranks are larger than a grant allows")
        summary = f"outputs: {left_out} of other ranks left out: output_mib holds for all ranks together"
        return JobOutputs(
            files, "; ".join(filter(None, (own.summary, summary * bool(left_out)))), own.too_large or left_out > 0
        )


def _below(rank: int, name: str) -> str:
    """The name in the rank's folder. A name that becomes too long for a bundle is replaced."""
    try:
        split_name(f"rank-{rank}/{name}")
    except KeyquorumError:
        name = f"renamed-{hashlib.sha256(name.encode()).hexdigest()[:32]}"
    return f"rank-{rank}/{name}"
