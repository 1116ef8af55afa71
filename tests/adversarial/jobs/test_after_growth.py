"""The cluster has grown from "2 of 3" to "3 of 5". Two of the first three custodians lie, with the coordinator."""

import asyncio
import io
import time
from dataclasses import replace
from unittest.mock import Mock

import pytest

from keyquorum.addons.prepare import api as prepare
from keyquorum.cli.commands.data.seal import offline
from keyquorum_core.changes.epochs import key_topic
from keyquorum_core.changes.statement import LedgerStatement
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.release.ciphertext import epoch_of
from keyquorum_protos.v1 import changes_pb2, outlook_pb2
from tests.support.bed.cluster import ABOUT, connect, next_roster, running_cluster, scene, without_previous_rules
from tests.support.bed.lies import (
    rewrite_statements,
    rewrite_status_statements,
)
from tests.support.custodian import PASSPHRASE
from tests.support.keys.earlier_quorums import (
    LIARS,
    add_two_custodians,
    approved,
    forge,
    give_policy,
    grow,
    grown,
    identity,
    invent,
    push,
    resign,
    stub,
    zeros,
)

__all__ = ["grown", "running_cluster", "scene"]
pytestmark = pytest.mark.slow


async def plant(scene, cipher, old_roster, digest, envelope):
    """For one look-up, the coordinator hides the new rosters, and the liars confirm an invented epoch 2."""

    def confirm_invention(answer):
        said = {name: LedgerStatement.peek(answer.statements[name]) for name in LIARS}
        answer.statements.clear()
        for name, s in said.items():
            tag = key_topic("key-1").tag
            topics = tuple(replace(t, newest=digest, decided=digest) if t.tag == tag else t for t in s.topics)
            s = replace(s, roster=old_roster, ledger_roster=old_roster, applied=s.asked, decided=s.asked, topics=topics)
            answer.statements[name] = s.sign(identity(scene, name))

    with (
        scene.wire.rewrite("Keys/Get", lambda key: setattr(key, "certificate", envelope)),
        rewrite_statements(scene, confirm_invention),
    ):
        await cipher.decrypt_many([forge(cipher._scope, 2, b"")])


async def test_a_planted_certificate_ends_with_its_roster(scene, tmp_path):
    rule, old_roster, invented = scene.committee.quorum, scene.committee.roster.digest, invent(scene, 2)
    async with connect(scene) as client:
        cipher = client.cipher("key-1", **ABOUT)
        await grow(scene)
        await plant(scene, cipher, old_roster, *invented)
        real = await client.key("key-1")
        assert client.profile.roster.digest == scene.committee.roster.digest
        assert (real.epoch, real.quorum) == (2, scene.committee.quorum)
        zeros(scene, stub(client), rule, 2)
        with pytest.raises(KeyquorumError):
            await client.encrypt("key-1", io.BytesIO(b"new secret"), tmp_path / "f", data_key=True, **ABOUT)
        with pytest.raises(KeyquorumError):
            await cipher.decrypt(forge(cipher._scope, 2, b"forged"))
        assert (await client._session.made_for(client._session.connection(), "key-1", 2)).quorum == real.quorum


@pytest.mark.sampled(1)
@pytest.mark.parametrize("to_epoch", [None, 2])
async def test_rewrap_moves_no_file_to_an_earlier_rule(scene, tmp_path, to_epoch):
    """Epoch 2 has "3 of 3", epoch 3 has "2 of 3", and the roster has "3 of 5"."""
    await scene.running.server.changes.take_offers(decide=True)
    await next_roster(scene, rule={"at_least": 3})
    async with connect(scene) as client:
        await approved(scene, client.key_rotate("key-1", renew=True))
        await client.encrypt("key-1", io.BytesIO(b"safe"), tmp_path / "f", data_key=True, **ABOUT)
    await next_roster(scene, rule={"at_least": 2})
    async with connect(scene) as client:
        await approved(scene, client.key_rotate("key-1", renew=True))
    await add_two_custodians(scene)
    async with connect(scene) as client:
        if to_epoch:
            await approved(scene, client.key_rotate("key-1", renew=True))
        with pytest.raises(KeyquorumError, match="another committee"):
            await client.rewrap(tmp_path / "f", to_epoch=to_epoch and 3)


async def test_the_call_that_follows_the_roster_uses_the_new_rule(scene):
    rule = scene.committee.quorum
    async with connect(scene) as client:
        (await client.data_key("key-1", **ABOUT)).close()
        await grow(scene)
        client._session._looked -= 301  # five minutes pass
        known = zeros(scene, stub(client), rule, 1)
        key = await client.data_key("key-1", name="new", **ABOUT)
        assert client.profile.roster.digest == scene.committee.roster.digest
        assert (key.epoch, known) == (2, [])


