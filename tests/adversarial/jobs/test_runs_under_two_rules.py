"""A job and its data are under epochs with different quorum rules (G6)."""

import asyncio
from contextlib import suppress

import pytest
from sqlalchemy import select

from keyquorum_coordinator.admin.ceremonies.destroy import DestroyDriver
from keyquorum_coordinator.data import retained_headers
from keyquorum_coordinator.jobs.stored.states import UNFINISHED
from keyquorum_coordinator.services.tables import ServiceHeaderRow
from keyquorum_coordinator.storage.database import CeremonyRow
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_custodian.server.calls.release_stream import Answering
from tests.support.bed.cluster import cluster_after, connect, next_roster, running_cluster, scene
from tests.support.jobs.changed_rules import attempt, change_rule, granted, impatient, scratch, submit
from tests.support.keys.earlier_quorums import approved, bobs_profile, give_policy, push, with_bob
from tests.support.rights.services import TERMS, folder

__all__ = ["folder", "impatient", "running_cluster", "scene", "scratch", "with_bob"]
pytestmark = pytest.mark.slow


async def test_no_run_is_spent_without_a_quorum_of_the_datas_epoch(scene, tmp_path, scratch, monkeypatch):
    await change_rule(scene, 3)
    folder = await granted(scene, tmp_path, runs=1)
    await change_rule(scene, 2)
    job = await submit(scene, folder)
    released, refusals = Answering._released, {scene.committee.ids[0]: RefusedError(Reason.SEALED, "it is sealed")}

    def answer(self, request, outcome):
        return released(self, request, refusals.get(self._node.config.id, outcome))

    monkeypatch.setattr(Answering, "_released", answer)
    assert "SEALED" in (await attempt(scene, job, tmp_path / "w1", scratch)).reason
    assert list(scene.running.server.job_requests.dispatcher._held_up) == [job.id]  # and no worker is paused
    refusals.clear()
    end = await attempt(scene, job, tmp_path / "w2", scratch)
    assert end.outcome == "completed", end.reason


async def submit_and_rewrap(scene):
    folder = await granted(scene, scene.folder.parent)
    async with connect(scene) as alice:
        await approved(scene, alice.key_rotate("key-1"))
    await submit(scene, folder)
    await change_rule(scene, 3)
    async with connect(scene) as alice:
        await alice.data_rewrap("d")


@pytest.fixture
async def rewrapped(with_bob, tmp_path, monkeypatch):
    """A cluster, and bob's job of epoch 2. Its data has moved from epoch 1 to epoch 3, which has another rule."""
    async with cluster_after(submit_and_rewrap, tmp_path, monkeypatch) as scene:
        async with bobs_profile(scene) as bob:
            (job,) = await bob.jobs()
        yield scene, job


async def kept(scene):
    database = scene.running.server.database
    await retained_headers.forget_ended(database, UNFINISHED)
    return await database.read(lambda session: session.query(ServiceHeaderRow).count())


async def test_an_earlier_job_needs_only_its_own_quorum_after_a_rewrap(rewrapped, tmp_path, scratch):
    scene, job = rewrapped
    await change_rule(scene, 2)
    assert await kept(scene) == 1
    await scene.down("is-1")
    end = await attempt(scene, job, tmp_path / "w1", scratch)
    assert end.outcome == "completed", end.reason
    assert await kept(scene) == 0


async def test_a_deleted_job_keeps_no_header(rewrapped):
    scene, job = rewrapped
    async with bobs_profile(scene) as bob:
        await bob.cancel(job.id)
        await bob.delete(job.id)
    assert await kept(scene) == 0


async def test_an_erasure_without_one_receipt_ends_no_job(rewrapped, tmp_path, scratch, monkeypatch):
    scene, job = rewrapped
    receipt, erased = DestroyDriver._receipt, asyncio.Barrier(3)

    async def denied(self, link, request):
        answer = await receipt(self, link, request)
        await erased.wait()
        if link.id == "is-1":
            raise RefusedError(Reason.NOT_FOUND, "no such ceremony")
        return answer

    monkeypatch.setattr(DestroyDriver, "_receipt", denied)
    async with connect(scene) as alice:
        with pytest.raises(KeyquorumError, match="receipts are missing"):
            await approved(scene, alice.key_destroy("key-1", 1))
    end = await attempt(scene, job, tmp_path / "w1", scratch)
    assert end.outcome == "completed", end.reason


async def test_a_service_keeps_the_header_of_another_epoch_until_its_erasure(scene, tmp_path, folder):
    async def needs():
        (service,) = (each for each in (await alice.status()).prospects if each.kind == "service")
        return service.epochs

    (folder / "service.toml").write_text('data = ["d"]\n' + (folder / "service.toml").read_text())
    async with connect(scene) as alice:
        await push(scene, alice, tmp_path)
        await approved(scene, alice.key_rotate("key-1"))
        await alice.service_create(folder, **TERMS)
    await change_rule(scene, 3)
    async with connect(scene) as alice:
        await alice.data_rewrap("d")
        assert await needs() == (1, 2)
        await approved(scene, alice.key_destroy("key-1", 1))
        assert await needs() == (2, 3)


@pytest.fixture
def without_retention(monkeypatch):
    monkeypatch.setattr("tests.support.bed.cluster.KEY_POLICY", KeyPolicy(retain_seconds=0))


@pytest.mark.usefixtures("without_retention")
async def test_the_schedule_waits_for_a_service_that_cannot_open_the_new_header(scene, tmp_path, folder):
    """The service's three custodians are no quorum under "4 of 5"."""
    server = scene.running.server

    async def is_erasure_ordered():
        server.tending.notices.changed()
        with suppress(KeyquorumError):  # only the order counts here
            await server.tending._retire(await server.ceremonies.key("key-1", 1))
        erasures = select(CeremonyRow.number).filter_by(kind="destroy", epoch=1)
        return await server.database.read(lambda session: session.scalar(erasures)) is not None

    (folder / "service.toml").write_text('data = ["d"]\n' + (folder / "service.toml").read_text())
    async with connect(scene) as alice:
        await push(scene, alice, tmp_path)
        await approved(scene, alice.key_rotate("key-1"))
        await alice.service_create(folder, **TERMS)
    await server.changes.take_offers(decide=True)
    await next_roster(scene, add=("jp-1", "JP"), rule={"at_least": 3})
    await next_roster(scene, add=("de-1", "DE"), rule={"at_least": 4})
    give_policy(scene)
    server = scene.running.server
    async with connect(scene) as alice:
        await approved(scene, alice.key_rotate("key-1", renew=True))
        await alice.data_rewrap("d")
        await alice.data_deregister("key-1", 1, None)
        assert not await is_erasure_ordered()
        await alice.service_update(folder)
        assert await is_erasure_ordered()
