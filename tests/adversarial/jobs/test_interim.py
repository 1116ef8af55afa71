"""Checkpoints, live logs and return values, with a hostile job or coordinator."""

import asyncio
import hashlib
import io
import json
import os
import pickle
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from keyquorum.executor.values import read_value
from keyquorum.jobs.outcomes.logs import AGAIN, LogReader, read_log
from keyquorum_core.derivation import DerivedKey
from keyquorum_core.errors import Reason, RefusedError, StateError
from keyquorum_core.job.artifact import binding
from keyquorum_core.job.live_artifacts import checkpoint_binding, open_piece, seal_piece
from keyquorum_core.job.manifest import Resources
from keyquorum_gpu_worker.jobs.attempt.context import Surroundings
from keyquorum_gpu_worker.jobs.attempt.live_artifacts import Interim
from keyquorum_gpu_worker.jobs.attempt.snapshot import CheckpointSnapshots, FilesChangedError
from keyquorum_gpu_worker.sandbox.scratch import ScratchFolder
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.unverified import as_unverified

JOB, OTHER, SIGNER = "a" * 26, "b" * 26, "5a" * 32
JOB_KEY = DerivedKey(root=bytes(32), context=bytes(32), key_check=bytes(16))
KEY, BOUND = JOB_KEY.purpose_key("result"), checkpoint_binding(JOB)


@pytest.fixture
def folder(tmp_path):
    with ScratchFolder(tmp_path, None) as made:
        yield made


def checkpoint(tmp_path, files, key=KEY, bound=BOUND):
    with ScratchFolder(tmp_path, None) as folder, io.BytesIO() as sink:
        for name, data in files.items():
            (folder.checkpoint / name).write_bytes(data)
        CheckpointSnapshots(folder, key, bound, 8 << 20).seal(sink)
        return sink.getvalue()


class OfferingCoordinator:
    """Offers any bytes as the job's checkpoints, with matching digests."""

    artifacts = SimpleNamespace(Download=None)

    def __init__(self, *offered):
        self.offered = dict(zip(("ckpt-a", "ckpt-b"), offered, strict=False))
        self.told = []

    async def stream(self, method, request, timeout=None):
        yield pb.DownloadChunk(data=self.offered[request.kind])

    def interim(self):
        stored = [
            pb.ArtifactState(kind=kind, size=len(data), sha256=hashlib.sha256(data).digest())
            for kind, data in self.offered.items()
        ]
        return Interim(
            Surroundings(self, None, None, None, None, None),
            pb.Job(checkpoints=pb.Checkpoints(stored=stored)),
            SimpleNamespace(job_id=JOB, manifest=SimpleNamespace(not_after=0, resources=Resources(output_mib=4))),
            SIGNER,
            SimpleNamespace(enter=lambda state, text: self.told.append(text)),
            SimpleNamespace(note=lambda *record: None),
        )


FORGERIES = {
    "another job's": lambda at: checkpoint(at, {"x": b""}, bytes(32), checkpoint_binding(OTHER)),
    "another job's, even with this key": lambda at: checkpoint(at, {"x": b""}, bound=checkpoint_binding(OTHER)),
    "this job's result": lambda at: checkpoint(at, {"x": b""}, bound=binding(JOB, "result")),
    "cut after a whole file": lambda at: checkpoint(at, {"x": b"", "y": bytes(3 << 20)})[: 2 << 20],
    "above the limit": lambda at: checkpoint(at, {"x": bytes(5 << 20)}),
}


@pytest.mark.slow
@pytest.mark.parametrize("forgery", FORGERIES)
async def test_nothing_of_a_wrong_checkpoint_reaches_the_job_and_the_older_one_is_used(tmp_path, folder, forgery):
    coordinator = OfferingCoordinator(FORGERIES[forgery](tmp_path), checkpoint(tmp_path, {"own": b"1"}))
    mounted = folder.checkpoint.stat()  # a sandbox may have been built around this folder already
    async with coordinator.interim().during(JOB_KEY, folder, None):
        assert os.listdir(folder.checkpoint) == ["own"]
        assert os.path.samestat(mounted, folder.checkpoint.stat())
    assert "was refused" in coordinator.told[0]


@pytest.mark.slow
async def test_a_job_whose_data_is_withheld_restores_and_sends_nothing(tmp_path, folder):
    interim = OfferingCoordinator(checkpoint(tmp_path, {"from the owner": b"1"})).interim()
    before = asyncio.all_tasks()
    async with interim.during(JOB_KEY, folder, None, log=False, checkpoints=False):
        assert (os.listdir(folder.checkpoint), asyncio.all_tasks()) == ([], before)


