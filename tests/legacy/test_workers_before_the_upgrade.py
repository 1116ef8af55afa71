"""A worker in a cluster without a minimum cluster version, whose custodians make no statements."""

import asyncio

import pytest

from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.operators.roster import RELEASE, sign_roster
from keyquorum_core.release.protocol import NO_LEASE, LeaseTerms
from keyquorum_gpu_worker.cluster.rosters import RosterInUse
from keyquorum_gpu_worker.config import load_config
from tests.support.fakes.fake_worker_service import FakeCluster, successor
from tests.support.jobs.leases import LEASE, WAITS, lapsed, scene

pytestmark = pytest.mark.slow


class OlderCluster(FakeCluster):
    OLDEST_RELEASE = ""


class WithoutCertificates(OlderCluster):
    """A coordinator of release 0.1 sends no epoch certificate with a job."""

    def claimed(self, job):
        message = super().claimed(job)
        message.ClearField("certificate")
        return message


@pytest.mark.parametrize("twin", [OlderCluster, WithoutCertificates])
async def test_custodians_that_are_no_quorum_cannot_make_the_lease_longer(twin, tmp_path):
    """Two of the fastest quorum grant a week."""
    async with scene(twin, tmp_path) as here:
        first, *liars = list(here.cluster.custodians.values())[:3]
        for custodian in liars:
            custodian.lease = LeaseTerms(604800, 604800)
        job = here.cluster.submit({"main.py": WAITS})
        run = asyncio.create_task(here.run(job))
        await here.until(lambda: "job confined" in here.said)
        for custodian in here.cluster.custodians.values():
            custodian.refusal = RefusedError(Reason.STALE, "not now")
        here.clock.ahead += LEASE.seconds + 1
        lapsed(here, job, await run)
        assert first.lease == LEASE


async def test_a_custodian_that_grants_no_lease_is_blamed_without_a_certificate(tmp_path):
    async with scene(WithoutCertificates, tmp_path) as here:
        here.cluster.custodians["ch-1"].lease = NO_LEASE
        end = await here.run(here.cluster.submit({"main.py": b""}))
        assert (end.outcome, end.blamed) == ("completed", ("ch-1",))


async def test_a_job_runs_after_a_change_of_the_committee_without_statements(tmp_path):
    async with scene(OlderCluster, tmp_path) as here:
        here.cluster.replace_custodians()
        end = await here.worker.one(here.cluster.submit({"main.py": b""}).id)
        assert (end.outcome, here.worker.roster.version) == ("completed", 2)
        assert "State" not in here.cluster.calls


def test_a_worker_keeps_the_cluster_id_of_the_upgrade(tmp_path):
    cluster = OlderCluster()
    config = load_config(cluster.worker_dir(tmp_path))
    rosters = RosterInUse(config)
    upgraded = successor(cluster.roster, oldest_release=RELEASE)
    config.roster.write_bytes(sign_roster(upgraded, [cluster.operator]))
    rosters.refresh()
    assert rosters.current == upgraded
    config.roster.write_bytes(sign_roster(successor(upgraded, first_roster="", oldest_release=""), [cluster.operator]))
    with pytest.raises(RefusedError, match="another cluster of the same name"):
        rosters.refresh()
