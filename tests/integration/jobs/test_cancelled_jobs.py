"""What `job cancel` enters in the ledger, and what it says."""

import pytest

from keyquorum_core.changes.owners import cancelled_job
from tests.support.bed.cluster import connect, running_cluster, scene
from tests.support.client_world import job_folder

__all__ = ["running_cluster", "scene"]
pytestmark = pytest.mark.slow


async def submitted(client, folder):
    return (await client.submit(job_folder(folder / "job"), key="key-1")).id


async def test_custodians_know_of_a_cancellation(scene, tmp_path, caplog):
    async with connect(scene) as client:
        job = await client.cancel(await submitted(client, tmp_path))
        assert (job.state, job.as_dict()["confirmed"]) == ("cancelled", True)
        assert "cancel" not in caplog.text
        session = client._jobs._session
        topic = cancelled_job(job.manifest.owner_identity, job.id)
        assert (await session.changes("owner").read([topic])).statements.newest(topic).digest


async def test_without_a_quorum_a_job_is_cancelled_with_a_warning(scene, tmp_path, caplog):
    async with connect(scene) as client:
        job = await submitted(client, tmp_path)
        for name in scene.committee.ids[1:]:
            await scene.down(name)
        cancelled = await client.cancel(job)
    assert (cancelled.state, cancelled.as_dict()["confirmed"]) == ("cancelled", False)
    assert f"custodians have not confirmed that job {job} is cancelled" in caplog.text