@pytest.mark.slow
def test_links_bring_no_other_jobs_files_into_a_checkpoint(tmp_path, folder):
    sink = io.BytesIO()
    with ScratchFolder(tmp_path, None) as hostile, ScratchFolder(tmp_path, None) as victim:
        (victim.checkpoint / "secret").write_text("secret")
        (hostile.checkpoint / "file").symlink_to(victim.checkpoint / "secret")
        (hostile.checkpoint / "folder").symlink_to(victim.checkpoint)
        (hostile.checkpoint / "hard").hardlink_to(victim.checkpoint / "secret")
        os.mkfifo(hostile.checkpoint / "pipe")
        for name in ("own", "half.tmp"):
            (hostile.checkpoint / name).write_text("own")
        CheckpointSnapshots(hostile, KEY, BOUND, 100).seal(sink)
    assert list(CheckpointSnapshots(folder, KEY, BOUND, 100).restore(io.BytesIO(sink.getvalue()), None)) == ["own"]


class Meanwhile(io.BytesIO):
    """A sink that lets the job act after its files were listed, and before they are read."""

    def __init__(self, action):
        super().__init__()
        self.action = action

    def write(self, data):
        if not self.tell():
            self.action()
        return super().write(data)


@pytest.mark.slow
def test_a_snapshot_is_the_folder_at_one_moment(tmp_path, folder):
    snapshots, state = CheckpointSnapshots(folder, KEY, BOUND, 100), folder.checkpoint / "state"
    state.write_text("old")
    with pytest.raises(FilesChangedError):
        snapshots.seal(Meanwhile(lambda: state.write_text("new")))
    (tmp_path / "secret").write_text("key")
    (tmp_path / "link").symlink_to(tmp_path / "secret")
    sink = Meanwhile(lambda: (tmp_path / "link").replace(state))
    snapshots.seal(sink)
    state.unlink()
    snapshots.restore(io.BytesIO(sink.getvalue()), None)
    assert state.read_text() == "new"


def piece(offset, *, job=JOB, signer=SIGNER, said=None):
    content = seal_piece(KEY, job, signer, offset, b"ab")
    return pb.LogPiece(**{"signer": signer, "offset": offset, "content": content, **(said or {})})


@pytest.mark.parametrize(
    "pieces",
    [
        [piece(0), piece(4)],
        [piece(0), piece(0)],
        [piece(0), piece(4, said={"offset": 2})],
        [piece(0, job=OTHER)],
        [piece(0), piece(2, signer="00" * 32, said={"signer": SIGNER})],
        [piece(0), piece(0, signer="00" * 32), piece(0)],
    ],
    ids=["gap", "twice", "moved", "another job", "another attempt", "attempt twice"],
)
def test_a_rearranged_log_is_refused(pieces):
    reader = LogReader(JOB)
    for each in pieces[:-1]:
        reader.take(KEY, each)
    with pytest.raises(RefusedError):
        reader.take(KEY, pieces[-1])


def test_the_live_log_must_be_the_start_of_the_signed_one():
    reader = LogReader(JOB)
    assert reader.take(KEY, piece(0)) + reader.finish(SIGNER, b"abc") == b"abc"
    with pytest.raises(RefusedError, match="differs"):
        reader.finish(SIGNER, b"xbc")


async def shown_log(pieces, signed):
    """What the owner reads. The coordinator sends each piece in a page of its own."""

    async def unary(method, request):
        return as_unverified(pb.ReadLogResponse(pieces=pieces[request.after :][:1], ended=request.after >= len(pieces)))

    async def job_key():
        return 1, SimpleNamespace(purpose_key=lambda purpose: KEY)

    async def result():
        if signed is None:
            raise StateError(Reason.STATE, "the job has no result")
        return MagicMock(log=signed, statement=SimpleNamespace(worker=SIGNER))

    parts = read_log(MagicMock(unary=unary), JOB, job_key, result, follow=False, seconds=1)
    return b"".join([part async for part in parts])


async def test_the_signed_log_replaces_an_invalid_live_log(caplog):
    junk = pb.LogPiece(signer=SIGNER, content=b"junk")
    assert await shown_log([piece(0)], b"abc") == b"abc"
    assert not caplog.text
    assert await shown_log([junk, piece(0)], b"abc") == b"abc"
    assert "is invalid" in caplog.text
    first = LogReader(JOB).take(KEY, piece(0))
    assert await shown_log([piece(0), junk], b"abc") == first + AGAIN + b"abc"
    assert await shown_log([piece(0)], b"xbc") == first + AGAIN + b"xbc"
    with pytest.raises(RefusedError, match="the live log is invalid"):
        await shown_log([piece(0), junk], None)


def test_a_return_value_runs_no_code(tmp_path):
    class Active:
        def __reduce__(self):
            return os.mkdir, (str(tmp_path / "ran"),)

    with pytest.raises(RefusedError):
        read_value(pickle.dumps([Active()]))
    assert not (tmp_path / "ran").exists()


def test_the_bytes_are_those_of_the_vectors():
    vectors = json.loads((Path(__file__).parents[3] / "docs/spec/vectors/interim.json").read_text())
    job, given = vectors["job_id"], vectors["piece"]
    assert checkpoint_binding(job).hex() == vectors["checkpoint_associated_data"]
    key, content = bytes.fromhex(given["key"]), bytes.fromhex(given["content"])
    assert open_piece(key, job, given["signer"], given["offset"], content) == given["text"].encode()
