"""A job's data is older than some of the job's custodians (G6)."""

from types import SimpleNamespace

import pytest

from keyquorum_core.errors import Reason, RefusedError, UnavailableError
from keyquorum_custodian.keys.data_epochs import DataEpochFinder
from keyquorum_custodian.trust.owners import add_owner
from keyquorum_gpu_worker.services.leasing import Leasing
from tests.support.agents import describe
from tests.support.bed.cluster import cluster_after, connect
from tests.support.ceremonies import refused
from tests.support.jobs.changed_rules import attempt, granted, impatient, scratch, submit
from tests.support.keys.earlier_quorums import approved, give_policy, grow, with_bob
from tests.support.keys.invented_epochs import agents_config

__all__ = ["impatient", "scratch", "with_bob"]
pytestmark = pytest.mark.slow


async def grow_after_a_grant(scene):
    async with connect(scene) as alice:
        await approved(scene, alice.key_rotate("key-1"))
    await granted(scene, scene.folder.parent)
    await grow(scene, epoch=3)
    for name in ("jp-1", "de-1"):
        add_owner(scene.committee.directory(name) / "owners", (scene.committee.folder / "bob.pub.json").read_bytes())


@pytest.fixture
async def scene(with_bob, tmp_path, monkeypatch):
    """The data of the folder ``job`` is under epoch 2, with "2 of 3". Epoch 3 has "3 of 5"."""
    async with cluster_after(grow_after_a_grant, tmp_path, monkeypatch) as scene:
        yield scene


async def bring_back(scene, name):
    await scene.up(name)
    await scene.probe(name)


async def grant_in_status(scene):
    async with connect(scene) as alice:
        (grant,) = (each for each in (await alice.status()).prospects if each.kind == "grant")
    return grant


async def test_a_job_needs_a_quorum_of_each_epoch_and_no_more(scene, tmp_path, scratch):
    job, grant = await submit(scene, tmp_path / "job"), await grant_in_status(scene)
    assert (grant.state, grant.losses, len(grant.serving)) == ("works", 1, 5), grant.cause
    async with connect(scene) as alice:
        (data,) = (each for each in (await alice.status()).prospects if each.kind == "data")
    assert data.refusals == dict.fromkeys(("de-1", "jp-1"), "it is not in epoch 2")
    await scene.down("is-1")
    await scene.down("ch-1")
    assert (await grant_in_status(scene)).state == "fails"
    end = await attempt(scene, job, tmp_path / "w1", scratch)
    assert "NO_QUORUM" in end.reason
    assert "parts of the key of d are missing" in end.reason
    assert list(scene.running.server.job_requests.dispatcher._held_up) == [job.id]  # and no worker is paused
    await bring_back(scene, "ch-1")
    await scene.down("jp-1")
    end = await attempt(scene, job, tmp_path / "w2", scratch)
    assert end.outcome == "completed", end.reason


def header(epoch, layout="file"):
    return SimpleNamespace(key_id="key-1", epoch=epoch, description=SimpleNamespace(layout=layout))


async def test_only_a_living_epoch_of_other_custodians_needs_no_seeds(scene):
    node = scene.committee.nodes["jp-1"]
    later = node.gate._data_epochs
    assert (later.in_use(header(2)).epoch, later.in_use(header(2)).indices) == (2, ())
    refused(Reason.EPOCH, later.in_use, header(2, "job"))
    refused(Reason.EPOCH, later.in_use, header(4))
    member = DataEpochFinder("is-1", node.epochs, node.restore_state, node.changes, node.sources)
    refused(Reason.EPOCH, member.in_use, header(2))
    async with connect(scene) as alice:
        await alice.data_remove("d")
        await approved(scene, alice.key_destroy("key-1", 2))
    refused(Reason.KEY_STATE, later.in_use, header(2))


async def test_an_agent_has_a_place_only_with_a_quorum_of_each_epoch(scene, tmp_path, monkeypatch):
    folder = describe(tmp_path / "model", "model", 'shared = true\ndata = ["d"]', 'sev-snp.image = "worker"')
    egress = '@id("out") permit (principal, action == Action::"egress", resource) when { context.destination == "*" };'
    give_policy(scene, egress, version=51)
    settings = folder / "service.toml"
    settings.write_text(settings.read_text().replace('"eu"', '"CH"'))
    async with connect(scene) as alice:
        await alice.service_create(folder, key="key-1", until="1d")
        agent = Leasing(agents_config(scene, tmp_path / "agent"), "agent-1")
        try:
            await agent.fetch("alice/model")
            with monkeypatch.context() as patch:
                patch.setattr("keyquorum_custodian.keys.seeds._open_parts", lambda *_: {})
                with pytest.raises(RefusedError, match="are missing") as raised:
                    await agent.lease()
            assert "a quorum of the data's epoch" in raised.value.next_step
            await agent.leave(agent.binding.job_id)
            await scene.down("is-1")
            await scene.down("ch-1")
            with pytest.raises(UnavailableError, match="parts of the key of d are missing"):
                await agent.lease()
            (service,) = await alice.services()
            assert not service.running
            assert "ch-1" in service.problem
            await bring_back(scene, "ch-1")
            await scene.down("jp-1")
            await agent.lease()
            (service,) = await alice.services()
            assert (service.running, service.problem) == (("gpu-1/agent-1",), "")
            assert [each.state for each in (await alice.status()).prospects if each.kind == "service"] == ["works"]
        finally:
            await agent.close()
