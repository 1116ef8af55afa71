"""The coordinator cannot choose what is verified, or mix the parts of two runs."""

import asyncio
import contextlib
import copy
import sqlite3
import sys

import pytest

from keyquorum.addons.console.caller import ConsoleUser
from keyquorum.addons.console.followed_jobs import FollowedJob
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.review import ReviewDecision
from keyquorum_core.errors import KeyquorumError
from keyquorum_local.layout import REGION
from tests.support.cluster import KEY, eventually
from tests.support.lies.scenes.data_sets import as_other, requested
from tests.support.lies.stage import Person, open_stage

pytestmark = pytest.mark.slow
RUNS_ENDED_JOBS = """
import sys, unittest.mock, keyquorum_coordinator.cli
from keyquorum_coordinator.jobs.retention import Retention
assert Retention.refuse_ended
Retention.refuse_ended = unittest.mock.AsyncMock()
keyquorum_coordinator.cli.app(sys.argv[1:])
"""


@pytest.fixture(scope="module")
def stage(tmp_path_factory):
    def make_hostile(cluster):
        cluster.coordinator.command[:1] = sys.executable, "-c", RUNS_ENDED_JOBS

    with open_stage(tmp_path_factory.mktemp("stage") / "local", adapt=make_hostile) as made:
        yield made


@pytest.mark.sampled(1)
@pytest.mark.parametrize("lie", ["sender", "result"])
def test_the_coordinator_cannot_show_an_own_request_as_approved(stage, tmp_path, lie):
    def forge(page):
        for each in page.items:
            each.decision = ReviewDecision("0" * 64, each.owner, each.sender, True).sign(Identity.generate())
            each.sender = " " + each.sender
            if lie == "result":
                each.request = b""

    with Person(stage, "alice", lie, tmp_path).connected() as alice:
        requested(alice)
        with as_other(alice).connected() as sender:
            assert {each.state for each in sender.client.grant_reviews()} == {"waiting"}
            with stage.liar.editing("Reviews/List", forge), contextlib.suppress(KeyquorumError):
                assert not [each for each in sender.client.grant_reviews() if each.state == "approved"]


def test_the_console_shows_a_verified_outcome_with_the_log_of_its_own_run(stage, tmp_path):
    """The coordinator runs a job twice. It answers with the first run for the log, and then with the second."""
    (folder := tmp_path / "job").mkdir()
    (folder / "main.py").write_text("import os; print(os.urandom(8).hex())")
    (folder / "job.toml").write_text(f'entrypoint="python main.py"\nclassification="research"\nregions=["{REGION}"]')
    heard = []
    with Person(stage, "alice", "", tmp_path).connected() as alice:
        job, profile = alice.client.submit(folder, key=KEY).id, alice.profile
        with stage.liar.editing("Jobs/GetOutcome", lambda answer: heard.append(copy.deepcopy(answer))):
            alice.client.result(job, timeout=40).close()
        with contextlib.closing(sqlite3.connect(stage.layout.coordinator / "coordinator.db", timeout=30)) as db, db:
            for table in ("artifact_parts", "artifacts"):
                db.execute(f"DELETE FROM {table} WHERE job_id = ? AND kind != 'bundle'", (job,))  # noqa: S608
            db.execute("UPDATE jobs SET state = 'ready', statement = NULL, ready_at = 1 WHERE job_id = ?", (job,))
        alice.client.result(alice.client.submit(folder, key=KEY), timeout=40).close()  # wakes the queue
        eventually(lambda: alice.client.job(job).state == "completed", "the second run ends")
    first = heard[-1:]

    async def page():
        caller = ConsoleUser(profile, alice.passphrase)
        client = await caller.client()
        followed = FollowedJob(client, await client.job(job))
        await asyncio.wait(followed.tasks)
        await caller.close()
        return followed

    with (
        stage.liar.editing("Jobs/ReadLog", lambda answer: answer.ClearField("pieces")),
        stage.liar.editing("Jobs/GetOutcome", lambda answer: first and answer.CopyFrom(first.pop())),
    ):
        seen = asyncio.run(page())
    assert seen.error is None
    assert seen.log == seen.result.log.decode()
