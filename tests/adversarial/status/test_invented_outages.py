"""The coordinator invents an outage, so that the status believes a liar's list of epochs."""

import json

import pytest

from keyquorum_core.ceremony.key_policy import KeyPolicy
from tests.support.bed.cluster import connect, running_cluster, scene
from tests.support.bed.lies import (
    rewrite_epoch_list,
)

__all__ = ["running_cluster", "scene"]
pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
@pytest.mark.parametrize("lie", ["canary", "rule"])
@pytest.mark.parametrize("outage", [False, True])
async def test_invented_epoch_in_an_invented_outage(scene, lie, outage):
    alone = {"quorum": {"at_least": 1}, "custodians": [{"id": "no-1", "jurisdiction": "NO"}]}

    def invent_epoch(listed):
        listed.epochs[0].epoch, listed.epochs[0].certificate_digest = 2, "ab" * 32
        terms = {"policy": KeyPolicy(canary=True).as_dict()} if lie == "canary" else alone
        listed.terms[0] = json.dumps(json.loads(listed.terms[0]) | terms).encode()

    def invent_outage(status):
        status.epochs[0].epoch = 2
        for custodian in status.custodians:
            if outage and custodian.health.custodian != "no-1":
                custodian.health.circuit = "open"

    rewrite_epoch_list(scene, "no-1", invent_epoch)
    scene.wire.rewrite("Cluster/Status", invent_outage)
    async with connect(scene) as c:
        s = await c.status()
    assert not [k.epoch for k in s.keys if k.epoch == 2 and (k.canary or (k.survival and k.survival.quorum))]
