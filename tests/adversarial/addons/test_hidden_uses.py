"""A coordinator serves an old checkpoint, or continues the log without its releases, so that readers miss some."""

from __future__ import annotations

import asyncio
import json
import time
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from keyquorum.addons.audit.report import count, make_report
from keyquorum.addons.console.followed_jobs import FollowedJob
from keyquorum.addons.console.grants import GrantPages
from keyquorum.addons.console.rendering import render
from keyquorum.cli import run
from keyquorum.cluster.ledger.data_uses import find_slot_uses, find_uses
from keyquorum.cluster.ledger.source import DirectorySource
from keyquorum.cluster.ledger.trust import of_profile
from keyquorum.jobs.outcomes.logs import UNFINISHED
from keyquorum.sharing.reviews.methods import ReviewMethods
from keyquorum_core.entries.successor_ledger import continue_from
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.ledger.checkpoints import Checkpoint
from keyquorum_core.ledger.log_keys import LogSigner
from keyquorum_core.release.protocol import ReleaseEntry
from tests.support.client_world import the_world
from tests.support.logs.monitors import AHEAD, BEHIND, EARLIER, JOB
from tests.support.scenes.auditing import desk
from tests.support.scenes.ledger_world import serve

pytestmark = pytest.mark.slow

DATA, HOUR = "d" * 64, 3600


def use(at, age=0):
    leaf = ReleaseEntry(JOB, "00" * 32, "00" * 32, "11" * 32, "demo", 1, int(time.time()) - age, "worker", data=(DATA,))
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


async def test_an_idle_cluster_with_the_longest_cosign_interval_gives_the_list(tmp_path):
    at = desk(tmp_path, EARLIER)
    use(at, age=2 * HOUR)
    at.publish(age=HOUR + 30)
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
        assert (b"lacks everything after" in page_of(name, result, end)) == bool(age), name


def page_of(name, result, end):
    work = SimpleNamespace(running=False, error=None, result=result, warnings=())
    return render(name, work=work, period=SimpleNamespace(name="", begin=0, end=end), periods={}, link=str).body


def continued(folder, age=0):
    """Custodians compare the new log's changes, but neither its releases nor the time of its first leaf."""
    first = continue_from(LogSigner.generate("demo/old").keys, Checkpoint("demo/old", 7, bytes(32)), 1)
    at = desk(folder, [first.to_bytes()])
    at.publish(age=age)
    return at


@pytest.mark.parametrize("read", [jobs, lambda log: find_slot_uses(the_world().roster, "demo", log, None)])
async def test_a_list_from_a_continued_log_comes_with_a_warning(tmp_path, caplog, read):
    with serve(continued(tmp_path).log.files) as server:
        assert not await read(server.url)
    assert "continues an earlier one" in caplog.text


@pytest.mark.parametrize("command", [("audit", "report", "--from", "30d"), ("ledger", "prove", JOB)], ids=" ".join)
@pytest.mark.parametrize("log", ["whole", "continued", "old"])
def test_commands_say_what_the_log_may_lack(tmp_path, capsys, command, log):
    at = continued(tmp_path) if log == "continued" else desk(tmp_path, EARLIER)
    use(at)
    at.publish(age=2 * HOUR if log == "old" else 0)
    assert run([*command, "--out", str(tmp_path / "out"), "--json", *at.offline]) == 0
    shown = capsys.readouterr()
    gap = json.loads(shown.out).get("gap", "")
    assert ("continues an earlier one" in gap, "everything after" in gap) == (log == "continued", log == "old")
    assert ("INCOMPLETE" in shown.err) == (log != "whole")


@pytest.mark.parametrize(("age", "said"), [(0, "continues an earlier one"), (2 * HOUR, "everything after")])
def test_a_job_without_leaves_is_not_called_unreleased(tmp_path, capsys, age, said):
    assert run(["ledger", "prove", JOB, "--out", str(tmp_path / "out"), *continued(tmp_path, age).offline]) == 1
    assert said in " ".join(capsys.readouterr().err.split())


