"""Agents and workers follow a new roster without ending the connection that a service or job uses."""

import asyncio
import dataclasses
import time
from unittest.mock import Mock

import pytest

from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason, RefusedError, UnavailableError
from keyquorum_core.operators.roster import operators_file, sign_roster
from keyquorum_core.operators.roster_entries import Operator
from keyquorum_gpu_worker.cluster.rosters import RosterInUse
from keyquorum_gpu_worker.config import load_config, load_roster
from keyquorum_gpu_worker.services.leasing import Leasing
from keyquorum_gpu_worker.worker import Worker
from keyquorum_protos.v1.coordinator_pb2 import GetChallengeRequest
from keyquorum_runtime.tls.certificates import self_signed
from tests.support.fakes.fake_worker_service import CLUSTER, FakeCluster, successor

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("role", ["agent", "worker"])
async def test_running_work_reaches_a_coordinator_with_a_new_certificate(tmp_path, role):
    cluster = FakeCluster()
    await cluster.start()
    config = load_config(cluster.worker_dir(tmp_path))
    member = Leasing(config, "agent-1") if role == "agent" else Worker(config)
    try:
        kept = member.link if role == "agent" else member._connect()  # for as long as the service or job runs
        await cluster.stop()
        cluster.tls = self_signed(CLUSTER, "coordinator", "main", now=int(time.time()))
        cluster.roster = successor(cluster.roster, coordinator_tls=(cluster.tls.certificate.decode(),))
        await asyncio.to_thread(member._rosters.follow, sign_roster(cluster.roster, [cluster.operator]))
        await cluster.start()
        await (member._follow_roster() if role == "agent" else member._newest_roster(""))
        kept._patience = 10
        await kept.unary(kept.workers.GetChallenge, GetChallengeRequest(roster_version=2))
    finally:
        await member.close()
        await cluster.stop()


async def test_an_invented_version_hides_the_next_roster_only_for_a_while(tmp_path):
    cluster, ahead = FakeCluster(), 0
    await cluster.start()
    try:
        rosters = RosterInUse(load_config(cluster.worker_dir(tmp_path)), lambda: time.time() + ahead)
    finally:
        await cluster.stop()
    real = successor(cluster.roster)
    rosters.follow(sign_roster(dataclasses.replace(real, version=1000), [Identity.generate()]))
    assert (rosters.current.version, rosters.seen) == (1, 1000)  # so the next call brings a job, not that roster again
    ahead = 601
    assert rosters.seen == 1
    rosters.follow(sign_roster(real, [cluster.operator]))
    assert (rosters.current.version, rosters.seen) == (2, 2)


async def test_an_agent_asks_for_no_lease_after_the_end_of_its_roster(tmp_path):
    cluster = FakeCluster()
    await cluster.start()
    agent = Leasing(load_config(cluster.worker_dir(tmp_path)), "agent-1")
    try:
        agent._rosters._clock = lambda: cluster.roster.expires_at
        with pytest.raises(RefusedError, match="the roster has expired"):
            await agent._follow_roster()
    finally:
        await agent.close()
        await cluster.stop()


async def test_a_job_asks_for_no_renewal_after_the_end_of_its_workers_roster(tmp_path):
    cluster = FakeCluster()
    await cluster.start()
    worker = Worker(load_config(cluster.worker_dir(tmp_path)))
    try:
        worker._rosters._clock = lambda: cluster.roster.expires_at
        with pytest.raises(RefusedError, match="the roster has expired"):
            await worker._newest_roster("")
    finally:
        await worker.close()
        await cluster.stop()


async def test_a_worker_that_cannot_save_a_roster_stops_only_at_the_end_of_the_one_in_use(tmp_path, monkeypatch):
    cluster, now = FakeCluster(), time.time()
    await cluster.start()
    try:
        rosters = RosterInUse(load_config(cluster.worker_dir(tmp_path)), lambda: now)
    finally:
        await cluster.stop()
    read_only = Mock(side_effect=UnavailableError(Reason.STORAGE, "the folder is read-only"))
    monkeypatch.setattr("keyquorum_gpu_worker.cluster.rosters.replace_file", read_only)
    first = cluster.roster
    second = successor(first, expires_at=first.expires_at + 100)
    rosters.follow(sign_roster(second, [cluster.operator]))
    now = first.expires_at
    rosters.refresh()
    assert (rosters.current.version, read_only.called) == (2, True)
    now = second.expires_at
    with pytest.raises(RefusedError, match="the roster has expired"):
        rosters.refresh()


