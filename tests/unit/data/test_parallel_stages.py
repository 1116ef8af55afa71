"""Each stage gets all bytes in order, and no error of a stage is lost."""

import io
import os

import pytest

from keyquorum_gpu_worker.jobs.plaintext import ArtifactSink
from keyquorum_runtime.blocks.stages import ParallelStages

MIB = 1 << 20


@pytest.mark.parametrize("sizes", [[], [0, 5], [MIB, 1], [3, 2 * MIB - 3, 2 * MIB], [11 * MIB, 7, 0, MIB]])
def test_each_stage_gets_all_bytes_in_order(sizes):
    pieces, first, second = [os.urandom(size) for size in sizes], io.BytesIO(), io.BytesIO()
    with ParallelStages(first.write, second.write) as stages:
        for number, piece in enumerate(pieces):
            stages.write(piece) if number % 2 else stages.copy_from(io.BytesIO(piece + b"more"), len(piece))
    assert first.getvalue() == second.getvalue() == b"".join(pieces)
    assert stages.size == sum(sizes)


@pytest.mark.parametrize("size", [1, MIB + 1, 20 * MIB])
def test_a_full_disk_is_reported_also_for_the_last_piece(size):
    def write(data):
        raise OSError("no space left")

    with pytest.raises(OSError, match="no space"), ParallelStages(len, write) as stages:
        stages.write(bytes(size))


def test_an_artifact_is_not_sealed_while_its_last_bytes_lack_room():
    with open("/dev/full", "wb", buffering=0) as full:
        file = io.BufferedWriter(full)
        with ArtifactSink(file) as artifact:
            artifact.write(b"the end of a checkpoint")
        with pytest.raises(OSError, match="No space"):
            artifact.sealed()
