"""A coordinator on a shared database resumes only the ceremonies that it can and should drive."""

import asyncio
import time
from contextlib import closing
from unittest.mock import Mock

import pytest

from keyquorum_coordinator import migrations
from keyquorum_coordinator.admin.ceremonies import driver, takeover
from keyquorum_coordinator.storage.database import Database
from keyquorum_coordinator.storage.engine import make_engine
from tests.support.bed.ceremonies import ceremony_engine
from tests.support.bed.committee import found_committee
from tests.support.ceremonies import Destroy
from tests.support.direct import DirectFanout, end_of
from tests.support.scenes.ceremony_kinds import ApprovingLink

pytestmark = pytest.mark.slow


@pytest.fixture
def database(server):
    with closing(Database(make_engine(server.database()))) as opened:
        migrations.upgrade(opened.engine)
        yield opened


async def test_a_standby_waits_until_the_driver_is_silent(database, tmp_path, monkeypatch):
    monkeypatch.setattr(takeover, "_RENEW_SECONDS", 0.05)
    monkeypatch.setattr(driver, "APPROVAL_POLL", 0.05)
    with closing(found_committee(tmp_path)) as committee:
        committee.generate()
        now, plan = int(time.time()), Destroy(committee, "key-1", 1).envelope
        behind = DirectFanout(committee)
        first, second, outdated = (
            ceremony_engine(committee, database, fanout, clock=lambda: now)
            for fanout in (DirectFanout(committee), DirectFanout(committee, ApprovingLink), behind)
        )
        await first.remember_roster(committee.roster_envelope)
        behind.roster = Mock(wraps=committee.roster, version=0, operator_threshold=committee.roster.operator_threshold)
        async for progress in first.run(plan):
            if progress.waiting:
                break
        now += 3600
        while (await first.records())[0].updated_at != now:  # noqa: ASYNC110 - only the database tells
            await asyncio.sleep(0.05)
        assert await second.resume() == 0
        await first.close()
        await database.write(lambda _: None)  # a last renewal can be on its way
        now += 20
        assert (await outdated.resume(), await second.resume()) == (0, 1)
        assert (await end_of(second, plan)).step == "done"
        await second.close()


def test_a_binding_step_and_a_time_far_ahead_need_no_wait(database):
    is_due = takeover.Takeover(database, lambda: 1000).is_due
    states = ("propose", 981), ("propose", 1010), ("propose", 5000), ("activate", 1000)
    assert [is_due("rotate", *each) for each in states] == [False, False, True, True]
