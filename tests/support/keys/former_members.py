"""Headers that former members of a team forge, and that the coordinator shows."""

import io

import pytest

from keyquorum.cluster.connection import ClientConnection
from keyquorum.cluster.progress import silent
from keyquorum.data.sealed.sealing import Sealer, describe
from keyquorum.sharing.grants.named_data import find_data
from keyquorum_core.changes.owners import DataSetValue
from keyquorum_core.errors import KeyquorumError
from keyquorum_protos.v1.data_store_pb2 import DataSetName, StoredDataSet
from keyquorum_protos.v1.sealing_pb2 import AddGrantRequest, FindDataRequest
from tests.support.bed.cluster import connect
from tests.support.keys.earlier_quorums import bobs_profile, member, warnings
from tests.support.scenes.changes import owners_change


async def forge(alice, signer, folder):
    to, me = await alice.key_export("key-1"), await alice._session.unlocked("owner")  # only public parts are used
    (folder / "false").write_text("forged")
    return Sealer(describe(to, me, "d", "personal", ""), to, signer, silent).seal(folder / "false", folder / "f.kqs")


def everywhere(patch, header, complete=True):
    """The coordinator shows this header in every answer. Unlike the wire, this also answers for data that it lacks."""
    honest = ClientConnection.unary

    async def unary(self, method, request, **options):
        if isinstance(request, DataSetName | FindDataRequest):
            return StoredDataSet(header=header.encoded, complete=complete)
        if isinstance(request, AddGrantRequest):
            return None
        answer = await honest(self, method, request, **options)
        for stored in getattr(answer, "data_sets", [answer]):
            if isinstance(stored, StoredDataSet):
                stored.header, stored.complete = header.encoded, complete
        return answer

    patch.setattr(ClientConnection, "unary", unary)


async def refusals_of_a_previous_owners_header(owners, folder, monkeypatch):
    """bob has pushed ``d`` for alice, who took over from dora. The coordinator shows a header by dora's retired key.

    Returns the errors of alice and bob."""
    old, scene = owners.new("dora"), owners.scene
    await owners.transfer(old, owners.alice)
    monkeypatch.setenv("KEYQUORUM_FOR", "dora")
    async with connect(scene) as alice, bobs_profile(scene) as bob:
        await alice.team_add("bob", until="1d", identity=scene.committee.folder / "bob.pub.json")
        (folder / "p").write_text("x")
        await bob.encrypt("key-1", folder / "p", folder / "d.kqs", name="d", classification="personal")
        await bob.data_push(folder / "d.kqs")
        await alice.grant_create("d", to="bob", until="1d", unrestricted=True)
        everywhere(monkeypatch, await _seal_as(old, alice, folder))
        return [await _refusal(client, "d") for client in (alice, bob)]


async def refusals_of_a_former_members_header(owners, folder, monkeypatch, caplog):
    """alice has inherited the name ``d``, and the coordinator shows a header that bob signed after his removal.

    Returns the errors of alice and bob."""
    old, scene = owners.new("alice"), owners.scene
    async with connect(scene) as alice, bobs_profile(scene) as bob:
        real = await _seal_as(old, alice, folder)
        value = DataSetValue(owner="alice", identity=old.identity.public, name="d", digest=real.digest)
        await owners.enter(owners_change(owners.committee, old.identity, value))
        await owners.transfer(old, owners.alice)
        false = await forge(alice, await member(scene, alice, bob), folder)
        caplog.clear()
        with monkeypatch.context() as patch:
            everywhere(patch, real)
            assert (await find_data(alice._session, "d")).digest == real.digest
        assert not warnings(caplog)
        everywhere(monkeypatch, false)
        return [await _refusal(client, "alice/d") for client in (alice, bob)]


async def _seal_as(keys, client, folder):
    to = await client.key_export("key-1")
    sealer = Sealer(describe(to, keys, "d", "personal", ""), to, keys.identity, silent)
    return sealer.seal(io.BytesIO(b"x"), folder / "previous.kqs")


async def _refusal(client, name):
    with pytest.raises(KeyquorumError) as caught:
        await find_data(client._session, name)
    return caught.value
