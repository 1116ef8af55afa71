"""Who may read and write the blocks of software, and how long the coordinator keeps them."""

import os
import time
from dataclasses import replace

import pytest

from keyquorum_coordinator.software.store import CLAIM_SECONDS
from keyquorum_core.datasets.software import SoftwareBlock, list_id, write_block_list
from keyquorum_core.errors import Reason
from keyquorum_core.job.options import JobOptions
from keyquorum_protos.v1 import coordinator_pb2 as jobs_pb
from keyquorum_protos.v1 import software_pb2 as pb
from keyquorum_protos.v1.software_pb2_grpc import SoftwareStub
from tests.support.jobs.deletions import job_deletion
from tests.support.scenes.coordinator import Running, make_folder, refusal, run_job

pytestmark = pytest.mark.slow


class Clock:
    ahead = 0

    def __call__(self):
        return time.time() + self.ahead


@pytest.fixture
def clock():
    return Clock()


@pytest.fixture
async def running(tmp_path, committee, clock):
    config = replace(make_folder(tmp_path / "coordinator", committee), max_software_gib_per_owner=1)
    running = await Running.again(config, committee, clock=clock)
    yield running
    await running.stop()


def new_block():
    block, ciphertext = SoftwareBlock.encrypt(bytes(32), os.urandom(100))
    return {block.digest: ciphertext}


def reserve(caller, sizes):
    return SoftwareStub(caller.channel).Reserve(pb.ReserveSoftwareRequest(list=write_block_list(sizes)))


def write(caller, listed, digest, data):
    pieces = [pb.SoftwarePiece(block=pb.SoftwareBlockName(digest=digest, list=listed)), pb.SoftwarePiece(data=data)]
    return SoftwareStub(caller.channel).Write(iter(pieces))


async def upload(caller, blocks):
    """Returns the options of a job with these blocks."""
    sizes = {digest: len(data) for digest, data in blocks.items()}
    listed = list_id(write_block_list(sizes))
    for digest in (await reserve(caller, sizes)).missing:
        await write(caller, listed, digest, blocks[digest])
    return JobOptions(blocks=listed)


async def after_sweep(running):
    await running.server.job_requests.software.sweep()
    return {bytes.fromhex(path.name) for path in running.config.directory.glob("artifacts/software/*/blocks/*")}


async def test_a_block_stays_while_a_job_or_an_upload_uses_it(running, owner, alice, clock):
    shared, own, abandoned = new_block(), new_block(), new_block()
    first = await run_job(owner, alice, options=await upload(alice, shared | own))
    second = await run_job(owner, alice, options=await upload(alice, shared))
    await upload(alice, abandoned)
    assert await after_sweep(running) == {*shared, *own, *abandoned}
    for job, left in ((first, {*shared, *abandoned}), (second, {*abandoned})):
        await alice.jobs.Cancel(jobs_pb.CancelJobRequest(job_id=job))
        await alice.jobs.Delete(job_deletion(running, owner, job))
        assert await after_sweep(running) == left
    clock.ahead = CLAIM_SECONDS + 1
    await after_sweep(running)
    assert not [path for path in running.config.directory.glob("artifacts/software/**/*") if path.is_file()]


async def test_a_rebuilt_database_still_keeps_the_blocks_of_a_job(running, committee, owner, alice):
    blocks = new_block()
    await run_job(owner, alice, options=await upload(alice, blocks))
    await running.stop()
    for file in running.config.directory.glob("coordinator.db*"):
        file.unlink()
    rebuilt = await Running.again(running.config, committee)
    try:
        assert len((await rebuilt.caller("owner", owner.name).jobs.List(jobs_pb.ListJobsRequest())).jobs) == 1
        assert await after_sweep(rebuilt) == set(blocks)
    finally:
        await rebuilt.stop()


async def test_a_job_needs_all_its_blocks_from_its_own_owner(running, owner, alice):
    blocks = new_block()
    options = await upload(running.caller("owner", "bob"), blocks)
    assert (await refusal(run_job(owner, alice, options=options))).reason is Reason.NOT_FOUND
    assert (await reserve(alice, dict.fromkeys(blocks, 4096))).missing == list(blocks)
    assert (await refusal(run_job(owner, alice, options=options))).reason is Reason.NOT_FOUND


async def test_only_reserved_blocks_are_written_and_only_within_the_quota(running, alice):
    ((digest, data),), ((other, other_data),) = new_block().items(), new_block().items()
    listed = (await upload(alice, {digest: data})).blocks
    assert (await refusal(write(alice, listed, digest, other_data))).reason is Reason.DIGEST
    assert (await refusal(write(alice, listed, digest, data + b"x"))).reason is Reason.TOO_LARGE
    assert (await refusal(write(alice, listed, other, other_data))).reason is Reason.NOT_FOUND
    assert (await refusal(write(running.caller("worker", "w1"), listed, digest, data))).reason is Reason.ROLE

    await reserve(alice, {os.urandom(32): 8 << 20 for _ in range(100)})
    error = await refusal(reserve(alice, {os.urandom(32): 8 << 20 for _ in range(100)}))
    assert (error.reason, "max_software_gib_per_owner" in error.next_step) == (Reason.TOO_LARGE, True)


async def test_a_list_with_a_wrong_size_deletes_no_sound_block(running, alice):
    blocks = new_block()
    await upload(alice, blocks)
    assert (await refusal(reserve(alice, dict.fromkeys(blocks, 8192)))).reason is Reason.MALFORMED
    assert await after_sweep(running) == set(blocks)

    (stored,) = running.config.directory.glob("artifacts/software/*/blocks/*")
    stored.write_bytes(stored.read_bytes()[:100])
    await upload(alice, blocks)
    assert [stored.read_bytes()] == list(blocks.values())


async def test_a_worker_gets_no_block_of_a_job_that_it_does_not_hold(running, owner, alice):
    blocks = new_block()
    job = await run_job(owner, alice, options=(options := await upload(alice, blocks)))
    name = pb.SoftwareBlockName(digest=next(iter(blocks)), list=options.blocks, job_id=job)
    stub = SoftwareStub(running.caller("worker", "w1").channel)
    assert (await refusal(stub.Locate(name))).reason is Reason.ROLE
    assert (await refusal(stub.Read(name).read())).reason is Reason.ROLE
