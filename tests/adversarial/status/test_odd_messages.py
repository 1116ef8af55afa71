"""One custodian's deeply nested message breaks neither a job nor the status."""

import pytest

from keyquorum_custodian.server.calls.release_stream import Answering
from keyquorum_protos.v1 import custodian_pb2 as pb
from keyquorum_protos.v1.changes_pb2 import StateResponse
from keyquorum_runtime.messages import read_answer
from tests.support.bed.cluster import connect, running_cluster, scene
from tests.support.client_world import job_folder
from tests.support.keys.invented_epochs import worker_of

__all__ = ["running_cluster", "scene"]
pytestmark = pytest.mark.slow


def nested(message, depth):
    """The message with an unknown field 100: empty groups inside each other."""
    return type(message).FromString(message.SerializeToString() + b"\xa3\x06" * depth + b"\xa4\x06" * depth)


def lie(scene, monkeypatch, change, when=lambda request: request.evidence):
    liar, real = scene.committee.nodes[scene.running.server.fanout.ranked()[0].id], Answering._released

    def answer(self, request, outcome):
        made = real(self, request, outcome)
        return change(made) if self._node is liar and when(request) else made

    monkeypatch.setattr(Answering, "_released", answer)


async def test_a_nested_description_leaves_the_status_readable(scene):
    with scene.wire.rewrite("Custodian/Describe", lambda made: made.CopyFrom(nested(made, 100)), at="ch-1") as calls:
        await scene.running.server.fanout.probe_all()
        async with connect(scene) as client:
            assert len((await client.status()).custodians) == 3
    assert calls


def grouped(made, depth):
    """Known fields only."""
    inner = made
    for _ in range(depth):
        inner = inner.group.add()
    return pb.ReleaseAnswer(group=[made])


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("wrap", "depth"), [(nested, 100), (grouped, 99)])
async def test_a_nested_answer_fails_no_job(scene, tmp_path, monkeypatch, wrap, depth):
    await scene.generate("new")
    worker = worker_of(scene, tmp_path / "w")
    lie(scene, monkeypatch, lambda made: wrap(made, depth), lambda _: True)
    try:
        async with connect(scene) as client:
            job = await client.submit(job_folder(tmp_path / "j"), key="new", classification="internal", regions="CH")
            assert (await worker.one(job.id)).outcome == "completed"
            (await client.result(job.id, timeout=60)).close()
    finally:
        await worker.close()


def test_an_unreadable_answer_is_no_more_than_an_empty_one():
    whole = StateResponse(statements={"ch-1": b"signed"}).SerializeToString()
    assert read_answer(StateResponse.FromString, whole).statements == {"ch-1": b"signed"}
    assert read_answer(StateResponse.FromString, whole + b"\xff") == StateResponse()
