"""A caller that has only an operator's TLS key cannot skip the checks of a scheduled erasure."""

from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.plan import OrderedBy
from keyquorum_core.ceremony.states import Kind
from keyquorum_core.errors import Reason
from tests.adversarial.promises.test_keys_as_stated import older, scene
from tests.support.scenes.ceremony_scene import refusal
from tests.support.scenes.coordinator import new_job

__all__ = ["older", "scene"]


async def test_it_erases_no_epoch_that_a_job_needs(scene):
    server = scene.running.server
    await scene.generate("k1", policy=KeyPolicy(retain_seconds=0))
    await server.job_requests.jobs.submit(new_job())
    await scene.run(await scene.plan(Kind.ROTATE, "k1"))
    await server.tending.look()
    assert (await server.ceremonies.key("k1", 1)).state == "retired"
    error = await refusal(scene.run(await scene.plan(Kind.DESTROY, "k1", 1, ordered_by=OrderedBy.POLICY)))
    assert error.reason is Reason.KEY_STATE
    assert (await server.ceremonies.key("k1", 1)).state == "retired"
