"""Real clients push and remove data sets: in commands that overlap, and as the heir of several names."""

import re
from types import SimpleNamespace

import pytest

from keyquorum.cluster.progress import silent
from keyquorum.data import store
from keyquorum.data.ledger_changes import DataSetChanges
from keyquorum.data.sealed.file import read_sealed
from keyquorum.data.sealed.key_release import rewrap_header
from keyquorum_core.changes.owners import DataSetValue
from keyquorum_core.errors import Reason, StateError
from keyquorum_custodian.trust.data_notices import dependents
from tests.support.bed.cluster import connect, fails, running_cluster
from tests.support.bed.lies import rewrite_stored_data_sets
from tests.support.keys.held_requests import delay
from tests.support.rights.services import owners
from tests.support.rights.stored_data import sealed
from tests.support.scenes.changes import owners_change

__all__ = ["owners", "running_cluster"]
pytestmark = pytest.mark.slow


async def kept_epochs(owners):
    await owners.enter()
    return [[each.epoch for each in dependents(node.keystore, "key-1")] for node in owners.committee.nodes.values()]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("delayed", ["data remove", "data push"])
async def test_a_data_set_that_has_its_name_keeps_its_epoch(owners, monkeypatch, delayed):
    async with connect(owners.scene) as client:
        path = await sealed(owners, client)
        if delayed == "data remove":
            await client.data_push(path)
            delay(monkeypatch, store, "track", lambda: client.data_push(path))
            await client.data_remove("scans")
        else:
            delay(monkeypatch, DataSetChanges, "name", lambda: client.data_remove("scans"))
            await client.data_push(path)
        await store.require_meant(client._session, read_sealed(path))
        assert await kept_epochs(owners) == [[1]] * 3
        await client.data_push(path)
        await client.data_remove("scans")
    assert await kept_epochs(owners) == [[]] * 3


async def test_a_push_of_an_older_header_does_not_release_the_epoch_of_a_rewrap(owners):
    """The coordinator answers the push with the older header. Each command would release the other's epoch."""
    async with connect(owners.scene) as client:
        await client.data_push(path := await sealed(owners, client))
        await client.key_rotate("key-1")
        await client.data_rewrap("scans")
        assert await kept_epochs(owners) == [[2]] * 3
        headers = [read_sealed(path).encoded, None]
        rewrite_stored_data_sets(owners.scene, lambda stored: setattr(stored, "header", headers.pop() or stored.header))
        await store.Store(client._session).announce(read_sealed(path))
    assert await kept_epochs(owners) == [[1, 2]] * 3


def ends_push_with(scene, header):
    """The coordinator answers ``Complete`` with this header."""
    scene.wire.rewrite("DataStore/Complete", lambda stored: setattr(stored, "header", header.encoded))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("meanwhile", ["nothing", "data remove"])
async def test_a_push_that_ends_with_a_newer_header_keeps_both_epochs(owners, monkeypatch, caplog, meanwhile):
    async with connect(owners.scene) as client:
        path = await sealed(owners, client)
        await client.key_rotate("key-1")
        ends_push_with(owners.scene, await rewrap_header(client._session, read_sealed(path), None, silent))
        if meanwhile == "data remove":
            delay(monkeypatch, DataSetChanges, "name", lambda: client.data_remove("scans"))
        assert (await client.data_push(path)).epoch == 2
        assert await kept_epochs(owners) == [[1, 2]] * 3
        await client.data_deregister("key-1", 1, re.findall(r"--key key-1 --epoch 1 --digest (\w+)", caplog.text))
    assert await kept_epochs(owners) == [[2]] * 3


async def test_a_push_after_a_rewrap_neither_keeps_nor_reports_the_released_epoch(owners):
    async with connect(owners.scene) as client:
        await client.data_push(path := await sealed(owners, client))
        await client.key_rotate("key-1")
        await client.data_rewrap("scans")
        assert (await client.data_push(path)).epoch == 2
        ends_push_with(owners.scene, read_sealed(path))
        await fails(Reason.EPOCH, client.data_push(path))
    assert await kept_epochs(owners) == [[2]] * 3


