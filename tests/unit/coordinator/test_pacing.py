"""Bulk work runs at full speed on an idle coordinator, and takes a tenth of the time while there are callers."""

import pytest

from keyquorum_coordinator.pacing import Pacer


class Timeline:
    """A pacer whose time moves only when the test works or the pacer pauses."""

    def __init__(self):
        self.now = 1000.0
        self.pauses = []
        self.pacer = Pacer(clock=lambda: self.now, sleep=self.sleep)

    async def sleep(self, seconds):
        self.pauses.append(seconds)
        self.now += seconds

    async def work(self, seconds, *, is_called=False):
        async with self.pacer.step():
            self.now += seconds
            if is_called:
                self.pacer.note_call()


async def test_work_pauses_only_while_there_are_callers():
    timeline = Timeline()
    await timeline.work(0.1)
    assert timeline.pauses == []
    timeline.pacer.note_call()
    await timeline.work(0.1)
    assert timeline.pauses == [pytest.approx(0.9)]
    await timeline.work(0.1)
    assert len(timeline.pauses) == 1
    await timeline.work(0.02, is_called=True)
    assert timeline.pauses[1:] == [pytest.approx(0.18)]


async def test_a_step_that_waited_for_a_slow_store_gets_a_limited_pause():
    timeline = Timeline()
    await timeline.work(30, is_called=True)
    assert timeline.pauses == [2]
