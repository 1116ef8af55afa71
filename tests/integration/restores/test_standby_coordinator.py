"""A restored copy and the original coordinator share one store, and only the one that custodians serve uses it."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from keyquorum_coordinator.backup.create import create_backup
from keyquorum_coordinator.backup.restore import Places, restore_backup
from keyquorum_coordinator.config import CONFIG_NAME, load_config
from keyquorum_core.errors import Reason
from keyquorum_core.job.manifest import sign_manifest
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.listeners.ports import choose_port
from tests.support.restores.ledger import Scene, eventually, founded_scene
from tests.support.scenes.coordinator import refusal

pytestmark = pytest.mark.slow

PASSPHRASE = "correct horse"


@pytest.fixture
async def original(tmp_path):
    async with founded_scene(tmp_path) as scene:
        async with scene.coordinator() as running:
            await scene.release(running)
        yield scene


@pytest.fixture
def copy(original, tmp_path):
    backup, folder = tmp_path / "backup", tmp_path / "copy"
    create_backup(original.config, backup, PASSPHRASE, 1000)
    folder.mkdir()
    with backup.open("rb") as source:
        restore_backup(source, PASSPHRASE, folder, Places(str(original.config.directory)), anyway=False)
    settings = folder / CONFIG_NAME
    settings.write_text(settings.read_text().replace(original.config.listen, f"127.0.0.1:{choose_port()}"))
    restored = Scene(original.committee, load_config(folder), None)
    restored.appended = original.appended
    return restored


def stored_files(scene):
    folders = [scene.config.directory / name for name in ("artifacts", "ledger")]
    return {path: path.stat().st_mtime_ns for folder in folders for path in folder.rglob("*")}


async def job_states(running):
    await running.server.catching_up.wait()
    listed = await running.caller("owner", "alice").jobs.List(pb.ListJobsRequest())
    return {job.job_id: job.state for job in listed.jobs}


@pytest.mark.parametrize("reachable", [0, 1])
@pytest.mark.sampled(1)
async def test_a_copy_leaves_the_store_alone_until_enough_custodians_have_answered(original, copy, reachable):
    for server in list(original.servers.values())[reachable:]:
        await server.stop(0)
    before = stored_files(original)

    async with copy.coordinator("asking") as running:
        alice = running.caller("owner", "alice")
        reserve = pb.StockRequest(key_id="key-1", name="secrets", scope=bytes(32), stock=b"key slots")
        calls = alice.jobs.List(pb.ListJobsRequest()), alice.keys.Stock(reserve)
        for refused in await asyncio.gather(*map(refusal, calls)):
            assert refused.reason is Reason.UNAVAILABLE
            assert "no other coordinator is running" in refused.message
        assert not [finding for finding in running.server.readiness.latest() if "rebuilding" in repr(finding)]
        assert stored_files(original) == before

        await original.stop_custodians()
        await original.start_custodians()
        await eventually(lambda: running.server.confirmation.state == "current")
        assert len(await job_states(running)) == 1


async def test_a_coordinator_that_stood_by_reads_the_jobs_of_the_other_before_it_serves(original, copy):
    committee = original.committee
    async with AsyncExitStack() as lifetime:
        replacement = await lifetime.enter_async_context(copy.coordinator())
        await copy.release(replacement)  # from now on, the custodians report that they serve it
        async with original.coordinator("standby") as returned:
            manifest = sign_manifest(committee.manifest("key-1"), committee.owner.identity)
            alice = replacement.caller("owner", "alice")
            job = (await alice.jobs.Submit(pb.SubmitRequest(manifest=manifest))).job_id
            await alice.jobs.Cancel(pb.CancelJobRequest(job_id=job))
            await copy.add(replacement, 1)
            await lifetime.aclose()

            await eventually(lambda: returned.server.confirmation.state == "current")
            assert (await job_states(returned)).get(job) == "cancelled"
