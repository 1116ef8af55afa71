"""The test bed is a newly founded cluster, and its wire changes what callers and nodes see."""

from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.operators.roster import RELEASE
from keyquorum_protos.v1.coordinator_pb2 import Job, ListKeysRequest
from tests.support.bed.cluster import ABOUT, connect, fails, running_cluster, scene  # noqa: F401
from tests.support.scenes.coordinator import Owner, submit


async def test_the_wire_records_drops_and_rewrites_calls(scene):  # noqa: F811
    assert (scene.committee.roster.version, scene.committee.roster.oldest_release) == (1, RELEASE)
    async with connect(scene) as client:
        with scene.wire.record("Keys/Derive") as calls:
            key = await client.derive_key("data", "x", key="key-1", **ABOUT)
        assert [(call.node, len(call.requests), bool(call.answers)) for call in calls] == [("coordinator", 1, True)]

        with scene.wire.drop("Keys/Derive", error=RefusedError(Reason.ROLE, "dropped")):
            await fails(Reason.ROLE, client.derive_key("data", "x", key="key-1", **ABOUT))
        with scene.wire.drop("Keys/Derive", at="ch-1"):
            assert await client.derive_key("data", "x", key="key-1", **ABOUT) == key

        with scene.wire.rewrite("Keys/List", lambda answer: answer.ClearField("keys")):
            assert not (await scene.operator.keys.List(ListKeysRequest())).keys
        assert (await scene.operator.keys.List(ListKeysRequest())).keys
        with scene.wire.rewrite_requests(
            "Keys/ListEpochs", lambda request: setattr(request, "key_id", "other")
        ) as calls:
            await fails(Reason.UNKNOWN_KEY, client.key_epochs("key-1"))
        assert calls


async def test_the_wire_replays_calls_to_a_restored_coordinator(scene):  # noqa: F811
    backup = scene.backup()
    owner = Owner("alice", scene.committee.owner.identity, scene.committee.owner.recipient)
    with scene.wire.record("Jobs/Submit") as calls:
        job = await submit(scene.running.caller("owner", "alice"), owner, key_id="key-1")
    assert scene.backup() != backup
    await scene.restore(backup)
    (answer,) = await scene.wire.replay(calls, scene.running.caller("owner", "alice").channel)
    assert Job.FromString(answer).job_id == job
