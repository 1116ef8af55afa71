"""A hostile giver lists ids that are not its own."""

import time

import pytest

from keyquorum_core.changes.owners import ListedService, ServiceValue, ended
from keyquorum_core.job.manifest import peek_manifest
from keyquorum_core.job.service import revocation_id
from tests.support.bed.cluster import connect, running_cluster, scene
from tests.support.keys.earlier_quorums import push, with_bob
from tests.support.rights.services import TERMS, folder, owners
from tests.support.scenes.changes import owners_change

__all__ = ["folder", "owners", "running_cluster", "scene", "with_bob"]
pytestmark = pytest.mark.slow


async def test_an_update_under_the_givers_name_spares_the_heirs_rights(owners, folder, monkeypatch, tmp_path):
    dora = owners.new("dora")
    async with connect(owners.scene) as alice:
        await alice.service_create(folder, **TERMS)
        with owners.scene.wire.record("Services/List") as calls:
            (own,) = await alice.services()
        await push(owners.scene, alice, tmp_path)
        grant = await alice.grant_create("d", to="bob", until="1d", unrestricted=True)
    service = peek_manifest(calls[0].answers[0].services[0].manifest), bytes.fromhex(own.manifest_sha256)
    listed = tuple(ListedService(x, int(time.time()) + 9999) for x in (revocation_id(service[1]), grant.id))
    value = ServiceValue(owner="dora", identity=dora.identity.public, name="model", services=listed)
    await owners.enter(owners_change(owners.committee, dora.identity, value))
    await owners.transfer(dora, owners.alice)
    monkeypatch.setenv("KEYQUORUM_FOR", "dora")
    async with connect(owners.scene) as heir:
        await heir.service_create(folder, **TERMS)
        assert owners.gate_serves(service)
        await heir.service_update(folder)
        mark = ended(owners.alice.identity.public, grant.id)
        assert not (await heir._session.changes("owner").read([mark])).statements.newest(mark).digest
    assert owners.gate_serves(service)
