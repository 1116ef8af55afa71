"""A job's data is older than some of the job's custodians (G6)."""

from types import SimpleNamespace

import pytest

from keyquorum_core.errors import Reason
from keyquorum_custodian.keys.data_epochs import DataEpochs
from keyquorum_custodian.trust.owners import add_owner
from tests.adversarial.callers.test_runs_during_a_restart import scratch
from tests.adversarial.callers.test_runs_under_two_rules import attempt, granted, impatient, submit
from tests.adversarial.promises.test_keys_as_stated import connect, older, scene
from tests.adversarial.reports.test_earlier_quorums import approved, grow
from tests.adversarial.reports.test_forged_by_earlier_quorums import with_bob
from tests.support.ceremonies import refused

__all__ = ["impatient", "older", "scene", "scratch", "with_bob"]


@pytest.fixture
async def grown(scene, tmp_path):
    """A job folder. Its data is under epoch 2, with "2 of 3". Epoch 3 has "3 of 5"."""
    async with connect(scene) as alice:
        await approved(scene, alice.key_rotate("key-1"))
    folder = await granted(scene, tmp_path)
    await grow(scene, epoch=3)
    for name in ("jp-1", "de-1"):
        add_owner(scene.committee.directory(name) / "owners", (scene.committee.folder / "bob.pub.json").read_bytes())
    return folder


async def grant_in_status(scene):
    async with connect(scene) as alice:
        (grant,) = (each for each in (await alice.status()).prospects if each.kind == "grant")
    return grant


async def test_a_job_needs_a_quorum_of_each_epoch_and_no_more(scene, grown, tmp_path, scratch):
    job, grant = await submit(scene, grown), await grant_in_status(scene)
    assert (grant.state, grant.losses, len(grant.serving)) == ("works", 1, 5), grant.cause
    await scene.down("is-1")
    await scene.down("ch-1")
    assert (await grant_in_status(scene)).state == "fails"
    end = await attempt(scene, job, tmp_path / "w1", scratch)
    assert "NO_QUORUM" in end.reason
    assert "parts of the key of d are missing" in end.reason
    assert list(scene.running.server.job_requests.dispatcher._held_up) == [job.id]  # and no worker is paused
    await scene.up("ch-1")
    await scene.running.server.job_requests.fanout.probe_all()
    await scene.down("jp-1")
    end = await attempt(scene, job, tmp_path / "w2", scratch)
    assert end.outcome == "completed", end.reason


def header(epoch, layout="file"):
    return SimpleNamespace(key_id="key-1", epoch=epoch, description=SimpleNamespace(layout=layout))


async def test_only_a_living_epoch_of_other_custodians_needs_no_seeds(scene, grown):
    node = scene.committee.nodes["jp-1"]
    later = node.gate._data_epochs
    assert (later.in_use(header(2)).epoch, later.in_use(header(2)).indices) == (2, ())
    refused(Reason.EPOCH, later.in_use, header(2, "job"))
    refused(Reason.EPOCH, later.in_use, header(1))  # the ledger does not have its certificate
    refused(Reason.EPOCH, later.in_use, header(4))
    member = DataEpochs("is-1", node.epochs, node.restore_state, node.changes)
    refused(Reason.EPOCH, member.in_use, header(2))
    async with connect(scene) as alice:
        await alice.data_remove("d")
        await approved(scene, alice.key_destroy("key-1", 2))
    refused(Reason.KEY_STATE, later.in_use, header(2))
