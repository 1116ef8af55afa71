"""A liar's report for a new log cannot fill the coordinator's disk, and no true change is lost to the quota."""

import pytest
from sqlalchemy import func, select

from keyquorum_coordinator.ledger.contents import ChangeContents
from keyquorum_coordinator.storage.change_table import ChangeRow
from keyquorum_core.errors import RefusedError
from tests.support.logs.large_contents import enter, leaves_of
from tests.support.logs.lying_offers import QUOTA, scene
from tests.support.scenes.transitions import DAY, Clock

__all__ = ["scene"]
pytestmark = pytest.mark.slow

LARGE = [bytes([number]) * (QUOTA // 10) for number in range(15)]
TINY = [bytes([number]) for number in range(40)]
REPEATED = [b"?"] * 40
each_flood = pytest.mark.parametrize("flood", [LARGE, TINY, REPEATED], ids=["large", "tiny", "repeated"])


@pytest.mark.sampled(1)
@each_flood
async def test_what_a_quorum_reports_has_no_quota(scene, flood):
    await enter(scene, flood, [], flood)
    assert scene.leaves == leaves_of(flood)


@pytest.mark.sampled(1)
@each_flood
async def test_one_custodians_report_waits_for_its_quota_and_loses_nothing(scene, flood):
    scene.contents = ChangeContents(scene.database, scene.fanout, clock := Clock())
    for _attempt in range(3):
        with pytest.raises(RefusedError, match="ch-1 has offered or reported too many changes"):
            await enter(scene, flood, [], [])
    assert scene.database.run_read(lambda session: session.scalar(select(func.sum(ChangeRow.size)))) <= QUOTA
    assert scene.leaves == []
    clock.now += DAY
    await enter(scene, flood, [], [])
    assert scene.leaves == leaves_of(flood)


async def test_a_restart_gives_a_new_quota(scene):
    with pytest.raises(RefusedError):
        await enter(scene, LARGE, [], [])
    scene.contents = ChangeContents(scene.database, scene.fanout, scene.clock)
    await enter(scene, LARGE, [], [])
    assert scene.leaves == leaves_of(LARGE)
