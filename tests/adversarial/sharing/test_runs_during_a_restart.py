"""One custodian lies while another one restarts. A job under a grant with one run still completes (G6)."""

import asyncio
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from keyquorum_coordinator.jobs.dispatching.causes import Cause, cause_of
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_custodian.server.calls.release_stream import Answering
from keyquorum_gpu_worker.cluster import key_release
from keyquorum_gpu_worker.jobs.job import _Work
from keyquorum_gpu_worker.lease import Stop
from keyquorum_gpu_worker.worker import Worker
from tests.support.bed.cluster import connect, running_cluster, scene
from tests.support.client_world import job_folder
from tests.support.jobs.changed_rules import scratch
from tests.support.jobs.releases import QUORUM
from tests.support.keys.earlier_quorums import bobs_profile, push, with_bob
from tests.support.keys.invented_epochs import agents_config

__all__ = ["running_cluster", "scene", "scratch", "with_bob"]

USED_UP = RefusedError(Reason.GRANT, "no run is left", details={"check": "runs"})


@pytest.mark.slow
async def test_the_job_completes_with_its_only_run(scene, tmp_path, scratch, monkeypatch):
    liar, away, _ = scene.committee.ids
    released, requests, has_lied = Answering._released, set(), asyncio.Event()

    def answer(self, request, outcome):
        if self._node.config.id == liar and request.evidence:
            requests.add(request.request_id)
            if len(requests) > 1:  # its first answer lets the coordinator enter the run
                outcome = USED_UP
                has_lied.set()
        return released(self, request, outcome)

    worker = Worker(replace(agents_config(scene, tmp_path / "w"), scratch=scratch))
    await asyncio.to_thread(worker.prepare)
    try:
        async with connect(scene) as alice, bobs_profile(scene) as bob:
            await push(scene, alice, tmp_path)
            made = await alice.grant_create("d", to="bob", until="1d", runs=1, unrestricted=True)
            folder = job_folder(tmp_path / "job")
            with (folder / "job.toml").open("a") as file:
                file.write(f'[data]\n{made.grant.data_sha256} = "/data/d"\n')
            job = await bob.submit(folder, key="key-1", classification="personal", regions="CH")
            monkeypatch.setattr(Answering, "_released", answer)
            await scene.down(away)
            attempt = asyncio.create_task(worker.one(job.id))
            attempt.add_done_callback(lambda _: has_lied.set())
            await asyncio.wait_for(has_lied.wait(), 20)
            await asyncio.wait([attempt], timeout=0.5)
            await scene.up(away)
            end = await attempt
            assert end.outcome == "completed", end.reason
            (await bob.result(job.id, timeout=20)).close()
    finally:
        await worker.close()


@pytest.mark.parametrize("check", ["runs", "data", "delegate"])
def test_custodians_that_wait_for_a_decision_end_no_job(check):
    waiting = RefusedError(Reason.LEDGER_UNWITNESSED, "too few have cosigned", details={"check": check})
    refusals = {"c-0": USED_UP, "c-1": waiting, "c-2": waiting}
    assert cause_of(USED_UP, refusals, QUORUM, valid=True, reachable=True)[0] is Cause.CLUSTER


@pytest.mark.parametrize(
    ("codes", "waits"), [("BLAME GRANT SEALED", True), ("GRANT GRANT GRANT TIMEOUT", False), ("", False)]
)
def test_a_worker_waits_only_if_the_absent_can_complete_a_quorum(codes, waits):
    details = {f"c-{number}": f"{code}: no" for number, code in enumerate(codes.split())}
    assert key_release.may_get_quorum(RefusedError(Reason.NO_QUORUM, "no key", details=details), QUORUM) is waits


@pytest.mark.slow
async def test_a_job_that_is_cancelled_while_it_waits_asks_for_no_key_again():
    away = RefusedError(Reason.NO_QUORUM, "no key", details={"c-0": "SEALED: no"})
    work = Mock(_stop=Stop(), _obtain_key=AsyncMock(side_effect=away))
    work._with.newest_roster = AsyncMock()
    asyncio.get_running_loop().call_soon(work._stop.set)
    with pytest.raises(RefusedError, match="no key"):
        await _Work._obtain_first_key(work, Mock(rules=Mock(quorum=QUORUM)), None, None)
    assert work._obtain_key.await_count == 1
