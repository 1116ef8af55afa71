"""A coordinator serves an old checkpoint, so that an owner or the console does not see the releases since."""

from __future__ import annotations

import asyncio
import time
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from keyquorum.admin.audit.report import count, make_report
from keyquorum.cluster.ledger.data_uses import find_slot_uses, find_uses
from keyquorum.cluster.ledger.source import DirectorySource
from keyquorum.cluster.ledger.trust import of_profile
from keyquorum.console.followed_jobs import Followed
from keyquorum.console.rendering import render
from keyquorum.jobs.outcomes.logs import UNFINISHED
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.release.protocol import Leaf
from tests.adversarial.coordinator.test_monitors_kept_behind import AHEAD, BEHIND, EARLIER, JOB
from tests.support.client_world import the_world
from tests.support.scenes.auditing import desk
from tests.support.scenes.ledger_world import serve

DATA, HOUR = "d" * 64, 3600


def use(at):
    leaf = Leaf(JOB, "00" * 32, "00" * 32, "11" * 32, "demo", 1, int(time.time()), "worker", data=(DATA,))
    at.log.grow([leaf.to_bytes()])


async def jobs(log):
    return [each.job_id for each in await find_uses(the_world().roster, {DATA}, log, None)]


@pytest.mark.parametrize("read", [jobs, lambda log: find_slot_uses(the_world().roster, "demo", log, None)])
@pytest.mark.parametrize("shown", [{"age": 2 * HOUR}, {"by": BEHIND}], ids=["old", "fork"])
async def test_a_log_that_may_lack_uses_gives_no_list(tmp_path, read, shown):
    at = desk(tmp_path, EARLIER)
    at.publish(**shown)
    with serve(at.log.files) as server, pytest.raises(RefusedError) as caught:
        await read(server.url)
    assert caught.value.reason is Reason.STALE


async def test_the_list_has_the_uses_that_a_counted_cosignature_covers(tmp_path):
    at = desk(tmp_path, EARLIER)
    at.publish(by=BEHIND)
    use(at)
    at.log.files[f"cosigned/{AHEAD}"] = at.log.checkpoint(int(time.time()), [AHEAD])
    with serve(at.log.files) as server:
        assert await jobs(server.url) == [JOB]


async def test_a_copy_is_read_with_a_warning_of_its_age(tmp_path, caplog):
    at = desk(tmp_path, EARLIER)
    use(at)
    at.publish(age=2 * HOUR)
    assert await jobs(str(tmp_path / "log")) == [JOB]
    assert "may lack the uses after" in caplog.text


@pytest.mark.parametrize("age", [0, 2 * HOUR])
async def test_the_console_warns_of_a_log_that_ends_before_its_period(tmp_path, age):
    at, end = desk(tmp_path, EARLIER), int(time.time())
    at.publish(age=age)
    read = DirectorySource(tmp_path / "log"), of_profile(tmp_path / "trust/profile.toml")
    results = {"activity": await count(*read, 0, end), "audit": await make_report(*read, tmp_path / "out", 0, end)}
    for name, result in results.items():
        work, period = (
            SimpleNamespace(running=False, error=None, result=result),
            SimpleNamespace(name="", begin=0, end=end),
        )
        page = render(name, work=work, period=period, periods={}, link=str)
        assert (b"lacks everything after" in page.body) == bool(age), name


@pytest.mark.parametrize("end", [b"", UNFINISHED], ids=["whole", "cut"])
async def test_the_console_shows_no_cut_log_beside_a_verified_result(end):
    """The coordinator denies that there is a result while the log is read, and then sends it."""

    async def parts(*given):
        for each in given:
            yield each

    client = Mock(watch=lambda job: parts(), logs=lambda job, follow: parts(b"all is well", end))
    client.ending = AsyncMock(return_value=Mock(log=b"all is well"))
    followed = Followed(client, Mock())
    await asyncio.wait(followed.tasks)
    assert (followed.result is None, followed.error is not None) == (bool(end), bool(end))
