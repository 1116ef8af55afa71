"""A worker starts no work under a roster that it knows to be replaced or ended.

The fake cluster is the attacker: a coordinator with the stolen keys of roster 1.
"""

import asyncio
import time
from dataclasses import replace
from unittest.mock import Mock

import pytest
from typer.testing import CliRunner

from deploy.guest import binding
from deploy.guest.__main__ import app
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason, RefusedError, UnavailableError
from keyquorum_core.job.options import JobOptions
from keyquorum_core.job.ranks import Card
from keyquorum_core.operators.roster import sign_roster
from keyquorum_gpu_worker.config import load_config
from keyquorum_gpu_worker.guest.folder import make_folder
from keyquorum_gpu_worker.guest.volume import Volume
from keyquorum_gpu_worker.jobs import job as job_module
from keyquorum_gpu_worker.jobs.pool.parent import JobPool
from keyquorum_gpu_worker.worker import Worker
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.unverified import hint
from tests.support.client_world import the_world
from tests.support.fakes.fake_worker_service import FakeCluster, successor
from tests.support.jobs import meeting as meetings
from tests.support.machines.volume import worker

__all__ = ["worker"]
pytestmark = pytest.mark.slow


def with_new_keys(first):
    custodians = tuple(replace(each, identity=Identity.generate().public) for each in first.custodians)
    return successor(first, custodians=custodians)


class Thief(FakeCluster):
    """Lets a rank wait for the other card until ``meanwhile`` has happened."""

    async def Meet(self, request, context):
        self.meanwhile()
        other = Card("a" * 64, bytes(32), "127.0.0.1:1").payload()
        return pb.MeetResponse(ranks=[pb.RankSaid(card=request.card), pb.RankSaid(card=other)])

    async def State(self, request, context):
        # Statements under the stolen keys would only make the worker wait for valid ones.
        raise RefusedError(Reason.ROSTER, "the thief has no keys of roster 2")

    async def Release(self, request, context):
        if self.jobs[request.job_id].manifest.options.nodes <= 1:
            async for event in super().Release(request, context):
                yield event
            return
        raise RefusedError(Reason.POLICY, "the rank has accepted the windows of roster 1, and asks for its lease")


@pytest.fixture
async def thief():
    cluster = Thief()
    await cluster.start()
    yield cluster
    await cluster.stop()


@pytest.fixture
async def member(thief, tmp_path):
    (tmp_path / "scratch").mkdir()
    member = Worker(load_config(thief.worker_dir(tmp_path, scratch=tmp_path / "scratch")))
    yield member
    await member.close()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("on_disk", ["replaced", "ended"])
async def test_a_pools_job_starts_from_the_roster_that_the_pool_could_not_save(
    thief, member, tmp_path, monkeypatch, on_disk
):
    read_only = Mock(side_effect=UnavailableError(Reason.STORAGE, "the folder is read-only"))
    monkeypatch.setattr("keyquorum_gpu_worker.cluster.rosters.replace_file", read_only)
    first, job = thief.roster, thief.submit({"main.py": b""})
    second = with_new_keys(first)
    if on_disk == "ended":  # no attack: the cluster has renewed its roster
        thief.roster = second = replace(second, custodians=first.custodians)
        thief.certify(KeyPolicy())
    member._rosters.follow(sign_roster(second, [thief.operator]))
    if on_disk == "ended":
        ended = replace(first, expires_at=first.issued_at + 1)
        (tmp_path / "roster.json").write_bytes(sign_roster(ended, [thief.operator]))
    claimed = await member.claim(job.id)
    assert member._rosters.current == second
    await JobPool(member, tmp_path, 2)._in_process(claimed, member.share)
    assert job.state == {"replaced": "failed", "ended": "completed"}[on_disk]
    assert on_disk == "ended" or "no keys of roster 2" in job.error.message


@pytest.mark.parametrize("roster", ["replaced", "ended"])
async def test_a_rank_that_was_kept_waiting_asks_for_no_lease_under_its_old_roster(
    thief, member, tmp_path, monkeypatch, roster
):
    def meanwhile():
        if roster == "replaced":
            (tmp_path / "roster.json").write_bytes(sign_roster(with_new_keys(thief.roster), [thief.operator]))
        else:
            member._rosters._clock = lambda: thief.roster.expires_at

    thief.meanwhile = meanwhile
    monkeypatch.setattr(meetings.meeting, "Network", meetings.Network)
    monkeypatch.setattr(member._provider, "require", lambda manifest: None)
    monkeypatch.setattr("keyquorum_gpu_worker.jobs.job.head_start_for", lambda *_: None)
    job = thief.submit({"main.py": b""}, options=JobOptions(nodes=2))
    claimed = await member.claim(job.id)
    hint(claimed).seat = "0"
    async with asyncio.timeout(60):
        await member._do(claimed)
    assert "asks for its lease" not in job.error.message


def test_a_host_cannot_boot_a_new_image_with_a_roster_from_before_it_was_bound(worker, monkeypatch):
    first, signers = the_world().roster, [the_world().operator]
    (worker / "roster.json").write_bytes(sign_roster(first, signers))
    old = Volume.parse(binding.make_volume(worker))
    (worker / "roster.json").write_bytes(sign_roster(with_new_keys(first), signers))
    for name in ("plain", "bound", "measured"):
        (worker / name).mkdir()
    for name in binding.FILES:
        (worker / "plain" / name).touch()
    monkeypatch.setattr(binding.cpio, "archive", archive := Mock(return_value=b""))
    monkeypatch.setattr(binding, "write_image", Mock())
    monkeypatch.setattr("deploy.guest.__main__._show", Mock())
    done = CliRunner().invoke(app, f"bind --dir {worker} --image {worker}/plain --out {worker}/bound")
    assert done.exit_code == 0, done.output
    for name, data in archive.call_args.args[0].items():
        (worker / name).write_bytes(data)
    make_folder(worker / "new", worker / "measured", Volume.parse(binding.make_volume(worker)), int(time.time()))
    with pytest.raises(RefusedError, match="older"):
        make_folder(worker / "old", worker / "measured", old, int(time.time()))


async def test_a_job_takes_no_first_lease_after_the_end_of_its_roster(thief, member, monkeypatch):
    obtain = job_module.obtain_key

    async def delayed(link, documents, roster, *more, **named):
        obtained = await obtain(link, documents, roster, *more, **named)
        object.__setattr__(roster, "expires_at", roster.issued_at + 1)
        return obtained

    monkeypatch.setattr(job_module, "obtain_key", delayed)
    job = thief.submit({"main.py": b""})
    claimed = await member.claim(job.id)
    member._rosters.current = replace(member.roster)  # parsed rosters are shared
    await member._do(claimed)
    assert "roster" in job.error.message
    assert job.error.reason == "EXPIRED"
