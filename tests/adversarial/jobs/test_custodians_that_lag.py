"""One custodian lies while another one has not caught up. The job waits for the honest quorum (G6)."""

import shutil
import time

import pytest

from keyquorum_coordinator.jobs.dispatching.causes import Cause, cause_of
from keyquorum_core.errors import Reason, RefusedError, UnavailableError
from keyquorum_custodian.server.calls.release_stream import Answering
from tests.support.bed.cluster import connect, next_roster, running_cluster, scene
from tests.support.client_world import job_folder
from tests.support.jobs.releases import QUORUM, refused
from tests.support.keys.invented_epochs import worker_of

__all__ = ["running_cluster", "scene"]

LIE = refused(Reason.REVOKED, "revocation")


@pytest.mark.slow
async def test_a_job_outlasts_a_custodian_that_lacks_its_epoch(scene, tmp_path, monkeypatch):
    liar, behind, current = scene.committee.ids
    folder, refusing = scene.committee.directory(behind), {liar}
    await scene.down(behind)
    shutil.copytree(folder, tmp_path / "disk")
    await scene.up(behind)
    await scene.generate("new")
    released, dispatcher = Answering._released, scene.running.server.job_requests.dispatcher

    def answer(self, request, outcome):
        return released(self, request, LIE if self._node.config.id in refusing else outcome)

    worker = worker_of(scene, tmp_path / "w")
    try:
        async with connect(scene) as client:
            job = await client.submit(job_folder(tmp_path / "j"), key="new", classification="internal", regions="CH")
            await scene.down(behind)
            shutil.rmtree(folder)
            (tmp_path / "disk").rename(folder)
            await scene.up(behind)
            await scene.probe(behind)
            monkeypatch.setattr(Answering, "_released", answer)
            assert "UNKNOWN_KEY" in (await worker.one(job.id)).reason
            assert (await dispatcher._jobs.get(job.id)).state == "ready"
            refusing.add(current)
            monkeypatch.setattr(dispatcher, "_clock", lambda: time.time() + 6)
            await worker.one(job.id)
            assert (await dispatcher._jobs.get(job.id)).state == "failed"
    finally:
        await worker.close()


@pytest.mark.slow
async def test_refusals_count_by_the_rule_of_the_jobs_epoch(scene, tmp_path, monkeypatch):
    await scene.generate("new")
    async with connect(scene) as client:
        job = await client.submit(job_folder(tmp_path / "j"), key="new", classification="internal", regions="CH")
    await next_roster(scene, rule={"at_least": 3})
    liar, behind, _ = scene.committee.ids
    released, refusals = Answering._released, {liar: LIE, behind: refused(Reason.EPOCH, "key")}

    def answer(self, request, outcome):
        return released(self, request, refusals.get(self._node.config.id, outcome))

    monkeypatch.setattr(Answering, "_released", answer)
    worker = worker_of(scene, tmp_path / "w")
    try:
        assert "EPOCH" in (await worker.one(job.id)).reason
    finally:
        await worker.close()
    assert (await scene.running.server.job_requests.jobs.get(job.id)).state == "ready"


def cause(*refusals):
    by_name = {f"c-{number}": each for number, each in enumerate(refusals)}
    return cause_of(LIE, by_name, QUORUM, valid=True, reachable=True)[0]


@pytest.mark.parametrize(
    "lack",
    [
        refused(Reason.SIGNATURE, "manifest"),
        refused(Reason.UNKNOWN_OWNER, "data"),
        refused(Reason.EXPIRED, "revocation"),
        refused(Reason.STALE, "revocation"),
        refused(Reason.EPOCH, "key"),
        RefusedError(Reason.KEY_STATE, "not in use", actual="confirmed", details={"check": "key"}),
    ],
)
def test_a_lack_ends_a_job_only_if_all_refuse_it(lack):
    away = UnavailableError(Reason.UNAVAILABLE, "cannot be reached")
    assert cause(LIE, LIE, lack) is cause(LIE, LIE, lack, away, away) is Cause.CLUSTER
    assert cause(LIE, LIE, lack, lack, lack) is cause(LIE, LIE, LIE, lack) is Cause.JOB


def test_no_job_waits_for_the_refusal_of_a_removed_custodian():
    refusals = dict.fromkeys(QUORUM.ids[1:], refused(Reason.UNKNOWN_OWNER, "manifest"))
    assert cause_of(LIE, refusals, QUORUM, valid=True, reachable=True, asked=QUORUM.ids[1:])[0] is Cause.JOB
