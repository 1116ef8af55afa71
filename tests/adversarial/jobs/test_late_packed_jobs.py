"""A packed job of an ended epoch does not reach the coordinator, which may have that epoch's seeds."""

from unittest.mock import AsyncMock

import pytest

from keyquorum.cluster.progress import silent
from keyquorum.jobs.methods import JobMethods, read_folder
from keyquorum.jobs.packed import packing
from keyquorum_core.errors import Reason
from tests.support.bed.cluster import connect, fails, running_cluster, scene
from tests.support.client_world import job_folder
from tests.support.keys.held_requests import rotate

__all__ = ["running_cluster", "scene"]
pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
@pytest.mark.parametrize("rotation", ["before", "during", "after"])
async def test_a_rotation_and_the_submission_of_a_packed_job(scene, tmp_path, monkeypatch, rotation):
    check, checks = JobMethods._require_packed_epoch, []

    async def late(self, job):
        checks.append(job)
        if len(checks) == ["before", "during", "after"].index(rotation) + 1:
            await rotate(scene)
        await check(self, job)

    await rotate(scene)
    monkeypatch.setattr(JobMethods, "_require_packed_epoch", late)
    monkeypatch.setattr(packing, "upload", upload := AsyncMock(wraps=packing.upload))
    async with connect(scene) as client:
        to, owner = await client.key_export("key-1"), await client._session.unlocked("owner")
        folder, file = read_folder(job_folder(tmp_path / "job")), tmp_path / "job.kqj"
        job = packing.pack(folder, file, to, owner, None, silent, tmp_path / "job.key")
        if rotation == "after":
            assert [(await client.submit_packed(file)).id for _ in range(2)] == [job, job]
        else:
            await fails(Reason.KEY_STATE, client.submit_packed(file))
        assert (len(await client.jobs()), upload.await_count) == (rotation != "before", rotation == "after")
