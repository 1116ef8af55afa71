"""The coordinator delays one command while another one runs. If both succeed, the result is that of some order (G9)."""

import asyncio
import time
from dataclasses import replace
from types import SimpleNamespace

import pytest

from keyquorum.addons.collateral import delivery
from keyquorum.addons.console import key_orders
from keyquorum.data.ledger_changes import DataSetChanges
from keyquorum.secrets.epochs import SecretEpochs
from keyquorum_core.changes.owners import DataSetValue, Notice
from keyquorum_core.changes.topics import Topic
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.operators.bulletin import peek_bulletin, sign_bulletin
from keyquorum_custodian.trust.data_notices import dependents
from tests.explore.owners import cluster as model
from tests.support.bed.cluster import ABOUT, connect, running_cluster, scene
from tests.support.keys.held_requests import delay
from tests.support.vendors.vendor_services import appoint

__all__ = ["running_cluster", "scene"]
pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
@pytest.mark.parametrize("delayed", ["secret oldest", "secret oldest, over a rotation", "secret release"])
async def test_no_release_ends_an_epoch_that_may_decrypt(scene, monkeypatch, delayed):
    async def retire():
        await client.key_rotate("key-1")
        await cipher.set_oldest(2)

    async def retire_and_release():
        await retire()
        await cipher.release_epochs()

    recorded = scene.wire.record("Changes/Enter")
    async with connect(scene) as client:
        cipher = client.cipher("key-1", name="secrets", **ABOUT)
        await cipher.encrypt(b"secret")
        if delayed == "secret release":
            await retire()
            delay(monkeypatch, SecretEpochs, "state", lambda: cipher.set_oldest(1))
            await cipher.release_epochs()
        elif delayed == "secret oldest":
            await retire()
            delay(monkeypatch, DataSetChanges, "oldest", cipher.release_epochs)
            await cipher.set_oldest(1)
        else:
            delay(monkeypatch, DataSetChanges, "oldest", retire_and_release)
            await cipher.set_oldest(1)
        state = await cipher.state()
    assert state.oldest == 1
    entered = [peek_bulletin(call.requests[0].content) for call in recorded.calls]
    notices = [Notice.read(each) for each in entered if each.kind == Notice.KIND]
    (release,) = (each for each in notices if each.notice.waits)
    for node in scene.committee.nodes.values():
        # This is what each custodian does at the end of the waiting period.
        if state.epochs[-1].release_at is not None:
            node.data_notices.keep_entered(release, node.reader.read)
        assert dependents(node.keystore, "key-1", 1)


async def test_a_replaced_appointment_is_not_reported_as_delivered(scene):
    operator, roster = scene.committee.operator.identity, scene.committee.roster
    first = replace(peek_bulletin(appoint(operator, [operator], int(time.time()))), cluster_id=roster.cluster_id)
    second = replace(first, version=2, replaces=first.digest)
    async with connect(scene) as client:
        where = client._session.connection("operator"), client._session.profile
        for each in (first, first, second, second):
            assert await delivery._enter(*where, sign_bulletin(each, [operator])) == ""
        assert "a later change has replaced it" in await delivery._enter(*where, sign_bulletin(first, [operator]))


async def test_two_pushes_of_an_heir_do_not_both_succeed_without_a_name(monkeypatch):
    """Each push removes the name under the identity of the other one's data set."""
    model.stand_in(monkeypatch)
    cluster, both_named, honest = model.Cluster(), asyncio.Barrier(2), DataSetChanges._remove_elsewhere
    cluster.transfer("giver", "bob", by_operators=False)

    async def delayed(*given):
        await both_named.wait()
        return await honest(*given)

    async def push(sealer, digest):
        about = SimpleNamespace(owner="hospital", name="cohort", owner_identity=model.public(sealer))
        try:
            await model.Client(cluster, "bob").listing.name(
                SimpleNamespace(digest=digest, description=about, key_id="demo")
            )
        except KeyquorumError as error:
            return error.reason

    def meanings():
        return {
            cluster.newest(Topic(DataSetValue.KIND, "hospital/cohort", model.public(each))).value
            for each in ("giver", "bob")
        }

    with monkeypatch.context() as delaying:
        delaying.setattr(DataSetChanges, "_remove_elsewhere", delayed)
        reasons = await asyncio.gather(push("giver", "a" * 64), push("bob", "b" * 64))
    assert meanings() == {""}
    assert Reason.STATE in reasons
    assert await push("bob", "b" * 64) is None
    assert meanings() == {"", "b" * 64}


async def test_the_console_rotates_only_the_epoch_on_its_page(scene, monkeypatch):
    request = SimpleNamespace(method="POST", query_params={"key": "key-1", "epoch": "1"})
    monkeypatch.setattr(key_orders, "_PATIENCE", 600)
    async with connect(scene) as client:
        orders = key_orders.KeyOrders(SimpleNamespace(client=lambda: asyncio.sleep(0, client)), print)
        delay(monkeypatch, key_orders.KeyOrders, "_order", lambda: client.key_rotate("key-1"))
        with pytest.raises(KeyquorumError):
            await orders.rotate(request)
        assert (await client.key("key-1")).epoch == 2
