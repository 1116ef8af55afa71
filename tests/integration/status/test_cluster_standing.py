"""Tests the coordinator's cluster status with real custodians: right after a ceremony, and when custodians stop."""

from __future__ import annotations

import asyncio

import pytest

from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_protos.v1 import coordinator_pb2 as pb
from tests.support.bed.cluster import running_cluster, scene
from tests.support.scenes.ceremony_scene import CeremonyScene

__all__ = ["running_cluster", "scene"]
pytestmark = pytest.mark.slow


async def status(scene: CeremonyScene) -> pb.ClusterStatusResponse:
    found: pb.ClusterStatusResponse = await scene.operator.cluster.Status(pb.ClusterStatusRequest())
    return found


def holders(found: pb.ClusterStatusResponse, epoch: int) -> set[str]:
    return {
        each.health.custodian
        for each in found.custodians
        if any((key.key_id, key.epoch) == ("key-1", epoch) for key in each.described.keys)
    }


async def test_a_new_epoch_is_seen_at_once_and_who_goes_is_counted_out(scene: CeremonyScene) -> None:
    found = await status(scene)
    assert holders(found, 1) == set(scene.committee.ids)
    (epoch,) = found.epochs
    record = scene.committee.nodes["ch-1"].keystore.epoch("key-1", 1)
    assert record is not None
    assert (epoch.key_id, epoch.epoch, epoch.state) == ("key-1", 1, "active")
    assert {key.certificate_digest for each in found.custodians for key in each.described.keys} == {
        epoch.certificate_digest
    }
    standing = scene.running.server.status_reporter
    assert await standing.survivable() == {"key-1": 1}  # two of three
    await scene.running.server.fanout.probe_all()
    known = pb.ClusterStatusRequest(keys_digest=found.keys_digest)
    short = await scene.operator.cluster.Status(known)
    assert (len(short.epochs), holders(short, 1)) == (0, set())
    await scene.run(await scene.plan(CeremonyKind.ROTATE))
    found = await scene.operator.cluster.Status(known)
    assert [(each.epoch, each.state) for each in found.epochs] == [(2, "active"), (1, "retired")]
    assert holders(found, 2) == set(scene.committee.ids)  # not what they said before the rotation
    assert not found.ceremonies
    for gone, left in (("no-1", 0), ("is-1", -1)):
        await scene.down(gone)
        link = scene.running.server.fanout.links[gone]
        for _ in range(1000):
            if not link.connected:
                break
            await asyncio.sleep(0.01)
        assert await standing.survivable() == {"key-1": left}
    found = await status(scene)
    assert {each.health.custodian: each.health.reachable for each in found.custodians} == {
        "ch-1": True,
        "is-1": False,
        "no-1": False,
    }
    scene.running.server.metrics.survivable(await standing.survivable())
    sample = scene.running.server.metrics.registry.get_sample_value
    assert sample("keyquorum_coordinator_key_losses_survivable", {"key": "key-1"}) == -1
    scene.running.server.metrics.survivable({})
    assert sample("keyquorum_coordinator_key_losses_survivable", {"key": "key-1"}) is None
