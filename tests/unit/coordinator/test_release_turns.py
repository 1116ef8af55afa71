"""Releases are admitted in turn by owner."""

import asyncio

import pytest

from keyquorum_coordinator.jobs.releasing.turns import PERIOD_SECONDS, WORKERS_AT_ONCE, ReleaseTurns


class Releases:
    """Releases that run until the test ends them, under a clock that the test moves."""

    def __init__(self):
        self.now = 0.0
        self.turns = ReleaseTurns(lambda: self.now)
        self.running, self.tasks = [], []

    async def ask(self, owner, count=1, **options):
        async def release():
            self.running.append(entry := (owner, asyncio.Event()))
            try:
                await entry[1].wait()
            finally:
                self.running.remove(entry)
            yield "answer"

        async def call():
            assert [answer async for answer in self.turns.in_turn(owner, release(), **options)] == ["answer"]

        self.tasks += [asyncio.create_task(call()) for _ in range(count)]
        await self.settle()

    async def finish(self, owner, count=1, seconds=0.0):
        self.now += seconds
        for done in [done for name, done in self.running if name == owner][:count]:
            done.set()
        await self.settle()

    async def settle(self):
        for _ in range(5):
            await asyncio.sleep(0)

    def count(self, owner):
        return sum(name == owner for name, _ in self.running)

    async def cancel(self):
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)


@pytest.fixture
async def releases():
    yield (made := Releases())
    await made.cancel()


async def test_a_lone_owner_waits_for_nothing_also_after_others_have_left(releases):
    await releases.ask("quiet")
    await releases.finish("quiet")
    releases.now += 2 * PERIOD_SECONDS
    await releases.ask("busy", 300)
    assert releases.count("busy") == 300


async def test_a_quiet_owner_passes_a_backlog_which_goes_on_after_it(releases):
    await releases.ask("quiet")
    await releases.finish("quiet", seconds=0.01)
    await releases.ask("busy", 50)
    await releases.ask("quiet")
    assert (releases.count("busy"), releases.count("quiet")) == (1, 1)
    await releases.finish("busy", seconds=0.02)
    assert releases.count("busy") == 0
    await releases.finish("quiet")
    assert releases.count("busy") == 1


async def test_two_busy_owners_get_equal_shares(releases):
    await releases.ask("one", 8)
    await releases.ask("other", 100)
    assert (releases.count("one"), releases.count("other")) == (8, 8)


async def test_a_busy_owner_runs_more_while_that_makes_no_release_slower(releases):
    await releases.ask("quiet")
    await releases.finish("quiet", seconds=0.1)
    await releases.ask("busy", 500)
    for _ in range(10):
        await releases.finish("busy", 500, seconds=0.1)
    assert releases.count("busy") > 16
    for _ in range(3):
        await releases.finish("busy", 500, seconds=0.3)
    assert releases.count("busy") == 1


async def test_in_a_mass_start_another_owners_worker_is_next(releases):
    await releases.ask("busy", 200, to_worker=True)
    await releases.ask("quiet", to_worker=True)
    assert (releases.count("busy"), releases.count("quiet")) == (WORKERS_AT_ONCE, 0)
    await releases.finish("busy")
    assert releases.count("quiet") == 1


async def test_callers_that_leave_give_their_turns_back(releases):
    await releases.ask("busy", 200, to_worker=True)
    await releases.cancel()
    await releases.ask("busy", 200, to_worker=True)
    assert releases.count("busy") == WORKERS_AT_ONCE
