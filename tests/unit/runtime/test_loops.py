"""When a background task counts as one that keeps crashing, and when it no longer does."""

import asyncio
from contextlib import suppress

import pytest

from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_runtime.system.loops import CrashMonitor, Duty, keep_running, monitored

DUTY = Duty("sweeping", essential=True)


@pytest.fixture
def clock(monkeypatch):
    """The monotonic time, which every sleep advances at once."""
    now, sleep = [0.0], asyncio.sleep

    async def skip(seconds):
        now[0] += seconds
        await sleep(0)

    monkeypatch.setattr("time.monotonic", lambda: now[0])
    monkeypatch.setattr("asyncio.sleep", skip)
    return now


def run_with_crashes(monitor, count, period):
    crashes = iter(range(count))

    async def loop():
        if next(crashes, None) is not None:
            await asyncio.sleep(period)
            raise OSError("a secret")

    with monitor.watching():
        asyncio.run(keep_running(DUTY, loop))
    return [(task.duty, task.essential, task.error) for task in monitor.crashing()]


@pytest.mark.parametrize("period", [0, 60, 600])
def test_a_loop_is_reported_until_it_has_outlasted_its_earlier_runs(clock, period):
    monitor, other = CrashMonitor(), CrashMonitor()
    assert run_with_crashes(monitor, 3, period) == [("sweeping", True, "OSError")]
    assert not other.crashing()
    clock[0] += period
    assert monitor.crashing()
    clock[0] += period + 15
    assert not monitor.crashing()


@pytest.mark.parametrize(("count", "period"), [(2, 0), (5, 86400)])
def test_single_crashes_are_not_reported(clock, count, period):
    assert not run_with_crashes(CrashMonitor(), count, period)


@pytest.mark.parametrize("counts_refusals", [False, True])
def test_failed_rounds_are_reported_until_one_succeeds(clock, counts_refusals):
    monitor = CrashMonitor()
    with monitor.watching():
        for _ in range(3):
            with suppress(KeyquorumError), monitored(DUTY, counts_refusals=counts_refusals):
                raise UnavailableError(Reason.STORAGE, "the disk of alice is full")
        clock[0] += 86400
        assert [task.error for task in monitor.crashing()] == ["STORAGE"] * counts_refusals
        with monitored(DUTY):
            pass
    assert not monitor.crashing()
