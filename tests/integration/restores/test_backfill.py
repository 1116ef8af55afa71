"""The jobs that finished under an earlier release get their records gradually, so that no queue of records forms."""

from contextlib import closing

import pytest
from sqlalchemy import func, insert, select

from keyquorum_coordinator.pacing import Pacer
from keyquorum_coordinator.rebuilding.backfill import JOBS_IN_A_STEP, JobBackfill
from keyquorum_coordinator.storage.database import Database, JobRow
from keyquorum_coordinator.storage.engine import make_engine
from keyquorum_coordinator.storage.index.records import RecordWriter
from keyquorum_coordinator.storage.index.tables import RecordRow
from keyquorum_coordinator.storage.objects import open_objects
from tests.support.bed.cluster import running_cluster, scene
from tests.support.restores.ledger import eventually
from tests.support.restores.tables import records
from tests.support.scenes.coordinator import Running

__all__ = ["running_cluster", "scene"]
pytestmark = pytest.mark.slow

JOBS = 3 * JOBS_IN_A_STEP + 1


def add_old_jobs(database, now):
    """Adds finished jobs without records, as an earlier release leaves them."""
    common = {"owner": "alice", "key_id": "key-1", "epoch": 1, "state": "cancelled", "manifest": b"manifest"}
    times = {"created_at": now, "updated_at": now, "not_after": now}
    rows = [{"job_id": f"{number:026d}", **common, **times} for number in range(JOBS)]
    database.run_write(lambda session: session.execute(insert(JobRow), rows))


async def test_callers_get_a_pause_after_each_step_and_a_start_continues_the_work(scene):
    running, config = scene.running, scene.running.config
    await running.server.catching_up.wait()
    await running.stop()
    unsettled = select(func.count()).select_from(RecordRow).filter_by(kind="job", settled=False)
    written_and_waiting = []

    async def pause(seconds):
        waiting = await database.read(lambda session: session.scalar(unsettled))
        written_and_waiting.append((len(records(running, "job")), waiting))
        if len(written_and_waiting) == 3:
            raise InterruptedError

    with closing(Database(make_engine(config.database_url))) as database:
        add_old_jobs(database, int(running.server.clock()))
        writer = RecordWriter(database, open_objects(config.store_place), scene.committee.roster.cluster_id)
        writer.caught_up = database.server
        pacer = Pacer(clock=lambda: 0.0, sleep=pause)
        pacer.note_call()
        with pytest.raises(InterruptedError):
            await JobBackfill(database, writer, pacer).write_all()
    assert written_and_waiting == [(0, 0), (JOBS_IN_A_STEP, 0), (2 * JOBS_IN_A_STEP, 0)]

    before = records(running, "job")
    scene.running = await Running.again(config, scene.committee)
    await eventually(lambda: len(records(running, "job")) == JOBS)
    assert records(running, "job")[: len(before)] == before
