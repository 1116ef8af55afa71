"""A custodian deletes the records of old releases, and every rule holds afterwards."""

import hashlib
from dataclasses import replace

import pytest

from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason
from keyquorum_core.job.options import JobOptions
from keyquorum_core.release.key_request import job_request, peek_request
from keyquorum_custodian.decide.release.request import NO_FIRST_LEAF
from keyquorum_custodian.keystore.store import StoredRelease
from keyquorum_custodian.release.pruning import KEPT_SECONDS, pause_after
from keyquorum_custodian.server.calls.data_notices import DataNoticeStoreService
from keyquorum_custodian.server.calls.subjects import subjects
from keyquorum_protos.v1.data_notices_pb2 import ListDependentsRequest
from tests.support.ceremonies import Make
from tests.support.keys.retired_epochs import DAY, Job, pass_time, served, stop
from tests.support.scenes.gate import refused
from tests.support.scenes.promises import open_committee
from tests.support.scenes.releases_made import prune, release_count

ME = "ch-1"


@pytest.fixture
def committee(tmp_path):
    with open_committee(tmp_path) as (opened, _):
        yield opened


async def test_old_releases_take_no_space_and_each_owners_last_use_stays(committee):
    node = committee.nodes[ME]
    node.keystore.scrub()
    empty, leaf, start = node.keystore.path.stat().st_size, committee.owner_request().leaf, committee.clock.now
    with node.keystore.transaction(durable=False):
        for number in range(5000):
            owner, at = f"owner-{number % 2}", start + number // 100
            node.keystore.record_release(StoredRelease(b"%d" % number, leaf, owner, at, 1, False, "", 0, "", 0))
    committee.clock.now += DAY
    prune(node)
    assert release_count(node.keystore) == 5000, "the ledger has not committed them"
    pass_time(committee, 0)
    prune(node)
    assert release_count(node.keystore) == 2
    assert node.keystore.path.stat().st_size - empty < 5000
    listed = await DataNoticeStoreService(node).List(ListDependentsRequest(key_id="key-1", epoch=1, users=True), None)
    assert {(user.owner, user.last_at) for user in listed.users} == {("owner-0", start + 49), ("owner-1", start + 49)}


def test_slow_passes_take_a_small_part_of_the_time_and_still_come_every_hour():
    assert [pause_after(seconds) for seconds in (0.1, 60, 1000)] == [300, 1200, 3600]


def test_a_pruned_release_cannot_be_replayed_and_the_last_hour_still_counts(committee):
    node, worker = committee.nodes[ME], (RecipientKey.generate(), Identity.generate())
    job = Job(committee)
    old = job.request(worker)
    node.gate.release(old)
    node.gate.release(committee.owner_request())
    pass_time(committee, KEPT_SECONDS + 3600)
    node.gate.release(committee.owner_request())
    pass_time(committee, 3500)
    prune(node)
    assert release_count(node.keystore) == 2
    refused(node, old, "leaf", Reason.STALE)
    digest = hashlib.sha256(worker[0].public).hexdigest()
    assert subjects(node, f"worker {digest[:12]}") == (digest,)
    stop(committee, ME)
    quota = committee.open(ME).gate.checks.own.quota
    assert quota.most_used(committee.clock.now) * quota.limit == pytest.approx(1)


def test_a_job_on_a_retired_epoch_keeps_its_key_and_its_result(committee):
    """Without the job's first entry, as after a successor ledger, only the custodians' own records show its start."""
    everyone, now = set(committee.ids), committee.clock.now
    running, ended = Job(committee), Job(committee, options=JobOptions(version=2), not_after=now + DAY)

    def asked_for_result():
        job, recipient = peek_request(ended.envelope), RecipientKey.generate().public
        signed = job_request(job.document, job.binding().job_id, recipient, committee.clock.now)
        asked = committee.owner_request(ended.envelope, recipient_sha256=hashlib.sha256(recipient).hexdigest())
        return replace(asked, presentation=signed.sign(committee.owner.identity))

    for request in (running.request(), asked_for_result(), committee.owner_request()):
        assert served(committee, request) == everyone
    Make.rotate(committee, "key-1").activate()
    pass_time(committee, 20 * DAY)
    for node in committee.nodes.values():
        prune(node)
        assert release_count(node.keystore) == 2
    assert served(committee, replace(running.request(), first=NO_FIRST_LEAF)) == everyone
    assert served(committee, asked_for_result()) == everyone
