"""Work in the background runs at full speed on an idle coordinator, and pauses for a limited time for callers."""

import asyncio

import pytest

from keyquorum_coordinator.pacing import BULK_WORK, CEREMONIES, Pacer


class Timeline:
    """A pacer whose time moves only when the test works or the pacer pauses."""

    def __init__(self, pace):
        self.now = 1000.0
        self.pauses = []
        self.pacer = Pacer(pace, clock=lambda: self.now, sleep=self.sleep)

    async def sleep(self, seconds):
        self.pauses.append(seconds)
        self.now += seconds

    async def work(self, seconds, error=None):
        async with self.pacer.step():
            self.now += seconds
            if error:
                raise error


async def test_bulk_work_takes_a_tenth_of_the_time_only_while_there_are_callers():
    timeline = Timeline(BULK_WORK)
    await timeline.work(0.1)
    await timeline.work(0.1)
    assert timeline.pauses == []
    timeline.pacer.note_call()
    await timeline.work(0.02)
    assert timeline.pauses == pytest.approx([0.9])
    await timeline.work(0.02)
    assert len(timeline.pauses) == 1


async def test_a_ceremony_pauses_during_a_release_and_for_a_moment_afterwards():
    timeline = Timeline(CEREMONIES)
    with timeline.pacer.call():
        timeline.now += 60
        await timeline.work(0.04)
        await timeline.work(0.01)
    await timeline.work(0.02)
    assert timeline.pauses == pytest.approx([0.0, 0.08, 0.02])
    timeline.now += 1
    await timeline.work(0.02)
    assert len(timeline.pauses) == 3


@pytest.mark.parametrize(("pace", "longest"), [(BULK_WORK, 2), (CEREMONIES, 0.15)])
async def test_the_pause_after_a_very_long_step_is_limited(pace, longest):
    timeline = Timeline(pace)
    with timeline.pacer.call(), timeline.pacer.call():
        await timeline.work(3600)
        await timeline.work(0.01)
    assert timeline.pauses == pytest.approx([0.0, longest])


async def test_a_step_that_failed_counts_as_well():
    timeline = Timeline(CEREMONIES)
    with timeline.pacer.call():
        with pytest.raises(asyncio.CancelledError):
            await timeline.work(0.03, asyncio.CancelledError())
        await timeline.work(0.01)
    assert timeline.pauses == pytest.approx([0.0, 0.06])
