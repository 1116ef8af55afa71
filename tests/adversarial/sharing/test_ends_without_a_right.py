"""An honest coordinator deletes or ends nothing for a retired key, or for a caller that has only the TLS key."""

import time

import pytest

from keyquorum.data.storage_methods import Store
from keyquorum.jobs.software import SoftwarePlan
from keyquorum.services.methods import _pack, _read
from keyquorum_coordinator.services.tables import ServiceRow
from keyquorum_core.changes.owners import DataSetValue, Withdrawal
from keyquorum_core.changes.rules import name_of
from keyquorum_core.changes.statement import Question
from keyquorum_core.errors import Reason
from keyquorum_protos.v1 import services_pb2 as pb
from keyquorum_protos.v1.changes_pb2 import EnterChangeRequest
from keyquorum_protos.v1.changes_pb2_grpc import ChangesStub
from keyquorum_protos.v1.services_pb2_grpc import ServicesStub
from keyquorum_runtime.rpc.changes import question_message
from tests.support.agents import describe
from tests.support.bed.cluster import connect, fails, running_cluster, scene
from tests.support.keys.earlier_quorums import push, with_bob
from tests.support.rights.services import TERMS, Owners, folder

__all__ = ["folder", "running_cluster", "scene", "with_bob"]
pytestmark = pytest.mark.slow


async def enter(scene, client, keys, value, replaces=""):
    content = value.signed(keys.identity, scene.committee.roster, int(time.time()), replaces)
    digest, connection = name_of(content).digest, client._session.connection("owner")
    question = question_message(Question("a" * 32, changes=(digest,)))
    request = EnterChangeRequest(content=content, question=question, restricts=True)
    await connection.unary(ChangesStub(connection.channel).Enter, request)
    return digest


async def bundle_of(scene, service):
    database = scene.running.server.job_requests.jobs.database
    return await database.read(lambda session: session.get_one(ServiceRow, service.id).bundle)


async def test_a_retired_key_ends_no_data_and_no_service_while_no_quorum_answers(scene, folder, tmp_path):
    owners = Owners(scene)
    async with connect(scene) as client:
        await push(scene, client, tmp_path)
        store = Store(client._session)
        entry, service = await store.get("d"), await client.service_create(folder, **TERMS)
        await owners.transfer(owners.alice, owners.new("carol"))
        for name in scene.committee.ids[:2]:  # one restarts, and a liar is silent
            await scene.down(name)
        await fails(Reason.UNKNOWN_OWNER, store.remove(entry.header, time.time()))
        withdrawal = Withdrawal(owner="alice", identity=owners.alice.identity.public, service="model")
        await fails(Reason.UNKNOWN_OWNER, enter(scene, client, owners.alice, withdrawal))
    assert await bundle_of(scene, service)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("other", ["identity", "name"])
async def test_another_list_ends_no_grant(scene, tmp_path, other):
    keys, name = (Owners(scene).new("alice"), "d") if other == "identity" else (scene.committee.owner, "e")
    async with connect(scene) as client:
        await push(scene, client, tmp_path)
        made, last = await client.grant_create("d", to="bob", until="1d", unrestricted=True), ""
        for digest in (made.grant.data_sha256, "a" * 64):
            value = DataSetValue(owner="alice", identity=keys.identity.public, name=name, digest=digest)
            last = await enter(scene, client, keys, value, last)
        assert [each.state for each in await client.grants()] == ["active"]


async def test_a_strangers_service_takes_no_name_from_the_owners(scene, tmp_path):
    stranger, now, model = Owners(scene).new("alice"), int(time.time()), describe(tmp_path / "model", "model")
    async with connect(scene) as client:
        folder, to = await _read(client._session, model, None), await client.key_export("key-1")
        packed = _pack(folder, SoftwarePlan(), to, stranger, now, now + 999)
        request = pb.CreateServiceRequest(manifest=packed[0], bundle=packed[1])
        connection = client._session.connection("owner")
        await fails(Reason.UNKNOWN_OWNER, connection.unary(ServicesStub(connection.channel).Create, request))
