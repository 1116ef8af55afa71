"""A replaced signer of collateral still has its TLS key, and an appointment that is in date."""

import pytest

from keyquorum_core.collateral.bundle import CUSTODIANS, sign_bundle
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason
from keyquorum_protos.v1 import collateral_pb2 as pb
from tests.support.bed.cluster import fails, running_cluster, scene
from tests.support.vendors.vendor_services import appoint

__all__ = ["running_cluster", "scene"]
pytestmark = pytest.mark.slow


async def test_it_stores_no_new_bundle_for_any_worker(scene):
    now, operators = int(scene.committee.clock()), [each.identity for each in scene.committee.operators]

    def bundle(audience, appointment):
        signer = Identity.generate()
        appointed = appoint(signer, operators, now, version=appointment)
        return pb.CollateralBundle(envelope=sign_bundle(audience, {}, appointed, signer, version=now, now=now))

    publish, stored = scene.running.server.collateral.Publish, bundle("worker:old", 1)
    await publish(stored, None)
    await publish(bundle(CUSTODIANS, 2), None)
    await publish(stored, None)
    for audience in ("worker:old", "worker:new"):
        await fails(Reason.ROLLBACK, publish(bundle(audience, 1), None))
        await publish(bundle(audience, 2), None)