@pytest.mark.parametrize("change", ["removed", "higher threshold"])
async def test_operators_who_may_no_longer_sign_cannot_give_a_worker_a_roster(tmp_path, change):
    cluster, other = FakeCluster(), Identity.generate()
    config, root = load_config(cluster.worker_dir(tmp_path)), cluster.operator
    first = dataclasses.replace(cluster.roster, operators=(Operator("other", other.public), *cluster.roster.operators))
    config.operators.write_bytes(operators_file(first.operator_identities(), 1))
    config.roster.write_bytes(sign_roster(first, [root]))
    rosters = RosterInUse(config)
    changed = {"operators": cluster.roster.operators} if change == "removed" else {"operator_threshold": 2}
    second = successor(first, **changed)
    signers = [root] if change == "removed" else [root, other]
    rosters.follow(sign_roster(second, signers))
    assert rosters.current == second
    for each in (rosters, RosterInUse(config)):  # also after a restart
        each.follow(sign_roster(successor(first, version=3, previous=second.digest), [other]))
        assert each.current == second
    rosters.follow(sign_roster(dataclasses.replace(second, version=9), signers))
    assert rosters.current.version == 9


async def test_a_running_agent_follows_new_operators_that_its_admin_or_the_board_has_installed(tmp_path):
    cluster, new = FakeCluster(), Identity.generate()
    config = load_config(cluster.worker_dir(tmp_path))
    rosters, first = RosterInUse(config), cluster.roster
    second = successor(first, operators=(Operator("new", new.public),))
    config.operators.write_bytes(operators_file(second.operator_identities(), 1))
    config.roster.write_bytes(sign_roster(second, [new]))
    for each in (second, successor(second)):
        rosters.follow(sign_roster(each, [new]))
        assert rosters.current == each


@pytest.mark.parametrize(
    ("pilot", "message"),
    [
        ({"first_roster": "a" * 64}, "another cluster of the same name"),
        ({"first_roster": "", "oldest_release": ""}, "protocol of releases 0.1 to 0.3"),
    ],
)
async def test_a_roster_on_disk_needs_the_cluster_id_in_use(tmp_path, pilot, message):
    cluster = FakeCluster()
    config = load_config(cluster.worker_dir(tmp_path))
    rosters, later = RosterInUse(config), successor(cluster.roster)
    config.roster.write_bytes(sign_roster(dataclasses.replace(later, **pilot), [cluster.operator]))
    with pytest.raises(RefusedError, match=message):
        rosters.refresh()
    rosters.follow(sign_roster(later, [cluster.operator]))
    rosters.refresh()
    assert rosters.current == later


@pytest.mark.parametrize("offered", ["signed", "forged", "ended", "none"])
async def test_a_worker_that_was_off_while_its_roster_ended_claims_only_with_the_next_one(tmp_path, offered):
    cluster = FakeCluster()
    await cluster.start()
    config = load_config(cluster.worker_dir(tmp_path))
    now = int(time.time())
    ended = dataclasses.replace(cluster.roster, issued_at=now - 200, expires_at=now - 100)
    config.roster.write_bytes(sign_roster(ended, [cluster.operator]))
    if offered != "none":
        dated = ended if offered == "ended" else cluster.roster
        cluster.roster = successor(ended, issued_at=dated.issued_at, expires_at=dated.expires_at)
    if offered == "forged":
        cluster.roster_signer = Identity.generate()
    cluster.submit({"main.py": b""})
    worker = Worker(config)
    try:
        if offered == "signed":
            await worker.claim()
            assert load_roster(config) == worker.roster == cluster.roster
        else:
            with pytest.raises(RefusedError, match="the roster has expired"):
                await worker.claim()
            assert "Claim" not in cluster.calls
    finally:
        await worker.close()
        await cluster.stop()
