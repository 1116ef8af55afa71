"""The values that programs pass to the client, and the profiles that it finds."""

from __future__ import annotations

import contextlib
import time
from datetime import UTC, date, datetime, timedelta, timezone

import pytest
from hypothesis import given
from hypothesis import strategies as st

import keyquorum
from keyquorum.cli import run
from keyquorum.cluster.arguments import seconds, unix_time
from keyquorum_core.errors import MalformedError, UnavailableError
from keyquorum_runtime.terminal.durations import moment
from tests.support.client_world import job_folder, the_world
from tests.support.fake_coordinator import FakeCoordinator
from tests.support.faults.deceit import deceived

NOON = 1_767_268_800  # 2026-01-01T12:00:00Z


@pytest.mark.parametrize(
    "value",
    [
        NOON,
        NOON + 0.5,
        str(NOON),
        "2026-01-01T12:00:00Z",
        "2026-01-01 14:00+02:00",
        datetime(2026, 1, 1, 12, tzinfo=UTC),
        datetime(2026, 1, 1, 7, tzinfo=timezone(timedelta(hours=-5))),
        timedelta(minutes=90),
        "1h30m",
        "1.5h",
        "90 m",
    ],
)
def test_every_form_of_a_time_means_the_same(value):
    assert unix_time(value, "end", NOON - 5400) == NOON


@pytest.mark.parametrize(
    "value",
    [datetime.fromisoformat("2026-01-01T12:00"), "2026-01-01", date(2026, 1, 1), NOON * 1000, True, float("nan"), ""],
)
def test_a_time_that_would_have_to_be_guessed_is_refused(value):
    with pytest.raises(MalformedError, match=r"end is invalid.*time zone"):
        unix_time(value, "end", NOON)


@pytest.mark.slow
@given(st.text("0123456789smhdwyTZ:+-. ", max_size=30) | st.floats())
def test_any_value_is_a_time_or_is_refused(value):
    with contextlib.suppress(MalformedError):
        assert unix_time(value, "end", NOON) >= 0
    with contextlib.suppress(MalformedError):
        assert seconds(value, "timeout") >= 0


def test_a_command_says_when_it_reads_a_time_as_utc(capsys):
    assert moment("2026-01-01T13:00+01:00", 0) == moment("1h", NOON + 3600, past=True) == NOON
    assert not capsys.readouterr().err
    assert moment("2026-01-01T12:00", 0) == NOON
    assert "read as UTC" in capsys.readouterr().err


class WithRegions(FakeCoordinator):
    async def Describe(self, request, context):
        answer = await super().Describe(request, context)
        for each in answer.custodians:
            each.regions.extend(["eu", "DE", "us-east-1", "\x1b[2J"])
        return answer

    def status_message(self):
        message = super().status_message()
        for custodian in message.custodians:
            custodian.described.regions.extend(["eu", "DE", "us-east-1"])
        return message


@pytest.mark.slow
async def test_submit_takes_ordinary_values(tmp_path, caplog):
    folder = job_folder(tmp_path / "job")
    async with deceived(WithRegions(the_world().honest()), tmp_path) as client:
        job = await client.submit(
            folder,
            key="demo",
            entrypoint="python main.py --title 'two words'",
            regions="EU, de, US-East-1, eu",
            purposes="chemistry",
            resources=keyquorum.Resources(cpus=2),
            not_after="30d",
        )
        manifest = job.job.manifest
        assert manifest.entrypoint == ("python", "main.py", "--title", "two words")
        assert (manifest.regions, manifest.purposes) == (("DE", "eu", "us-east-1"), ("chemistry",))
        assert manifest.resources.cpus == 2
        assert manifest.not_after == pytest.approx(time.time() + 30 * 86400, abs=100)
        assert await client.wait(job, timeout="1m") == "completed"
        assert all(len(repr(each)) < 90 for each in (job, job.job, client, client.profile, await client.key("demo")))
        assert not caplog.text

        (folder / "job.toml").write_text('entrypoint = ["a"]\nclassification = "b"\n[resources]\nmemory_mib = 77\n')
        other = (await client.submit(folder, key="demo", regions="Mars", resources={"cpus": 3})).job.manifest
        assert (other.regions, other.resources.cpus, other.resources.memory_mib) == (("mars",), 3, 77)
        assert "no machine in mars" in caplog.text
        assert "its regions are: DE, eu, us-east-1\n" in caplog.text


async def test_mistakes_are_named_before_the_coordinator_gets_a_job(tmp_path):
    coordinator = WithRegions(the_world().honest())
    folder = job_folder(tmp_path / "job")
    async with deceived(coordinator, tmp_path) as client:
        for arguments, said in [
            ({"regions": ["eu_west"]}, "regions are: DE, eu, us-east-1"),
            ({"resources": {"memory_gb": 4}}, "cpus, memory_mib, gpus"),
            ({"entrypoint": "python 'main.py"}, "No closing quotation"),
            ({"entrypoint": ["sleep", 5]}, "a list of strings"),
            ({"not_after": 3600}, "too early.*A number is a unix time"),
            ({"not_after": "400d"}, "too late.*at most 30 days"),
        ]:
            with pytest.raises(MalformedError, match=said):
                await client.submit(folder, key="demo", **arguments)
        with pytest.raises(MalformedError, match="a job's id"):
            await client.result(None)
    assert not coordinator.jobs


def test_profiles_are_found_by_default_and_by_name(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.delenv("KEYQUORUM_PROFILE", raising=False)
    with pytest.raises(UnavailableError, match="no default profile"):
        keyquorum.connect()
    default = the_world().write_profile(tmp_path / "keyquorum", "localhost:1")
    staging = the_world().write_profile(tmp_path / "keyquorum" / "staging", "localhost:2")
    assert keyquorum.connect().profile.path == default
    assert keyquorum.connect("staging").profile.path == staging
    assert run(["job", "list", "--profile", "stagin"]) == 1
    assert "Named profiles: staging" in capsys.readouterr().err
    default.write_text("broken")
    assert run(["job", "list"]) == 1
    assert str(default) in capsys.readouterr().err
    monkeypatch.setenv("KEYQUORUM_PROFILE", "staging")
    assert keyquorum.aio.connect().profile.path == staging
