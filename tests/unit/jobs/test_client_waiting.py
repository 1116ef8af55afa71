"""Tests the client in services: many calls at once, coordinators that stop and return, and errors that are pickled."""

from __future__ import annotations

import asyncio
import pickle
import time
from dataclasses import replace

import pytest

import keyquorum
from keyquorum.jobs.methods import TRANSFERS
from keyquorum_core.errors import RETRY_AFTER, Reason, RefusedError, UnavailableError
from keyquorum_core.job.manifest import SMALL_BYTES
from keyquorum_core.operators.roster import sign_roster
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.tls.certificates import self_signed
from tests.support.client_world import CLUSTER, COORDINATOR, PASSPHRASE, job_folder, the_world
from tests.support.fake_coordinator import FakeCoordinator, serving
from tests.support.faults.deceit import deceived, submit

pytestmark = pytest.mark.slow


async def test_simultaneous_submits_queue_and_come_back_when_the_coordinator_says(tmp_path):
    class Busy(FakeCoordinator):
        most = 0

        async def Submit(self, request, context):
            asked.setdefault(request.manifest, []).append(time.monotonic())
            if sum(map(len, asked.values())) == 1:
                raise UnavailableError(Reason.QUOTA, "too many unfinished jobs", details={RETRY_AFTER: "1"})
            self.most = max(self.most, 1 + sum(not job.opening for job in self.jobs.values()))
            return await super().Submit(request, context)

    asked, prompts, reports = {}, [], []
    coordinator, folder = Busy(the_world().honest()), job_folder(tmp_path / "job")
    async with serving(coordinator) as address:
        profile = coordinator.world.write_profile(tmp_path / "profile", address)
        async with keyquorum.aio.connect(profile, passphrase=lambda path: prompts.append(path) or PASSPHRASE) as client:
            jobs = await asyncio.gather(
                *(client.submit(folder, key="demo", progress=reports.append) for _ in range(20))
            )
    assert len({job.id for job in jobs}) == 20
    assert coordinator.most <= TRANSFERS
    assert len(prompts) == 1
    first, second = next(iter(asked.values()))
    assert second - first > 0.99
    assert any("too many unfinished jobs" in each.detail for each in reports)


async def test_every_call_of_a_job_survives_a_polite_stop(tmp_path):
    class EnclosesNothing(FakeCoordinator):
        def enclosed(self, job, kinds):
            return {}

    coordinator = EnclosesNothing(the_world().honest())
    streams = {"Open", "Watch", "Download", "GetTelemetry"}
    left = streams | {"Describe", "Get", "Submit", "Upload", "Commit", "GetOutcome", "Delete"}

    def stopping_once(name, method):
        def stop():
            if name in left:
                left.remove(name)
                raise UnavailableError(Reason.UNAVAILABLE, "the coordinator is stopping")

        async def single(request, context):
            stop()
            return await method(request, context)

        async def stream(request, context):
            stop()
            async for each in method(request, context):
                yield each

        return stream if name in streams else single

    for name in left:
        setattr(coordinator, name, stopping_once(name, getattr(coordinator, name)))
    async with deceived(coordinator, tmp_path) as client:
        job = await client.submit(job_folder(tmp_path / "job", {"main.py": bytes(SMALL_BYTES)}), key="demo")
        async with client.result(job) as result:
            assert result.log == b"ran\n"
        await client.telemetry(job)
        assert await client.delete(job)
        assert not list((client.profile.state_dir / "jobs").iterdir())
    assert not left


async def test_a_result_comes_from_a_restored_replacement_at_another_address(tmp_path):
    class Lost(FakeCoordinator):
        async def Watch(self, request, context):
            yield pb.JobEvent(sequence=500, state="running")
            await asyncio.sleep(100)

    world, watching = the_world().honest(), asyncio.Event()
    lost, replacement = Lost(world), FakeCoordinator(world)
    replacement.jobs, replacement.ledger = lost.jobs, lost.ledger
    async with serving(replacement) as new:
        async with serving(lost) as old:
            profile = world.write_profile(tmp_path / "profile", old)
            client = keyquorum.aio.connect(profile, passphrase=PASSPHRASE)
            job = await submit(client, tmp_path)
            client._session.connection("owner")._patience = 0.1  # the outage is longer than other calls wait
            pending = asyncio.create_task(client.result(job, progress=lambda report: watching.set()))
            await watching.wait()
        async with client:
            with pytest.raises(UnavailableError, match="could not be reached"):
                await client.job(job)
            profile.write_text(profile.read_text().replace(old, new))
            with await pending as result:
                assert result.log == b"ran\n"


@pytest.mark.parametrize("writable", [True, False])
async def test_a_running_client_trusts_the_certificate_in_the_roster_that_it_has_followed(
    tmp_path, monkeypatch, writable
):
    world, tls = the_world().honest(), self_signed(CLUSTER, "coordinator", COORDINATOR, now=int(time.time()))
    roots = (*world.roster.coordinator_tls, tls.certificate.decode())
    following = world.next_roster(coordinator_tls=roots)
    before, after = FakeCoordinator(world), FakeCoordinator(replace(world, coordinator_tls=tls))
    after.jobs = before.jobs
    if not writable:
        monkeypatch.setattr("keyquorum.cluster.profile.follow_profile", lambda *_: None)
    async with serving(before) as address:
        client = keyquorum.aio.connect(world.write_profile(tmp_path / "profile", address), passphrase=PASSPHRASE)
        job = await submit(client, tmp_path)
        client._session.profile.advance([sign_roster(following, [world.operator])])
    async with serving(after, address=address), client:
        client._session.connection("owner")._patience = 10
        assert await client.job(job)


async def test_async_with_closes_the_result(tmp_path):
    async with deceived(FakeCoordinator(the_world().honest()), tmp_path) as client:
        job = await submit(client, tmp_path)
        async with client.result(job) as result:
            assert result.files["result.json"]
        with pytest.raises(ValueError, match="closed"):
            result.files["result.json"]
        last = [event async for event in client.watch(job)][-1]
        assert [event async for event in client.watch(job, after=last.sequence)] == []


@pytest.mark.quick
async def test_errors_are_pickled_with_all_their_facts_and_without_plaintext(tmp_path):
    coordinator = FakeCoordinator(the_world().honest(), run=lambda files: (3, {}, b"a secret"))
    async with deceived(coordinator, tmp_path) as client:
        with pytest.raises(keyquorum.JobFailedError) as failed:
            await client.result(await submit(client, tmp_path))
    refused = RefusedError(Reason.QUOTA, "no", expected=1, actual=2, next_step="Wait", details={"a": "b"})
    for error in (refused, failed.value):
        copy = pickle.loads(pickle.dumps(error))  # noqa: S301
        assert (type(copy), copy.as_dict(), copy.args) == (type(error), error.as_dict(), error.args)
    assert failed.value.result.log == b"a secret"
    assert b"a secret" not in pickle.dumps(failed.value)
    with pytest.raises(AttributeError, match=r"call client\.result"):
        _ = copy.result