@pytest.mark.parametrize("command", [("audit", "report"), ("ledger", "prove", JOB)], ids=" ".join)
@pytest.mark.parametrize(("hidden", "said"), [(None, "side of a fork"), (2 * HOUR, "a longer log"), (0, "")])
def test_commands_warn_of_a_log_that_only_a_stale_quorum_cosigns(tmp_path, capsys, command, hidden, said):
    """A release of the last moments is missing in an honest log too."""
    at = desk(tmp_path, EARLIER)
    use(at)
    at.publish(by=BEHIND)
    if hidden is not None:
        use(at, age=hidden)
        at.log.files[f"cosigned/{AHEAD}"] = at.log.checkpoint(int(time.time()), [AHEAD])
        at.log.write(at.folder / "log")
    assert run([*command, "--out", str(tmp_path / "out"), "--json", *at.offline]) == 0
    gap = json.loads(capsys.readouterr().out)["gap"]
    assert said in gap
    assert bool(gap) == bool(said)


@pytest.mark.parametrize("command", [("audit", "report"), ("ledger", "prove", JOB)], ids=" ".join)
def test_an_idle_cluster_with_the_longest_cosign_interval_has_no_gap(tmp_path, capsys, command):
    at = desk(tmp_path, EARLIER)
    use(at, age=2 * HOUR)
    at.publish(age=HOUR + 30)
    assert run([*command, "--out", str(tmp_path / "out"), "--json", *at.offline]) == 0
    assert not json.loads(capsys.readouterr().out)["gap"]


@pytest.mark.parametrize("said", ["", "continues an earlier one", "everything after", "side of a fork", "a longer log"])
def test_an_export_says_what_its_copy_may_lack(tmp_path, capsys, said):
    """The copy has no checkpoint of a longer log, so its later readers could not tell."""
    at = continued(tmp_path) if "continues" in said else desk(tmp_path, EARLIER)
    at.publish(**{"age": 2 * HOUR} if "after" in said else {"by": BEHIND} if "fork" in said or "log" in said else {})
    if "longer" in said:
        use(at, age=2 * HOUR)
        at.log.files[f"cosigned/{AHEAD}"] = at.log.checkpoint(int(time.time()), [AHEAD])
        at.log.write(at.folder / "log")
    assert run(["ledger", "export", str(tmp_path / "copy"), "--json", *at.offline]) == 0
    shown = capsys.readouterr()
    assert ("INCOMPLETE" in shown.err) == bool(said)
    assert said in json.loads(shown.out)["gap"]


@pytest.mark.parametrize("first", [True, False])
def test_a_new_monitor_says_that_the_log_is_not_the_first(tmp_path, capsys, first):
    at = desk(tmp_path, EARLIER) if first else continued(tmp_path)
    assert run(["audit", "watch", "--once", "--state", str(tmp_path / "state"), "--key", "demo", *at.offline]) == 0
    assert ("continues an earlier one" in capsys.readouterr().out) != first


def test_a_verification_says_that_the_log_is_not_the_first(tmp_path, capsys):
    assert run(["ledger", "verify", *continued(tmp_path).offline]) == 0
    assert "continues an earlier one" in capsys.readouterr().err


async def test_each_page_of_the_console_warns_of_a_continued_log(tmp_path):
    continued(tmp_path)
    read, end = (DirectorySource(tmp_path / "log"), of_profile(tmp_path / "trust/profile.toml")), int(time.time())
    results = {"activity": await count(*read, 2, end), "audit": await make_report(*read, tmp_path / "out", 2, end)}
    pages = {name: page_of(name, result, end) for name, result in results.items()}
    client = ReviewMethods(Mock(roster_for_log=AsyncMock(return_value=the_world().roster)))
    grants = GrantPages(Mock(client=AsyncMock(return_value=client)), print, str(tmp_path / "log"), None)
    pages["uses"] = (await grants.uses(Mock(path_params={"data": DATA}))).body
    pages["report"] = results["audit"].html.read_bytes()
    assert [name for name, page in pages.items() if b"continues an earlier one" not in page] == []


@pytest.mark.quick
@pytest.mark.parametrize("end", [b"", UNFINISHED], ids=["whole", "cut"])
async def test_the_console_shows_no_cut_log_beside_a_verified_result(end):
    """The coordinator denies that there is a result while the log is read, and then sends it."""

    async def parts(*given):
        for each in given:
            yield each

    client = Mock(watch=lambda job: parts(), logs=lambda job, follow: parts(b"all is well", end))
    client.ending = AsyncMock(return_value=Mock(log=b"all is well"))
    followed = FollowedJob(client, Mock())
    await asyncio.wait(followed.tasks)
    assert (followed.result is None, followed.error is not None) == (bool(end), bool(end))
