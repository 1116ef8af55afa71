"""An agent follows a new roster without ending the connection that its streamed data sets use."""

import asyncio
import dataclasses
import time

from keyquorum_core.crypto.signing import Identity
from keyquorum_core.operators.roster import sign_roster
from keyquorum_gpu_worker.agent.leasing import Leasing
from keyquorum_gpu_worker.config import load_config
from keyquorum_gpu_worker.coordinator.rosters import RosterInUse
from keyquorum_protos.v1.coordinator_pb2 import GetChallengeRequest
from keyquorum_runtime.tls.certificates import self_signed
from tests.support.fakes.fake_worker_service import CLUSTER, FakeCluster


async def test_a_mounted_data_set_reaches_a_coordinator_with_a_new_certificate(tmp_path):
    cluster = FakeCluster()
    await cluster.start()
    leasing = Leasing(load_config(cluster.worker_dir(tmp_path)), "agent-1")
    try:
        mounted = leasing.link  # a mount keeps it for as long as the service runs
        await cluster.stop()
        cluster.tls = self_signed(CLUSTER, "coordinator", "main", now=int(time.time()))
        cluster.roster = dataclasses.replace(
            cluster.roster,
            version=2,
            previous=cluster.roster.digest,
            coordinator_tls=(cluster.tls.certificate.decode(),),
        )
        await asyncio.to_thread(leasing._rosters.follow, sign_roster(cluster.roster, [cluster.operator]))
        await cluster.start()
        await leasing._follow_roster()
        await mounted.unary(mounted.workers.GetChallenge, GetChallengeRequest(roster_version=2))
    finally:
        await leasing.close()
        await cluster.stop()


async def test_an_invented_version_hides_the_next_roster_only_for_a_while(tmp_path):
    cluster, ahead = FakeCluster(), 0
    await cluster.start()
    try:
        rosters = RosterInUse(load_config(cluster.worker_dir(tmp_path)), lambda: time.time() + ahead)
    finally:
        await cluster.stop()
    real = dataclasses.replace(cluster.roster, version=2, previous=cluster.roster.digest)
    rosters.follow(sign_roster(dataclasses.replace(real, version=1000), [Identity.generate()]))
    assert (rosters.current.version, rosters.seen) == (1, 1000)  # so the next call brings a job, not that roster again
    ahead = 601
    assert rosters.seen == 1
    rosters.follow(sign_roster(real, [cluster.operator]))
    assert (rosters.current.version, rosters.seen) == (2, 2)
