"""Of the jobs with one idempotency key, the coordinator commits only one."""

import pytest

from keyquorum_core.errors import Reason
from keyquorum_protos.v1 import coordinator_pb2 as pb
from tests.support.jobs.deletions import job_deletion
from tests.support.restores.tables import database_of, start_with
from tests.support.scenes.coordinator import refusal

TAG, BUNDLE = b"t" * 32, b"bundle"


async def begin(caller, owner, tag=TAG):
    job, manifest = owner.manifest()
    await caller.jobs.Submit(pb.SubmitRequest(manifest=manifest, idempotency_tag=tag, idempotency_mac=b"m" * 32))
    return job


async def commit(caller, owner, job):
    await caller.jobs.Commit(pb.CommitRequest(job_id=job, opening=owner.opening(job, BUNDLE), bundle=BUNDLE))


async def holders(caller):
    page = await caller.jobs.List(pb.ListJobsRequest(idempotency_tag=TAG))
    assert page.idempotency_tag == TAG
    return [(job.job_id, job.state) for job in page.jobs]


async def test_the_first_commit_takes_the_key_and_cancels_the_other_uploads(running, owner, alice):
    cut = await begin(alice, owner)
    assert await holders(alice) == [(cut, "submitted")]
    retry, unrelated = await begin(alice, owner), await begin(alice, owner, b"u" * 32)
    await commit(alice, owner, retry)
    await commit(alice, owner, unrelated)
    assert await holders(alice) == [(retry, "ready")]
    assert f"replaced by job {retry}" in (await alice.watch(cut))[-1].detail
    assert (await refusal(commit(alice, owner, cut))).reason is Reason.STATE
    assert (await refusal(begin(alice, owner))).reason is Reason.EXISTS
    assert await holders(running.caller("owner", "bob")) == []


async def test_a_key_is_free_after_a_cancelled_upload_and_after_a_deletion(running, owner, alice):
    await alice.jobs.Cancel(pb.CancelJobRequest(job_id=await begin(alice, owner)))
    assert await holders(alice) == []
    job = await begin(alice, owner)
    await commit(alice, owner, job)
    await alice.jobs.Cancel(pb.CancelJobRequest(job_id=job))
    assert await holders(alice) == [(job, "cancelled")]
    await alice.jobs.Delete(job_deletion(running, owner, job))
    assert await holders(alice) == []


async def test_a_tag_of_another_size_is_refused(owner, alice):
    assert (await refusal(begin(alice, owner, b"t" * 5000))).reason is Reason.MALFORMED


@pytest.mark.slow
@pytest.mark.parametrize("database", ["older", "none"])
async def test_the_key_outlasts_the_database(running, owner, alice, database):
    cut = await begin(alice, owner)
    older = database_of(running)
    job = await begin(alice, owner)
    await commit(alice, owner, job)
    await start_with(running, older if database == "older" else None)
    alice = running.caller("owner", "alice")
    assert await holders(alice) == [(job, "ready")]
    assert (await alice.jobs.Get(pb.GetJobRequest(job_id=job))).idempotency_mac == b"m" * 32
    await refusal(commit(alice, owner, cut))
    assert (await refusal(begin(alice, owner))).reason is Reason.EXISTS