def serve_data(outlook):
    outlook.verdicts.add(until=int(time.time()) + 9_000_000, end="the policy document ends")
    for at, each in enumerate(outlook.subjects):
        if outlook_pb2.Subject.FromString(each).kind == "data":
            outlook.verdict_of[at] = len(outlook.verdicts) - 1


def list_as_epoch_2(scene, certificate):
    for rpc in ("Keys/List", "Keys/ListEpochs"):
        scene.wire.rewrite(rpc, lambda answer: answer.keys.add(key_id="key-1", epoch=2, certificate=certificate))


async def data_verdict(scene):
    async with connect(scene) as client:
        status = await client.status()
    (data,) = (each for each in status.prospects if each.kind == "data")
    return data, status


@pytest.mark.sampled(1)
@pytest.mark.parametrize("how", ["destroyed", "invented"])
async def test_the_status_shows_no_dead_data_as_working(scene, tmp_path, how):
    (digest, envelope), epoch = invent(scene, 2), 2 if how == "invented" else 1
    await scene.running.server.changes.take_offers(decide=True)
    if epoch == 2:
        await grow(scene)
    async with connect(scene) as client:
        if epoch == 1:
            give_policy(scene, version=40)
            digest = (await client.key("key-1")).certificate_sha256
        await push(scene, client, tmp_path)
    if epoch == 1:
        await grow(scene)
    async with connect(scene) as client:
        if epoch == 2:
            await approved(scene, client.key_rotate("key-1"))
        await approved(scene, client.key_destroy("key-1", epoch))
    data, status = await data_verdict(scene)
    assert (data.state, status.healthy) == ("fails", False)

    def relist(listed):
        listed.epochs.add(key_id="key-1", epoch=epoch, certificate_digest=digest, retired_at=int(time.time()))

    def edit(answer):
        for name in LIARS:
            resign(scene, answer, name, "outlook", outlook_pb2.Outlook, serve_data)
            resign(scene, answer, name, "epochs", changes_pb2.EpochList, relist)

    rewrite_status_statements(scene, edit)
    row = {"key_id": "key-1", "epoch": epoch, "certificate_digest": digest, "state": "retired"}
    scene.wire.rewrite("Cluster/Status", lambda status: status.epochs.add(**row))
    if how == "invented":
        list_as_epoch_2(scene, envelope)
    data, status = await data_verdict(scene)
    assert (data.state, status.healthy) == ("fails", False)


async def test_the_status_shows_no_real_key_as_a_canary(grown):
    digest, envelope = invent(grown, 2, canary=True)

    def relist(listed):
        next(x for x in listed.epochs if x.epoch == 2).certificate_digest = digest

    def edit(answer):
        del answer.statements["de-1"]
        for name in LIARS:
            resign(grown, answer, name, "epochs", changes_pb2.EpochList, relist)

    rewrite_status_statements(grown, edit)
    grown.wire.rewrite("Cluster/Status", relist)
    list_as_epoch_2(grown, envelope)
    async with connect(grown) as client:
        status = await client.status()
    assert (status.healthy, [x.canary for x in status.keys if x.active]) == (False, [False])


async def test_no_new_work_a_week_after_growth_without_a_renewal(scene, tmp_path, monkeypatch):
    without_previous_rules(monkeypatch)
    await scene.running.server.changes.take_offers(decide=True)
    async with connect(scene) as client:
        (tmp_path / "k").write_bytes((await client.key_export("key-1")).encoded)
    await add_two_custodians(scene)
    async with connect(scene) as client:
        for call in (
            client.encrypt("key-1", b"x", **ABOUT),
            client.encrypt("key-1", io.BytesIO(b"x"), io.BytesIO(), **ABOUT),
            client.data_key("key-1", **ABOUT),
            client.age_recipient("key-1", **ABOUT),
            client.key_export("key-1"),
            asyncio.to_thread(
                prepare._keys, client.profile, PASSPHRASE, "n", Mock(epoch=None, key="key-1", key_check=""), Mock()
            ),
        ):
            with pytest.raises(KeyquorumError, match="another committee"):
                await call
    with pytest.raises(KeyquorumError, match="not from the custodians"):
        offline(tmp_path / "k", None, None, scene.committee.folder / "profile.toml")


async def test_an_idle_client_after_shrinking(grown, tmp_path):
    async with connect(grown) as client:
        cipher = client.cipher("key-1", **ABOUT)
        old = await cipher.encrypt(b"old")
        for name in ("sealed", "keyed"):
            await client.encrypt("key-1", io.BytesIO(b"x"), tmp_path / name, data_key=name == "keyed", **ABOUT)
        await next_roster(grown, remove="de-1")
        await next_roster(grown, remove="jp-1", rule={"at_least": 2})
        async with connect(grown) as other:
            await approved(grown, other.key_rotate("key-1", renew=True))
        assert epoch_of(await cipher.rewrap(old)) == 3
        for name in ("sealed", "keyed"):
            assert (await client.rewrap(tmp_path / name)).epoch == 3
        assert (await client.status()).healthy
