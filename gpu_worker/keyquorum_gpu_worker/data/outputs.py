"""Seals a job's output under a random key, and uploads it as the body of a data set (docs/spec/outputs.md).

The name of a block has the digest of the whole body, so the upload begins when all blocks are encrypted. It needs no
plaintext and no key, and can wait for the coordinator after the job's lease has ended.
"""

from __future__ import annotations

import asyncio
import os
import secrets
from bisect import bisect_right
from dataclasses import dataclass, replace
from functools import partial
from io import RawIOBase
from itertools import accumulate
from typing import TYPE_CHECKING

from keyquorum_core.datasets.body import BLOCK_BYTES, block_digest, body_digest, encrypt_blocks, plaintext_before
from keyquorum_core.datasets.header import DataSetDescription
from keyquorum_core.datasets.outputs import UnsignedHeader
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_core.job.artifact import KEY_BYTES, ciphertext_size
from keyquorum_core.job.manifest import Manifest
from keyquorum_gpu_worker.cluster.connection import CoordinatorLink
from keyquorum_gpu_worker.cluster.transfer import patient
from keyquorum_gpu_worker.jobs.attempt.output_files import OutputFiles
from keyquorum_protos.v1 import data_store_pb2 as pb
from keyquorum_protos.v1.data_store_pb2_grpc import DataStoreStub
from keyquorum_runtime.blocks.direct import Direct
from keyquorum_runtime.blocks.transfer import BlockTransfer
from keyquorum_runtime.caller.transfer import Waits
from keyquorum_runtime.rpc.retry import insist
from keyquorum_runtime.rpc.unverified import ignored

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer


@dataclass(frozen=True, slots=True)
class SealedOutput:
    """An output whose body is in the open file ``descriptor``. ``digests`` are those of its blocks."""

    header: UnsignedHeader
    descriptor: int
    digests: list[bytes]


async def seal_data_set(
    files: OutputFiles, about: DataSetDescription, manifest: Manifest, descriptor: int
) -> SealedOutput:
    """Encrypt the files into the open file ``descriptor``, on all cores of the job. Raises :class:`OSError`."""
    key = secrets.token_bytes(KEY_BYTES)  # not derived from the job's key, because all attempts share that
    size = ciphertext_size(files.size)
    block_hash = "blake3" if size >= BLOCK_BYTES else None
    starts = list(accumulate((size for _, size in files.contents), initial=len(files.listing)))
    digests = [b""] * -(-size // BLOCK_BYTES)
    cores = min(manifest.resources.cpus + 1, os.process_cpu_count() or 1, len(digests))

    def seal_block(index: int) -> None:
        with _PlaintextFrom(files, starts, plaintext_before(index)) as plaintext:
            (block,) = encrypt_blocks(key, plaintext, [threads.buffer()], index)
        digests[index] = block_digest(block, block_hash)
        written = 0
        while written < len(block):
            written += os.pwrite(descriptor, block[written:], index * BLOCK_BYTES + written)

    async with Direct(cores) as threads:
        await threads.for_each(len(digests), lambda index: threads.in_thread(seal_block, index))
    about = replace(
        about,
        layout="folder" if files.listing else "file",
        body_size=size,
        body_sha256=body_digest(digests, block_hash),
        block_hash=block_hash,
    )
    return SealedOutput(await asyncio.to_thread(UnsignedHeader.seal, about, key, manifest), descriptor, digests)


class _PlaintextFrom(RawIOBase):
    """The plaintext of an output from ``position`` on. ``starts`` has the position of each file, and the end."""

    def __init__(self, files: OutputFiles, starts: list[int], position: int) -> None:
        self._files = files
        self._starts = starts
        self._position = position

    def readinto(self, buffer: WriteableBuffer, /) -> int:
        view = memoryview(buffer).cast("B")
        number = bisect_right(self._starts, self._position) - 1
        if number < 0:
            piece = self._files.listing[self._position : self._position + len(view)]
            view[: (count := len(piece))] = piece
        elif number == len(self._files.contents):
            count = 0
        else:
            path, size = self._files.contents[number]
            offset = self._position - self._starts[number]
            descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW)
            try:
                count = os.preadv(descriptor, [view[: size - offset]], offset)
            finally:
                os.close(descriptor)
            if not count:
                raise UnavailableError(Reason.STORAGE, "a file of an output ends before its size")
        self._position += count
        return count


async def upload_output(
    link: CoordinatorLink, job_id: str, output: SealedOutput, *, until: float, waits: Waits
) -> None:
    """Raises the coordinator's refusal, or the last error if the store is unreachable until the time ``until``."""
    request = pb.JobOutput(job_id=job_id, unsigned_header=output.header.payload())
    announce = partial(link.unary, DataStoreStub(link.channel).AnnounceOutput, request)
    ignored(await insist(announce, patient(until), waits))
    async with BlockTransfer(link, output.header, partial(patient, until), waits, job_id=job_id) as transfer:

        def read(index: int) -> memoryview:
            block = transfer.buffer()[: transfer.layout.size(index)]
            count = os.preadv(output.descriptor, [block], index * BLOCK_BYTES)
            # No one reads the blocks before a later job does, and by then this is the only copy.
            if transfer.layout.digest(index, block[:count]) != output.digests[index]:
                raise UnavailableError(Reason.STORAGE, "the worker's copy of an output was damaged")
            return block

        async def send(index: int) -> None:
            await transfer.write(index, output.digests[index], await transfer.in_thread(read, index))

        await transfer.each_block(send)
        await transfer.write(transfer.layout.count, transfer.root, b"".join(output.digests))
