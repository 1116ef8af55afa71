"""An honest coordinator replaces nothing for a former member, a stranger's signature or a repeated document."""

import time
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from keyquorum.data.sealed.file import read_sealed
from keyquorum_coordinator.api.changes import ChangesService
from keyquorum_coordinator.sharing import reviews_api
from keyquorum_core.changes.owners import DataSetValue
from keyquorum_core.datasets.deletion import DATA_SET, Deletion
from keyquorum_core.datasets.header import make_header
from keyquorum_core.datasets.request import Mailbox
from keyquorum_core.datasets.review import ReviewDecision
from keyquorum_core.errors import Reason
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_protos.v1 import data_store_pb2 as pb
from keyquorum_protos.v1.changes_pb2_grpc import ChangesStub
from keyquorum_protos.v1.data_store_pb2_grpc import DataStoreStub
from keyquorum_protos.v1.reviews_pb2 import ReviewDocument
from keyquorum_protos.v1.reviews_pb2_grpc import ReviewsStub
from tests.support.bed.cluster import connect, running_cluster, scene
from tests.support.keys.earlier_quorums import bobs_profile, push, with_bob
from tests.support.rights.services import Owners
from tests.support.rights.uploads import FOR_ALICE
from tests.support.scenes.coordinator import refusal

__all__ = ["running_cluster", "scene", "with_bob"]
pytestmark = pytest.mark.slow


def channel(scene, name="alice"):
    return scene.running.caller("owner", name).channel


@pytest.mark.sampled(1)
@pytest.mark.parametrize("member", ["present", "removed", "revoked", "narrowed"])
async def test_only_a_present_member_replaces_a_header(scene, tmp_path, member):
    async with connect(scene) as alice, bobs_profile(scene) as client:
        bob = await client._session.unlocked("owner")
        await push(scene, alice, tmp_path)
        await alice.team_add("bob", until="1d", names="e" if member == "narrowed" else None)
        if member == "removed":
            await alice.team_remove("bob")
        real, store = read_sealed(tmp_path / "d.kqs"), DataStoreStub(channel(scene))
        false = make_header(real.description, bytes(32), await alice.key_export("key-1"), bob.identity)
    if member == "revoked":
        owners = Owners(scene)
        owners.enter = scene.running.server.revocations.accept
        await owners.revoke(bob)
    await store.Announce(pb.AnnounceDataRequest(header=false.encoded, replaces=True)).code()
    is_replaced = (await store.Get(pb.DataSetName(name="d"))).header != real.encoded
    assert is_replaced is (member == "present")


@pytest.mark.quick
@pytest.mark.parametrize("heir", ["bob", "carol"])
async def test_a_members_retired_key_deletes_nothing(scene, tmp_path, monkeypatch, heir):
    async with connect(scene) as alice, bobs_profile(scene) as client:
        bob, owners = await client._session.unlocked("owner"), Owners(scene)
        await push(scene, alice, tmp_path)
        await alice.team_add("bob", until="1d")
    await owners.transfer(bob, owners.new(heir))
    digest, store = read_sealed(tmp_path / "d.kqs").digest, DataStoreStub(channel(scene, "bob"))
    order = Deletion(scene.committee.roster.cluster_id, DATA_SET, digest, bob.identity.public, int(time.time()))
    name = pb.DataSetName(name="d", deletion=order.sign(bob.identity))
    assert (await refusal(store.Remove(name, metadata=FOR_ALICE))).reason is Reason.UNKNOWN_OWNER
    if heir != "bob":
        assert (await refusal(store.Get(name, metadata=FOR_ALICE))).reason is Reason.UNKNOWN_OWNER


async def test_a_repeated_removal_ends_no_later_grant(scene, tmp_path, monkeypatch):
    seen, enter = [], ChangesService._enter
    monkeypatch.setattr(ChangesService, "_enter", lambda *given: seen.append(given[1]) or enter(*given))
    async with connect(scene) as alice:
        await push(scene, alice, tmp_path)
        await alice.data_remove("d")
        *_, removal = (each for each in seen if peek_bulletin(each.content).kind == DataSetValue.KIND)
        await alice.data_push(tmp_path / "d.kqs")
        await alice.grant_create("d", to="bob", until="1d", unrestricted=True)
        await ChangesStub(channel(scene)).Enter(removal)
        assert [each.state for each in await alice.grants()] == ["active"]


async def test_only_the_heir_replaces_a_key_for_requests(scene):
    owners, stub = Owners(scene), ReviewsStub(channel(scene))
    other = owners.new("carol")

    def put(keys, stub, **more):
        envelope = Mailbox(keys.identity.public, keys.recipient.public).sign(keys.identity)
        return stub.PutMailbox(ReviewDocument(envelope=envelope), **more)

    await put(owners.alice, stub)
    assert (await refusal(put(other, stub))).reason is Reason.UNKNOWN_OWNER
    async with connect(scene), bobs_profile(scene) as client:
        bob = await client._session.unlocked("owner")
    await owners.transfer(owners.alice, bob)
    await put(bob, ReviewsStub(channel(scene, "bob")), metadata=FOR_ALICE)


async def test_a_decision_counts_only_for_its_own_result(scene, monkeypatch):
    alice, stub = scene.committee.owner.identity, ReviewsStub(channel(scene))
    lock = SimpleNamespace(reviewers=[SimpleNamespace(name="alice", identity=alice.public)])
    monkeypatch.setattr(reviews_api, "lock_of", AsyncMock(return_value=lock))
    monkeypatch.setattr(reviews_api.ReviewsService, "_require_reviewer", AsyncMock())
    result = AsyncMock(return_value=SimpleNamespace(sha256=bytes(32)))
    monkeypatch.setattr(scene.running.server.job_requests.artifacts, "state", result)

    def approve(subject):
        return stub.Decide(
            ReviewDocument(id="a" * 26, envelope=ReviewDecision(subject, "alice", "bob", True).sign(alice))
        )

    await approve("0" * 64)
    assert (await refusal(approve("1" * 64))).reason is Reason.SIGNATURE_MISSING
