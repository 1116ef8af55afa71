"""A withdrawal ends open streams and racing tickets."""

import asyncio
import hashlib
from concurrent.futures import ThreadPoolExecutor

import pytest

from keyquorum_coordinator.api.certificates import refuse_earlier, refused_before
from keyquorum_coordinator.cli import init
from keyquorum_core.errors import Reason
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.sending import answer_to
from tests.integration import conftest as served
from tests.support.boards import certificates as members
from tests.support.boards.certificates import certified
from tests.support.boards.founded import founded, scene
from tests.support.rights import removals
from tests.support.rights.successors import successor_of_alice
from tests.support.scenes.coordinator import refusal, submit

__all__ = ["founded", "scene"]
pytestmark = pytest.mark.slow

committee, running, owner, alice = served.committee, served.running, served.owner, served.alice


async def test_an_open_upload_replaces_no_bundle_after_a_withdrawal(running, owner, alice):
    job, withdrawn = await submit(alice, owner), asyncio.Event()
    await alice.open(job)

    async def chunks():
        await withdrawn.wait()
        yield pb.UploadChunk(start=pb.UploadStart(job_id=job, kind="bundle"))
        yield pb.UploadChunk(data=b"false")
        yield pb.UploadChunk(finish=pb.UploadFinish(size=5, sha256=hashlib.sha256(b"false").digest()))

    held = alice.artifacts.Upload(chunks())
    await asyncio.sleep(0.2)  # the guard admits the call
    successor = successor_of_alice(running.config)
    try:
        stored = await successor.upload(job, "bundle", b"the real one")
        withdrawn.set()
        await held.code()
        assert await successor.stat(job, "bundle") == stored
        assert (await refusal(answer_to(held))).reason is Reason.REVOKED
    finally:
        await successor.close()


async def test_an_open_watch_shows_no_event_after_a_withdrawal(running, owner, alice):
    job = await submit(alice, owner)
    held = alice.jobs.Watch(pb.WatchRequest(job_id=job))
    await held.read()
    successor = successor_of_alice(running.config)
    await successor.jobs.Cancel(pb.CancelJobRequest(job_id=job))
    await successor.close()
    assert (await refusal(held.read())).reason is Reason.REVOKED


@pytest.mark.parametrize("before", ["refuse_earlier", "withdraw_ticket"])
def test_no_ticket_that_is_used_during_a_withdrawal_outlasts_it(scene, tmp_path, monkeypatch, before):
    scene.join("owner", "carol")
    members.agree(scene, owners={name: scene.request(name).words for name in ("alice", "carol")})
    step = getattr(init, before)

    def overtaken(*given):
        certified(scene.board, scene, "carol")
        step(*given)

    monkeypatch.setattr(init, before, overtaken)
    assert members.is_admitted(scene, removals.replaced(scene, "carol", tmp_path / "out"))
    assert not members.is_admitted(scene, certified(scene.board, scene, "carol"))


def test_withdrawals_at_the_same_time_all_count(scene):
    config, names = scene.board.config, [f"w{each}" for each in range(16)]
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(lambda name: refuse_earlier(config, "worker", name, 1), names))
    assert [name for name in names if not refused_before(config, f"worker {name}")] == []