async def test_a_delayed_rewrap_does_not_release_the_epoch_of_a_later_push(owners, monkeypatch):
    async def remove_and_push():
        await client.data_remove("scans")
        await client.data_push(path)

    async with connect(owners.scene) as client:
        await client.data_push(path := await sealed(owners, client))
        await client.key_rotate("key-1")
        delay(monkeypatch, store, "track", remove_and_push)
        await client.data_rewrap("scans")
        assert (await client.data_set("scans")).epoch == 1
    assert await kept_epochs(owners) == [[1]] * 3


@pytest.mark.sampled(1)
@pytest.mark.parametrize("then", ["data push", "data push, data remove"])
async def test_a_withheld_push_of_inherited_data_is_void_after_the_next_push(owners, monkeypatch, then):
    def header(keys, digest):
        about = SimpleNamespace(owner="dora", name="scans", owner_identity=keys.identity.public)
        return SimpleNamespace(description=about, digest=digest, key_id="demo")

    def withhold(request):
        withheld.append(request.content)
        raise StateError(Reason.STATE, "withheld")

    withheld = []
    await owners.transfer(dora := owners.new("dora"), owners.alice)
    old, new = header(dora, "a" * 64), header(owners.alice, "b" * 64)
    monkeypatch.setenv("KEYQUORUM_FOR", "dora")
    async with connect(owners.scene) as client:
        listing = await DataSetChanges.of(client._session)
        with owners.scene.wire.rewrite_requests("Changes/Enter", withhold):
            await fails(Reason.STATE, listing.name(old))
        await listing.name(new)
        if "remove" in then:
            await listing.remove(new, by_name=True)
        await owners.enter(withheld[0])
        await fails(Reason.NOT_FOUND, store.require_meant(client._session, old))


async def names(owners, keys, owner, digest):
    value = DataSetValue(owner=owner, identity=keys.identity.public, name="scans", digest=digest)
    await owners.enter(owners_change(owners.committee, keys.identity, value))
    return value


@pytest.mark.sampled(1)
@pytest.mark.parametrize("used_by", ["the heir", "an earlier heir"])
async def test_an_heir_removes_a_name_that_is_also_used_for_another_owner(owners, monkeypatch, used_by):
    dora, bob = owners.new("dora"), owners.new("bob")
    inherited = await names(owners, dora, "dora", "a" * 64)
    await owners.transfer(dora, bob)
    if used_by == "an earlier heir":
        other = await names(owners, bob, "bob", "b" * 64)
    await owners.transfer(bob, owners.alice)
    if used_by == "the heir":
        other = await names(owners, owners.alice, "bob", "b" * 64)
    monkeypatch.setenv("KEYQUORUM_FOR", "dora")
    about = SimpleNamespace(owner="dora", name="scans", owner_identity=dora.identity.public)
    async with connect(owners.scene) as client:
        listing = await DataSetChanges.of(client._session)
        await listing.remove(SimpleNamespace(description=about, digest="a" * 64), by_name=True)
        stated = (await client._session.changes("owner").read([inherited.topic, other.topic])).statements
        assert [stated.newest(each.topic).value for each in (inherited, other)] == ["", "b" * 64]
        await fails(Reason.DIGEST, listing._newest(other))  # the coordinator sends only the lists of dora


async def test_an_heir_uses_a_name_that_it_has_removed_for_another_owner_and_reads_no_list_of_a_stranger(owners):
    await owners.transfer(owners.new("dora"), owners.alice)
    await names(owners, owners.alice, "dora", "")
    erin, frank = owners.new("erin"), owners.new("frank")
    strangers = [await names(owners, each, each.name, "a" * 64) for each in (erin, frank)]
    await owners.transfer(erin, frank)
    async with connect(owners.scene) as client:
        await client.data_push(await sealed(owners, client))
        for each in strangers:
            await fails(Reason.DIGEST, (await DataSetChanges.of(client._session))._newest(each))
