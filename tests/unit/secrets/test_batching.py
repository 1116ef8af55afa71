"""Simultaneous calls share one key request, and each keeps its own outcome."""

import asyncio

import pytest

from keyquorum.secrets import batching
from keyquorum.secrets.batching import Batcher
from keyquorum_core.errors import Reason, RefusedError, UnavailableError


class Custodians:
    """Answers each item with itself. It holds a request with the item ``held`` until ``go`` is set."""

    def __init__(self, error=None):
        self.requests = []
        self.cancelled = 0
        self.error = error
        self.holding = asyncio.Event()
        self.go = asyncio.Event()
        self.batcher = Batcher()

    async def ask(self, items):
        self.requests.append(list(items))
        if "held" in items:
            self.holding.set()
            try:
                await self.go.wait()
            except asyncio.CancelledError:
                self.cancelled += 1
                raise
        return [self.error] * len(items) if self.error and len(items) > 2 else list(items)

    def call(self, *items):
        return asyncio.create_task(self.batcher.share(items, self.ask))


@pytest.fixture
def patient(monkeypatch):
    monkeypatch.setattr(batching, "_LONGEST_WAIT", 3600)


async def test_calls_that_arrive_during_a_request_share_the_next_one(patient):
    custodians = Custodians()
    first = custodians.call("held")
    await custodians.holding.wait()
    later = [custodians.call("a"), custodians.call("b", "c"), custodians.call("gives up"), custodians.call("d")]
    await asyncio.sleep(0)
    later.pop(2).cancel()
    await asyncio.sleep(0)
    custodians.go.set()
    assert await asyncio.gather(first, *later) == [["held"], ["a"], ["b", "c"], ["d"]]
    assert custodians.requests == [["held"], ["a", "b", "c", "d"]]


async def test_a_held_request_does_not_stop_later_calls():
    custodians = Custodians()
    first = custodians.call("held")
    await custodians.holding.wait()
    assert await custodians.call("a") == ["a"]
    assert not first.done()
    custodians.go.set()
    await first


async def test_a_request_ends_only_with_its_last_caller(patient):
    custodians = Custodians()
    calls = [custodians.call("held"), custodians.call("a")]
    await custodians.holding.wait()
    calls[0].cancel()
    await asyncio.wait(calls[:1])
    await asyncio.sleep(0)
    assert not custodians.cancelled
    calls[1].cancel()
    await asyncio.wait(calls)
    assert await custodians.call("b") == ["b"]
    assert custodians.cancelled == 1


@pytest.mark.parametrize(
    "error",
    [
        RefusedError(Reason.QUOTA, "room for two"),
        RefusedError(Reason.POLICY, "at most two slots"),
        UnavailableError(Reason.NO_QUORUM, "no quorum", details={"ch-1": "QUOTA: room for two", "de-1": "no answer"}),
    ],
)
async def test_a_call_is_not_refused_for_the_slots_of_others(error):
    custodians = Custodians(error)
    calls = custodians.call("a"), custodians.call("b", "c", "d"), custodians.call("e")
    assert await asyncio.gather(*calls) == [["a"], [error] * 3, ["e"]]


async def test_another_failure_is_not_tried_again_for_each_call():
    error = RefusedError(Reason.REVOKED, "revoked")
    custodians = Custodians(error)
    assert await asyncio.gather(*map(custodians.call, "abc")) == [[error]] * 3
    assert len(custodians.requests) == 1


async def test_a_shared_request_has_a_limited_size():
    custodians = Custodians()
    assert await asyncio.gather(*map(custodians.call, range(600))) == [[each] for each in range(600)]
    assert [len(each) for each in custodians.requests] == [256, 256, 88]


async def test_an_unexpected_error_reaches_every_caller():
    async def ask(items):
        raise OSError

    batcher = Batcher()
    outcomes = await asyncio.gather(batcher.share("a", ask), batcher.share("b", ask), return_exceptions=True)
    assert [type(each) for each in outcomes] == [OSError, OSError]
