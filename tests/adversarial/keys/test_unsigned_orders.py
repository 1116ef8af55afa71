"""A caller that has only an operator's TLS key cannot skip the checks of a scheduled erasure."""

import pytest

from keyquorum_coordinator.services.tables import ServiceRow
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.plan import OrderedBy
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.errors import Reason
from tests.support.bed.cluster import connect, running_cluster, scene
from tests.support.scenes.ceremony_scene import refusal
from tests.support.scenes.coordinator import new_job

__all__ = ["running_cluster", "scene"]
pytestmark = pytest.mark.slow


async def test_it_erases_no_epoch_that_a_job_needs(scene):
    server = scene.running.server
    await scene.generate("k1", policy=KeyPolicy(retain_seconds=0))
    await server.job_requests.jobs.submit(new_job(), lambda session: None)
    await scene.run(await scene.plan(CeremonyKind.ROTATE, "k1"))
    await server.tending.look()
    assert (await server.ceremonies.key("k1", 1)).state == "retired"
    error = await refusal(scene.run(await scene.plan(CeremonyKind.DESTROY, "k1", 1, ordered_by=OrderedBy.POLICY)))
    assert error.reason is Reason.KEY_STATE
    assert (await server.ceremonies.key("k1", 1)).state == "retired"


async def store_data_set(scene, folder):
    (folder / "plain").write_text("x")
    async with connect(scene) as alice:
        await alice.encrypt("k1", folder / "plain", folder / "d.kqs", name="d", classification="personal")
        await alice.data_push(folder / "d.kqs")
        await alice.data_deregister("k1", 1, None)


async def store_service(scene, _):
    names = {"service_id": "a" * 26, "owner": "alice", "name": "model", "key_id": "k1", "epoch": 1}
    row = ServiceRow(**names, number=1, not_after=1 << 40, revoked=False, problem="", manifest=b"", bundle=b"")
    await scene.running.server.database.write(lambda session: session.add(row))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("store", [store_data_set, store_service])
async def test_nor_one_that_the_schedule_keeps_without_a_registration(scene, tmp_path, store):
    server = scene.running.server
    await scene.generate("k1", policy=KeyPolicy(retain_seconds=0))
    await store(scene, tmp_path)
    await scene.run(await scene.plan(CeremonyKind.ROTATE, "k1"))
    await server.tending.look()
    assert (await server.ceremonies.key("k1", 1)).state == "retired"
    error = await refusal(scene.run(await scene.plan(CeremonyKind.DESTROY, "k1", 1, ordered_by=OrderedBy.POLICY)))
    assert error.reason is Reason.KEY_STATE
    claims_canary = {"ordered_by": OrderedBy.POLICY, "policy": KeyPolicy(retain_seconds=0, canary=True)}
    error = await refusal(scene.run(await scene.plan(CeremonyKind.DESTROY, "k1", 1, **claims_canary)))
    assert "still need" in error.message
